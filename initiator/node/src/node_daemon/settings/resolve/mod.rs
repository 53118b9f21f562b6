//! Validates the tables of the file and builds the settings from them.

pub(super) mod devices;
mod guests;
mod resources;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lunkeep_common::config::{Problem, nearest, size};
use lunkeep_common::name::IscsiName;
use lunkeep_common::text::url::{self, Arguments};

use super::model::{
    ClusterSettings, Failback, GroupSettings, Isolated, LunSettings, NodeSettings, PathLost, Portals,
};
use super::tables::{At, File, Group, Lun, Node, Size};
use super::time;
use crate::cluster::keys::NodeId;
use crate::limits::{
    COORDINATORS_MAX, GROUPS_MAX, HEARTBEAT_MAX, HEARTBEAT_MIN, LUNS_OF_GROUP_MAX, MISSES_MAX, NETWORKS_MAX,
    NODES_MAX, REPLAY_BUFFER, SELF_FENCE_MIN, SLOTS_MAX,
};

const HOUR: Duration = Duration::from_hours(1);
const SECOND: Duration = Duration::from_secs(1);

/// Returns the settings of the file at `path`, or every problem found.
pub(super) fn resolve(file: &File, path: &Path) -> Result<ClusterSettings, Vec<Problem>> {
    let directory = path.parent().unwrap_or(Path::new(""));
    let mut resolver = Resolver { directory, device_links: BTreeSet::new(), problems: Vec::new() };
    let cluster = resolver.file(file, path);
    if resolver.problems.is_empty() { Ok(cluster) } else { Err(resolver.problems) }
}

struct Resolver<'a> {
    directory: &'a Path,
    device_links: BTreeSet<PathBuf>,
    problems: Vec<Problem>,
}

