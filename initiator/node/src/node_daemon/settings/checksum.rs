//! The checksum by which nodes compare their configurations: CRC-32C of a canonical text.
//!
//! Nodes of different releases compare the checksum, so the text is a wire format. It is the text that
//! releases 0.1.0 and 0.1.1 derived with `Debug`, including their type names and defaults. A new setting that
//! must be the same on all nodes is appended at the end, and only where it differs from its default. Structs
//! are destructured in full, so that a new field forces that decision.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use lunkeep_common::text::url::Url;

use super::model::{
    ClusterSettings, Failback, GroupSettings, Isolated, LunSettings, NodeSettings, PathLost,
    ResourceSettings, Start, StopFailure,
};
use crate::cluster::keys::NodeId;
use crate::node_daemon::agent::Agent;

/// The defaults of release 0.1.0. The checksum uses them for omitted keys, even if the current defaults
/// differ.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

impl ClusterSettings {
    pub(crate) fn checksum(&self) -> u32 {
        let Self {
            name,
            tag,
            nodes,
            coordinators,
            groups,
            // The remaining settings may differ between nodes, so they are left out of the checksum.
            file: _,
            state: _,
            heartbeat: _,
            misses: _,
            self_fence: _,
            join_wait: _,
            secret_file: _,
            portals: _,
            watchdog: _,
            replay_buffer: _,
        } = self;
        let nodes = join(nodes, |(id, settings)| format!("{}: {}", node_id(*id), node(settings)));
        let mut text =
            format!("{name} {tag} {{{nodes}}} [{}] [{}]", join(coordinators, lun), join(groups, group));
        let by_name: BTreeMap<_, _> = groups.iter().map(|group| (&group.name, group)).collect();
        text.extend(by_name.into_values().filter_map(group_options));
        text.extend(groups.iter().flat_map(later_keys));
        crc32c::crc32c(text.as_bytes())
    }
}

fn node(node: &NodeSettings) -> String {
    let NodeSettings { name, addresses, votes, initiator, metrics: _ } = node;
    format!(
        "NodeSpec {{ name: {}, addresses: [{}], votes: {votes}, initiator: {} }}",
        quoted(name),
        join(addresses, ToString::to_string),
        option(initiator.as_ref().map(|name| quoted(name.as_str()))),
    )
}

fn node_id(id: NodeId) -> String {
    format!("NodeId({})", id.number())
}

fn lun(lun: &LunSettings) -> String {
    let LunSettings { name, url, secret_file } = lun;
    let Url { user, password, portal, target, lun, arguments: _ } = url;
    format!(
        "LunSpec {{ name: {}, url: Url {{ user: {}, password: {}, portal: TargetAddress {{ host: {}, port: {}, \
         portal_group: {} }}, target: {}, lun: Lun({}) }}, secret_file: {} }}",
        quoted(name),
        option(user.as_deref().map(quoted)),
        option(password.as_deref().map(quoted)),
        quoted(&portal.host),
        portal.port,
        option(portal.portal_group.map(|tag| format!("PortalGroupTag({})", tag.0))),
        quoted(target.as_str()),
        lun.number().map_or_else(|| format!("{:#018x}", lun.0), |number| number.to_string()),
        option(secret_file.as_deref().map(path)),
    )
}

fn group(group: &GroupSettings) -> String {
    let GroupSettings {
        name,
        nodes,
        nodes_at_once,
        failback,
        isolated,
        restarts,
        restart_window,
        retry_after,
        path_wait,
        path_lost,
        luns,
        resources,
    } = group;
    let failback = match failback {
        Failback::Never => "Never".to_owned(),
        Failback::After(delay) => format!("After({})", duration(*delay)),
    };
    let isolated = match isolated {
        Isolated::Run => "Run",
        Isolated::Stop => "Stop",
    };
    let path_lost = match path_lost {
        PathLost::Move => "Move",
        PathLost::Redirect => "Redirect",
    };
    format!(
        "GroupSpec {{ name: {}, nodes: [{}], nodes_at_once: {nodes_at_once}, failback: {failback}, \
         isolated: {isolated}, restarts: {restarts}, restart_window: {}, retry_after: {}, path_wait: {}, \
         path_lost: {path_lost}, luns: [{}], resources: [{}] }}",
        quoted(name),
        join(nodes, |id| node_id(*id)),
        duration(*restart_window),
        duration(*retry_after),
        duration(*path_wait),
        join(luns, lun),
        join(resources, resource),
    )
}

fn resource(resource: &ResourceSettings) -> String {
    let ResourceSettings {
        name,
        start,
        stop,
        monitor,
        after,
        start_timeout,
        stop_timeout,
        interval,
        // `resource_options` adds these fields to the checksum.
        agent: _,
        needs_quorum: _,
        user: _,
        directory: _,
        environment: _,
        // `later_keys` adds these fields to the checksum.
        on_stop_failure: _,
        allow_overlap: _,
        migrate: _,
        // Only the source of a migration uses this.
        migrate_timeout: _,
        // Excluded from the checksum, because nodes may have different versions of an OCF agent.
        advertised: _,
    } = resource;
    let start = match start {
        Start::Process(words) => format!("Process({})", command(words)),
        Start::Command(words) => format!("Command({})", command(words)),
    };
    format!(
        "ResourceSpec {{ name: {}, start: {start}, stop: {}, monitor: {}, after: [{}], start_timeout: {}, \
         stop_timeout: {}, interval: {} }}",
        quoted(name),
        option(stop.as_deref().map(command)),
        option(monitor.as_deref().map(command)),
        join(after, ToString::to_string),
        duration(start_timeout.unwrap_or(START_TIMEOUT)),
        duration(stop_timeout.unwrap_or(STOP_TIMEOUT)),
        duration(*interval),
    )
}

