//! Runs the `meta-data` and `validate-all` actions of OCF agents, and the check of a guest, directly, without a group's guard process.
//! All functions block.

use std::collections::HashMap;
use std::io::{self, Read as _, Seek as _};
use std::time::{Duration, Instant};

use roxmltree::{Document, ParsingOptions};
use rustix::process::{Pid, Signal, kill_process_group};

use super::agent::{Agent, Operation, Timeouts};
use super::guard::Launch;
use super::settings::{ClusterSettings, ResourceSettings};
use crate::cluster::keys::NodeId;
use crate::limits::{ADVERTISED_TIMEOUT_MAX, CONFIG_LEN_MAX};

#[derive(Debug, thiserror::Error)]
pub(super) enum MetadataError {
    #[error("cannot run its agent: {0}")]
    Run(#[from] io::Error),
    #[error("`meta-data` {}", .0.failure())]
    Failed(Output),
    #[error("its agent's metadata is not valid XML: {0}")]
    Xml(#[from] roxmltree::Error),
}

/// Fills in the advertised timeouts of the agents that `node` may run. A resource whose agent gives no
/// metadata keeps the defaults.
pub(super) fn load_timeouts(cluster: &mut ClusterSettings, node: NodeId) {
    let mut by_program = HashMap::new();
    for group in cluster.groups.iter_mut().filter(|group| group.nodes.contains(&node)) {
        for resource in group.resources.iter_mut().filter(|resource| resource.agent == Agent::Ocf) {
            let query = || {
                metadata(resource).and_then(|text| Ok(timeouts(&parse(&text)?))).unwrap_or_else(|error| {
                    tracing::warn!(
                        "resource {} of {} gets default timeouts: {error}",
                        resource.name,
                        group.name
                    );
                    Timeouts::NONE
                })
            };
            resource.advertised = *by_program.entry(resource.program().to_owned()).or_insert_with(query);
        }
    }
}

/// Returns the output of `meta-data`.
pub(super) fn metadata(resource: &ResourceSettings) -> Result<String, MetadataError> {
    // Ignore the resource's `directory`, which may be on the group's storage, and its `user`, since any user
    // may read the metadata.
    let launch = Launch { user: None, directory: None, ..launch(resource, "meta-data") };
    let output = run(&launch, resource.timeout(Operation::Check))?;
    if output.code == 0 { Ok(output.stdout) } else { Err(MetadataError::Failed(output)) }
}

pub(super) fn validate(resource: &ResourceSettings) -> io::Result<Output> {
    run(&launch(resource, "validate-all"), resource.timeout(Operation::Check))
}

/// Runs `qemu check` on a guest's command line.
pub(super) fn check_guest(resource: &ResourceSettings) -> io::Result<Output> {
    let launch = resource.launch(Operation::Check, &resource.guest_command("check"), &[]);
    run(
        &Launch { directory: launch.directory.clone().filter(|path| path.is_dir()), ..launch },
        resource.timeout(Operation::Check),
    )
}

pub(super) fn parse(metadata: &str) -> Result<Document<'_>, MetadataError> {
    let options = ParsingOptions { allow_dtd: true, ..ParsingOptions::default() };
    Ok(Document::parse_with_options(metadata.trim_start(), options)?)
}

/// Reads the timeouts from an agent's metadata. If an action is listed for several roles or depths, its
/// longest timeout is used.
pub(super) fn timeouts(metadata: &Document<'_>) -> Timeouts {
    let of = |name| {
        let actions = metadata.descendants().filter(|node| node.has_tag_name("action"));
        let named = actions.filter(|action| action.attribute("name") == Some(name));
        named.map(|action| action.attribute("timeout").and_then(duration).unwrap_or_default()).max()
    };
    Timeouts {
        start: of("start").unwrap_or_default(),
        stop: of("stop").unwrap_or_default(),
        monitor: of("monitor").unwrap_or_default(),
        migrate_to: of("migrate_to"),
        migrate_from: of("migrate_from"),
    }
}

/// Parses an OCF timeout: a number with an optional unit, by default seconds.
fn duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let millis = match unit.trim().to_ascii_lowercase().as_str() {
        "ms" | "msec" => 1,
        "" | "s" | "sec" => 1000,
        "m" | "min" => 60_000,
        "h" | "hr" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    Some(
        Duration::from_millis(number.parse::<u64>().ok()?.saturating_mul(millis)).min(ADVERTISED_TIMEOUT_MAX),
    )
}

fn launch(resource: &ResourceSettings, action: &str) -> Launch {
    resource.launch(Operation::Check, &[resource.program().to_owned(), action.to_owned()], &[])
}

#[derive(Debug)]
pub(super) struct Output {
    pub(super) code: i32,
    stdout: String,
    stderr: String,
}

impl Output {
    pub(super) fn last_error_line(&self) -> &str {
        self.stderr.lines().last().unwrap_or_default().trim_start_matches("error: ")
    }

    pub(super) fn failure(&self) -> String {
        let stated = self.stderr.lines().rev().find_map(|line| line.strip_prefix("ocf-exit-reason:"));
        let reason = stated.or(self.stderr.lines().last()).map(|reason| format!(": {reason}"));
        Agent::Ocf.describe(self.code) + &reason.unwrap_or_default()
    }
}

fn run(launch: &Launch, timeout: Duration) -> io::Result<Output> {
    // Capture the output in files, because a process that the agent leaves behind would keep a pipe open.
    let files = [tempfile::tempfile()?, tempfile::tempfile()?];
    let (stdout, stderr) = (files[0].try_clone()?, files[1].try_clone()?);
    let mut child = launch.spawn(|command| {
        command.stdout(stdout).stderr(stderr);
    })?;
    let deadline = Instant::now() + timeout;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() >= deadline {
            kill_process_group(Pid::from_child(&child), Signal::KILL)?;
            return Err(io::Error::other(format!("it took longer than {} s", timeout.as_secs())));
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let code = status.code().ok_or_else(|| io::Error::other(format!("it ended with {status}")))?;
    let [stdout, stderr] = files.map(|mut file| -> io::Result<String> {
        let mut bytes = Vec::new();
        file.rewind()?;
        file.take(CONFIG_LEN_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    });
    Ok(Output { code, stdout: stdout?, stderr: stderr? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_read_from_metadata() {
        let text = r#"<resource-agent><actions>
            <action name="start" timeout="90"/><action name="stop" timeout="2min"/><action name="promote" timeout="1h"/>
            <action name="monitor" timeout="40s"/><action name="monitor" timeout="30s" role="Promoted"/>
            <action name="migrate_to" timeout="90"/><action name="migrate_from"/>
            </actions></resource-agent>"#;
        let [start, stop, monitor] = [90, 120, 40].map(Duration::from_secs);
        assert_eq!(
            timeouts(&parse(text).unwrap()),
            Timeouts { start, stop, monitor, migrate_to: Some(start), migrate_from: Some(Duration::ZERO) }
        );
        assert_eq!(timeouts(&parse("<resource-agent/>").unwrap()), Timeouts::NONE);
        assert_eq!(duration("18446744073709551615d"), Some(ADVERTISED_TIMEOUT_MAX));
        assert_eq!(["", "soon", "-1s", "1.5s"].map(duration), [None; 4]);
    }
}