impl Resolver<'_> {
    fn problem(&mut self, at: Range<usize>, message: impl Into<String>, help: impl Into<String>) {
        self.problems.push(Problem::new(Some(at), message, help));
    }

    /// Converts `result` to an `Option`, recording any error as a configuration problem at position `at`.
    fn keep<T>(&mut self, at: Range<usize>, result: Result<T, impl Display>) -> Option<T> {
        result.map_err(|error| self.problem(at, error.to_string(), "")).ok()
    }

    fn file(&mut self, file: &File, path: &Path) -> ClusterSettings {
        let name = self.name(&file.cluster).unwrap_or_default();
        let tag = match &file.tag {
            None => tag_of(file.cluster.get_ref()),
            Some(tag) => NonZeroU16::new(*tag.get_ref()).unwrap_or_else(|| {
                self.problem(tag.span(), "the tag must be a number from 1 to 65535", "");
                NonZeroU16::MIN
            }),
        };
        let heartbeat =
            self.time(file.heartbeat.as_ref(), Duration::from_millis(200), HEARTBEAT_MIN..=HEARTBEAT_MAX);
        let misses = self.number(file.misses.as_ref(), 5, 2..=MISSES_MAX);
        let self_fence = self.time(file.self_fence.as_ref(), 3 * SECOND, SELF_FENCE_MIN..=HOUR);
        let join_wait = self.time(file.join_wait.as_ref(), 5 * SECOND, Duration::ZERO..=HOUR);
        let nodes = self.nodes(&file.node);
        let mut groups: Vec<GroupSettings> = Vec::new();
        if file.group.len() > GROUPS_MAX {
            self.problem(file.group[GROUPS_MAX].name.span(), format!("at most {GROUPS_MAX} groups"), "");
        }
        let mut units = BTreeMap::new();
        for table in &file.group {
            let group = self.group(table, &nodes, file.secret_file.is_some());
            if groups.iter().any(|other| other.name == group.name) {
                self.problem(
                    table.name.span(),
                    "another group has this name",
                    "give each group its own name",
                );
            }
            for (lun, table) in group.luns.iter().zip(&table.lun) {
                // The portal does not matter: target names are unique worldwide (RFC 7143 §4.2.7).
                let unit = (lun.url.target.clone(), lun.url.lun);
                if let Some(other) = units.insert(unit, group.name.clone()) {
                    self.problem(
                        table.url.span(),
                        format!("group {other:?} has this LUN already"),
                        "a LUN belongs to one group",
                    );
                }
            }
            groups.push(group);
        }
        let luns = groups.iter().map(|group| group.luns.len()).sum::<usize>() + file.coordinator.len();
        if luns > usize::from(SLOTS_MAX) {
            self.problems.push(Problem::new(None, format!("a cluster has at most {SLOTS_MAX} LUNs"), ""));
        }
        let mut coordinators = Vec::new();
        for (index, table) in file.coordinator.iter().enumerate() {
            let Some(lun) = self.lun(index, &table.to_lun()) else { continue };
            if let Some(other) =
                units.insert((lun.url.target.clone(), lun.url.lun), "the coordinators".into())
            {
                let help = "a coordinator must be a small dedicated LUN; the nodes write to its first block";
                self.problem(table.url.span(), format!("{other:?} has this LUN already"), help);
            }
            coordinators.push(lun);
        }
        if let Some(last) = file.coordinator.last()
            && (file.coordinator.len().is_multiple_of(2)
                || file.coordinator.len() > usize::from(COORDINATORS_MAX))
        {
            let help = "a majority of them decides, so an even number adds no fault tolerance";
            self.problem(last.url.span(), "the number of coordinators must be one, three or five", help);
        }
        ClusterSettings {
            file: path.to_owned(),
            name,
            tag,
            state: self.path(file.state.as_ref()),
            heartbeat,
            misses,
            self_fence,
            join_wait,
            secret_file: self.path(file.secret_file.as_ref()),
            portals: self.portals(file, &groups),
            watchdog: self.path(file.watchdog.as_ref()),
            replay_buffer: file
                .replay_buffer
                .as_ref()
                .and_then(|size| self.size(size))
                .unwrap_or(REPLAY_BUFFER),
            nodes,
            coordinators,
            groups,
        }
    }

    /// Relative paths start at the directory of the configuration file.
    fn path(&self, text: Option<&At<String>>) -> Option<PathBuf> {
        Some(self.directory.join(text?.get_ref()))
    }

    fn size(&mut self, value: &At<Size>) -> Option<u64> {
        match value.get_ref() {
            Size::Bytes(bytes) => Some(*bytes),
            Size::Text(text) => self.keep(value.span(), size::parse(text)),
        }
    }

    fn portals(&mut self, file: &File, groups: &[GroupSettings]) -> Portals {
        let mut portals = Portals::new();
        for (name, addresses) in &file.portals {
            let mut luns = groups.iter().flat_map(|group| &group.luns);
            let target = IscsiName::foreign(name.get_ref()).ok();
            let Some(target) = target.filter(|target| luns.any(|lun| lun.url.target == *target)) else {
                let help = "use the target name from the `url` of a [[group.lun]], in quotes";
                self.problem(name.span(), "no group has a LUN at this target", help);
                continue;
            };
            let parsed =
                addresses.iter().filter_map(|text| self.keep(text.span(), url::portal(text.get_ref())));
            portals.entry(target).or_default().extend(parsed);
        }
        portals
    }

    fn listen_address(&mut self, text: &At<String>) -> Option<SocketAddr> {
        let address = text.get_ref().parse().ok().filter(|address: &SocketAddr| address.port() != 0);
        if address.is_none() {
            let help = "write an IP address and a fixed port, such as \"0.0.0.0:9261\"";
            self.problem(text.span(), "invalid listen address", help);
        }
        address
    }

    /// Checks that a name is safe to use in file names, in the environment and on command lines.
    fn name(&mut self, name: &At<String>) -> Option<String> {
        let text = name.get_ref();
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let good = (1..=64).contains(&text.len()) && text.chars().all(plain) && !text.starts_with(['.', '-']);
        if !good {
            self.problem(
                name.span(),
                format!("invalid name {text:?}"),
                "a name has 1 to 64 letters, digits, `-`, `_` and `.`, and must not begin with `-` or `.`",
            );
        }
        good.then(|| text.clone())
    }

    fn time(
        &mut self,
        text: Option<&At<String>>,
        default: Duration,
        range: RangeInclusive<Duration>,
    ) -> Duration {
        self.optional_time(text, range).unwrap_or(default)
    }

    fn optional_time(
        &mut self,
        text: Option<&At<String>>,
        range: RangeInclusive<Duration>,
    ) -> Option<Duration> {
        let text = text?;
        let time = self.keep(text.span(), time::parse(text.get_ref()))?;
        if !range.contains(&time) {
            let (from, to) = (time::show(*range.start()), time::show(*range.end()));
            self.problem(text.span(), format!("expected a duration from {from} to {to}"), "");
        }
        Some(time)
    }

    fn number(&mut self, value: Option<&At<u32>>, default: u32, range: RangeInclusive<u32>) -> u32 {
        let Some(value) = value else { return default };
        if !range.contains(value.get_ref()) {
            let (from, to) = range.into_inner();
            self.problem(value.span(), format!("expected a number from {from} to {to}"), "");
        }
        *value.get_ref()
    }

    fn nodes(&mut self, tables: &[Node]) -> BTreeMap<NodeId, NodeSettings> {
        if tables.is_empty() {
            let help = "add a [[node]] with a `name` and its `addresses` for each node";
            self.problems.push(Problem::new(None, "there is no [[node]]", help));
        }
        let mut nodes: BTreeMap<NodeId, NodeSettings> = BTreeMap::new();
        let mut seen: BTreeSet<SocketAddr> = BTreeSet::new();
        let networks = tables.first().map_or(0, |first| first.addresses.get_ref().len());
        for (index, table) in tables.iter().enumerate() {
            let (number, at) = match &table.id {
                Some(id) => (*id.get_ref(), id.span()),
                None => (u16::try_from(index + 1).unwrap_or(u16::MAX), table.name.span()),
            };
            let id = NodeId::new(number);
            if id.is_none() {
                self.problem(at.clone(), format!("the number of a node is at most {}", NodeId::MAX), "");
            }
            let name = self.name(&table.name);
            if name.is_some() && nodes.values().any(|node| Some(&node.name) == name.as_ref()) {
                self.problem(table.name.span(), "another node has this name", "give each node its own name");
            }
            let listed = table.addresses.get_ref();
            if listed.is_empty() || listed.len() > usize::from(NETWORKS_MAX) || listed.len() != networks {
                self.problem(
                    table.addresses.span(),
                    format!(
                        "every node needs the same number of addresses, 1 to {NETWORKS_MAX}: one for each network"
                    ),
                    "",
                );
            }
            let mut addresses = Vec::new();
            for address in listed {
                let text = address.get_ref();
                let Ok(parsed) = text.parse::<SocketAddr>() else {
                    self.problem(address.span(), format!("{text:?} is not an IP address with a port"), "");
                    continue;
                };
                if parsed.ip().is_unspecified() || parsed.port() == 0 {
                    let help = "use one of the node's own addresses and a fixed port";
                    self.problem(
                        address.span(),
                        format!("other nodes cannot reach this one at {parsed}"),
                        help,
                    );
                }
                if !seen.insert(parsed) {
                    self.problem(
                        address.span(),
                        "this address appears twice",
                        "give each node its own address",
                    );
                }
                addresses.push(parsed);
            }
            let votes = table.votes.as_ref().map_or(1, |votes| *votes.get_ref());
            let initiator = table
                .initiator
                .as_ref()
                .and_then(|name| self.keep(name.span(), IscsiName::foreign(name.get_ref())));
            let metrics = table.metrics.as_ref().and_then(|text| self.listen_address(text));
            let node = NodeSettings { name: name.unwrap_or_default(), addresses, votes, initiator, metrics };
            if id.and_then(|id| nodes.insert(id, node)).is_some() {
                self.problem(at, format!("there are two nodes with number {number}"), "");
            }
        }
        if nodes.len() > NODES_MAX {
            self.problem(tables[NODES_MAX].name.span(), format!("at most {NODES_MAX} nodes"), "");
        }
        if !nodes.is_empty() && nodes.values().all(|node| node.votes == 0) {
            self.problems.push(Problem::new(None, "no node has a vote", "remove `votes` from the nodes"));
        }
        nodes
    }

    /// Resolves a key that names one of two actions.
    fn action<T: Copy>(
        &mut self,
        key: &str,
        text: Option<&At<String>>,
        actions: [(&str, T); 2],
    ) -> Option<T> {
        let text = text?;
        let found = actions.iter().find(|(name, _)| name == text.get_ref());
        if found.is_none() {
            let help = format!("write {:?} or {:?}", actions[0].0, actions[1].0);
            self.problem(text.span(), format!("unknown `{key}` action"), help);
        }
        found.map(|(_, action)| *action)
    }

    /// Resolves the `path_lost` key. Redirection needs a cluster secret, and is not possible for shared
    /// groups.
    fn path_lost(&mut self, text: Option<&At<String>>, secret: bool, shared: bool) -> PathLost {
        let action =
            self.action("path_lost", text, [("redirect", PathLost::Redirect), ("move", PathLost::Move)]);
        match text.filter(|_| action == Some(PathLost::Redirect)) {
            Some(text) if shared => {
                let message = "a group that runs on several nodes at once cannot be redirected: fencing a node would \
                    not stop the I/O that it sends through others";
                let help = "remove `path_lost`: a node without a path leaves the group to the others";
                self.problem(text.span(), message, help);
            }
            Some(text) if !secret => {
                let message = "redirection requires a cluster secret; without one, anyone who can reach the nodes could write to the LUN";
                self.problem(text.span(), message, "add `secret_file` at the beginning of the file");
            }
            _ => {}
        }
        action.unwrap_or(if secret && !shared { PathLost::Redirect } else { PathLost::Move })
    }

    fn group(
        &mut self,
        table: &Group,
        nodes: &BTreeMap<NodeId, NodeSettings>,
        secret: bool,
    ) -> GroupSettings {
        let name = self.name(&table.name).unwrap_or_default();
        let allowed = match &table.nodes {
            Some(listed) => self.preferred(listed, nodes),
            None => spread(&name, nodes),
        };
        let nodes_at_once =
            self.number(table.nodes_at_once.as_ref(), 1, 1..=u32::try_from(NODES_MAX).unwrap_or(1));
        if let (2.., Some(failback)) = (nodes_at_once, &table.failback) {
            let help = "remove `failback`, or `nodes_at_once`";
            self.problem(
                failback.span(),
                "a group that runs on several nodes at once cannot fail back",
                help,
            );
        }
        let failback = match table.failback.as_ref().map(|text| (text, text.get_ref().as_str())) {
            None | Some((_, "never")) => Failback::Never,
            Some((_, "immediate")) => Failback::After(Duration::ZERO),
            Some((text, _)) => match time::parse(text.get_ref()) {
                Ok(time) => Failback::After(time),
                Err(error) => {
                    self.problem(text.span(), error.to_string(), "or write \"never\" or \"immediate\"");
                    Failback::Never
                }
            },
        };
        let isolated = self.action(
            "isolated",
            table.isolated.as_ref(),
            [("run", Isolated::Run), ("stop", Isolated::Stop)],
        );
        if table.lun.is_empty() {
            self.problem(
                table.name.span(),
                "this group has no LUN",
                "add a [[group.lun]] with a `url`: the node that claims it runs the group",
            );
        }
        if table.lun.len() > LUNS_OF_GROUP_MAX {
            let at = table.lun[LUNS_OF_GROUP_MAX].url.span();
            self.problem(at, format!("a group has at most {LUNS_OF_GROUP_MAX} LUNs"), "");
        }
        let mut luns: Vec<LunSettings> = Vec::new();
        let mut devices = Vec::new();
        for (index, lun) in table.lun.iter().enumerate() {
            let Some(spec) = self.lun(index, lun) else { continue };
            let variable = spec.variable();
            if let Some(other) = luns.iter().find(|other| other.variable() == variable) {
                let at = lun.name.as_ref().map_or(lun.url.span(), At::span);
                let message = format!("LUN {:?} of the group also maps to NBD_SOCKET_{variable}", other.name);
                self.problem(at, message, "use names that differ in more than case and punctuation");
            }
            devices.extend(self.device(table, lun, &spec, devices.len()));
            luns.push(spec);
        }
        self.check_guests(table, secret);
        let resources = devices::prepend(devices, self.resources(table));
        GroupSettings {
            name,
            nodes: allowed,
            nodes_at_once,
            failback,
            isolated: isolated.unwrap_or(Isolated::Run),
            restarts: self.number(table.restarts.as_ref(), 3, 0..=1000),
            restart_window: self.time(table.restart_window.as_ref(), 600 * SECOND, SECOND..=24 * HOUR),
            retry_after: self.time(table.retry_after.as_ref(), 60 * SECOND, SECOND..=24 * HOUR),
            path_wait: self.time(table.path_wait.as_ref(), 10 * SECOND, Duration::ZERO..=24 * HOUR),
            path_lost: self.path_lost(table.path_lost.as_ref(), secret, nodes_at_once > 1),
            luns,
            resources,
        }
    }

    fn preferred(
        &mut self,
        listed: &At<Vec<At<String>>>,
        nodes: &BTreeMap<NodeId, NodeSettings>,
    ) -> Vec<NodeId> {
        let mut found = Vec::new();
        if listed.get_ref().is_empty() {
            self.problem(listed.span(), "no node may run this group", "remove `nodes` to allow all nodes");
        }
        for name in listed.get_ref() {
            let node = nodes.iter().find(|(_, node)| node.name == *name.get_ref()).map(|(id, _)| *id);
            let Some(node) = node else {
                let names = nodes.values().map(|node| node.name.as_str());
                self.unknown(name, "node", names);
                continue;
            };
            if found.contains(&node) {
                self.problem(name.span(), "this node appears twice", "");
            } else {
                found.push(node);
            }
        }
        found
    }

    fn unknown<'n>(&mut self, name: &At<String>, what: &str, known: impl Iterator<Item = &'n str>) {
        let near = nearest::of(name.get_ref(), known);
        let help = near.map(|near| format!("did you mean {near:?}?")).unwrap_or_default();
        self.problem(name.span(), format!("there is no {what} {:?}", name.get_ref()), help);
    }

    fn lun(&mut self, index: usize, table: &Lun) -> Option<LunSettings> {
        let name = match &table.name {
            Some(name) => self.name(name)?,
            None => index.to_string(),
        };
        let mut url = self.keep(table.url.span(), url::parse(table.url.get_ref()))?;
        if url.arguments != Arguments::default() {
            self.problem(table.url.span(), "arguments after a ? are not supported here", "");
        }
        if url.password.is_some() {
            self.problem(
                table.url.span(),
                "secrets are not allowed in this file",
                "use a separate file (`secret_file`); give a user name that contains a colon as `user`",
            );
        }
        if let Some(user) = &table.user {
            url.user = Some(user.get_ref().clone());
        }
        if url.user.is_some() != table.secret_file.is_some() {
            self.problem(table.url.span(), "CHAP needs a `user` and a `secret_file`", "add the other one");
        }
        Some(LunSettings { name, url, secret_file: self.path(table.secret_file.as_ref()) })
    }
}

/// Derives the default tag (reservation key prefix) from the cluster name, because clusters that share a
/// target need different tags.
pub fn tag_of(name: &str) -> NonZeroU16 {
    let [a, b, c, d] = crc32c::crc32c(name.as_bytes()).to_be_bytes();
    NonZeroU16::new(u16::from_be_bytes([a ^ c, b ^ d])).unwrap_or(NonZeroU16::MIN)
}

/// Orders the nodes differently for each group, which spreads the groups (rendezvous hashing).
fn spread(group: &str, nodes: &BTreeMap<NodeId, NodeSettings>) -> Vec<NodeId> {
    let weight = |node: &NodeSettings| {
        // Scramble the CRC by multiplying it. A CRC alone is linear, and would give many groups the same node
        // order.
        let sum = crc32c::crc32c(format!("{group}\0{}", node.name).as_bytes());
        u64::from(sum).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
    };
    let mut order: Vec<NodeId> = nodes.keys().copied().collect();
    order.sort_by_key(|id| (nodes.get(id).map(weight), *id));
    order
}