/// Formats the resource settings that release 0.1.1 introduced. Returns `None` if the group uses none of
/// them.
fn group_options(group: &GroupSettings) -> Option<String> {
    let options = group.resources.iter().filter_map(|it| Some((&it.name, resource_options(it)?)));
    let options: BTreeMap<_, _> = options.collect();
    let entries = join(&options, |(name, options)| format!("{}: {options}", quoted(name)));
    (!options.is_empty()).then(|| format!("({}, {{{entries}}})", quoted(&group.name)))
}

fn resource_options(resource: &ResourceSettings) -> Option<String> {
    let ResourceSettings { agent, needs_quorum, user, directory, environment, .. } = resource;
    let agent = match agent {
        Agent::Commands
            if !needs_quorum && user.is_none() && directory.is_none() && environment.is_empty() =>
        {
            return None;
        }
        Agent::Commands => "Commands",
        Agent::Ocf => "Ocf",
        Agent::Systemd => "Systemd",
        Agent::Qemu => "Qemu",
    };
    Some(format!(
        "ResourceOptions {{ agent: {agent}, needs_quorum: {needs_quorum}, user: {}, directory: {}, \
         environment: [{}] }}",
        option(user.as_deref().map(quoted)),
        option(directory.as_deref().map(path)),
        join(environment, |(name, value)| format!("({}, {})", quoted(name), quoted(value))),
    ))
}

/// Formats the settings that were added after release 0.1.1, omitting settings with default values.
fn later_keys(group: &GroupSettings) -> Vec<String> {
    let keys = |resource: &ResourceSettings| {
        let keys = [
            ("on_stop_failure=move", resource.on_stop_failure == StopFailure::Move),
            ("allow_overlap", resource.allow_overlap),
            ("migrate=false", !resource.migrate),
        ];
        keys.map(|(key, is_set)| is_set.then(|| format!(" {}/{} {key}", group.name, resource.name)))
    };
    group.resources.iter().flat_map(keys).flatten().collect()
}

fn join<T>(items: impl IntoIterator<Item = T>, text: impl Fn(T) -> String) -> String {
    items.into_iter().map(text).collect::<Vec<_>>().join(", ")
}

fn option(value: Option<String>) -> String {
    value.map_or_else(|| "None".to_owned(), |value| format!("Some({value})"))
}

fn command(words: &[String]) -> String {
    format!("[{}]", join(words, |word| quoted(word)))
}

/// Formats `text` as a Rust string literal. The tests' fixed checksums detect any change in the escaping.
fn quoted(text: &str) -> String {
    let escape = |c: char| if c == '\'' { c.to_string() } else { c.escape_debug().to_string() };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

/// As [`quoted`], with `\xFF` for a byte that is not UTF-8.
fn path(path: &Path) -> String {
    let mut text = String::from('"');
    for chunk in path.as_os_str().as_encoded_bytes().utf8_chunks() {
        let valid = quoted(chunk.valid());
        text.push_str(&valid[1..valid.len() - 1]);
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02X}")));
    }
    text + "\""
}

/// Formats `time` in the largest unit in which it is at least 1, without trailing zeroes: `1.5s`, `250ms`,
/// `0ns`.
fn duration(time: Duration) -> String {
    let nanos = time.as_nanos();
    let units = [("s", 9), ("ms", 6), ("µs", 3)];
    let (unit, digits) =
        units.into_iter().find(|(_, digits)| nanos >= 10_u128.pow(*digits)).unwrap_or(("ns", 0));
    let (scale, width) = (10_u128.pow(digits), digits as usize);
    let number = format!("{}.{:0width$}", nanos / scale, nanos % scale);
    format!("{}{unit}", number.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_daemon::settings::parse;

    fn checksum(text: &str) -> u32 {
        parse("x", text).unwrap_or_else(|error| panic!("{error}")).checksum()
    }

    const KEYS_0_1_0: &str = include_str!("../../../testdata/keys-0.1.0.toml");
    const KEYS_0_1_1: &str = include_str!("../../../testdata/keys-0.1.1.toml");

    /// The expected checksums were taken from heartbeat messages sent by release 0.1.1.
    #[test]
    fn checksums_equal_those_of_release_0_1_1() {
        assert_eq!(checksum(KEYS_0_1_0), 3_910_054_708);
        assert_eq!(checksum(KEYS_0_1_1), 3_185_620_788);
    }

    #[test]
    fn ocf_agent_timeouts_do_not_affect_the_checksum() {
        let mut cluster = parse("x", KEYS_0_1_1).unwrap();
        for resource in &mut cluster.groups[0].resources {
            (resource.advertised.start, resource.advertised.stop) = (Duration::MAX, Duration::MAX);
        }
        assert_eq!(cluster.checksum(), checksum(KEYS_0_1_1));
    }

    #[test]
    fn only_cluster_wide_settings_affect_the_checksum() {
        for (from, to, differs) in [
            ("port = 80", "port = 81", true),
            ("\"6s\"", "\"7s\"", true),
            ("device = false", "device = true", true),
            ("needs_quorum = true", "needs_quorum = true\non_stop_failure = \"move\"", true),
            ("needs_quorum = true", "needs_quorum = true\non_stop_failure = \"block\"", false),
            ("needs_quorum = true", "needs_quorum = true\nallow_overlap = true", true),
            ("needs_quorum = true", "needs_quorum = true\nallow_overlap = false", false),
            ("27415", "27416", false),
            ("27414", "27416", false),
        ] {
            assert_eq!(checksum(&KEYS_0_1_1.replace(from, to)) != checksum(KEYS_0_1_1), differs, "{to}");
        }
    }
}
