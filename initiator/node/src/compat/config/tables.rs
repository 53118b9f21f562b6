//! The configuration file's TOML tables as of release 0.1.0. They reject TOML keys that were added later.
//! This module also lists the keys that release 0.1.1 accepts.

use std::collections::BTreeMap;

use lunkeep_common::config::Dictionary;
use serde::Deserialize;

use crate::node_daemon::settings::tables as current;
pub use crate::node_daemon::settings::tables::{At, CommandLine as Words};

/// Every table with its keys, in the order of the documentation.
pub const KEYS: [(&str, &[&str]); 6] = [
    (
        "",
        &[
            "cluster",
            "tag",
            "state",
            "heartbeat",
            "misses",
            "self_fence",
            "join_wait",
            "secret_file",
            "portals",
            "watchdog",
            "node",
            "coordinator",
            "group",
        ],
    ),
    ("node", &["name", "id", "addresses", "votes", "initiator", "metrics"]),
    ("coordinator", &["name", "url", "user", "secret_file"]),
    (
        "group",
        &[
            "name",
            "nodes",
            "nodes_at_once",
            "failback",
            "isolated",
            "restarts",
            "restart_window",
            "retry_after",
            "path_wait",
            "path_lost",
            "lun",
            "resource",
        ],
    ),
    ("group.lun", &["name", "url", "user", "secret_file", "device"]),
    (
        "group.resource",
        &[
            "name",
            "ocf",
            "params",
            "systemd",
            "run",
            "start",
            "stop",
            "monitor",
            "user",
            "env",
            "directory",
            "after",
            "needs_quorum",
            "start_timeout",
            "stop_timeout",
            "interval",
        ],
    ),
];

/// Hints for error messages about unknown keys.
pub const WORDS: Dictionary = Dictionary { keys: &KEYS, ..current::DICTIONARY };

/// The whole file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// Name of the cluster.
    pub cluster: At<String>,
    /// The tag that identifies the cluster in reservation keys.
    pub tag: Option<At<u16>>,
    /// Parent of the nodes' state directories.
    pub state: Option<At<String>>,
    /// Time between two heartbeats.
    pub heartbeat: Option<At<String>>,
    /// Heartbeats that may be missed.
    pub misses: Option<At<u32>>,
    /// The watchdog process kills the node's resources if its lease is not renewed for this long.
    pub self_fence: Option<At<String>>,
    /// How long a newly started node waits for a resource group's preferred nodes to become eligible.
    pub join_wait: Option<At<String>>,
    /// The file with the cluster's shared secret.
    pub secret_file: Option<At<String>>,
    /// The nodes.
    #[serde(default)]
    pub node: Vec<Node>,
    /// LUNs that break ties between two halves of the cluster.
    #[serde(default)]
    pub coordinator: Vec<Lun>,
    /// The resource groups.
    #[serde(default)]
    pub group: Vec<Group>,
}

/// `[[node]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Its name.
    pub name: At<String>,
    /// Its number.
    pub id: Option<At<u16>>,
    /// The node's heartbeat addresses, one for each network.
    pub addresses: At<Vec<At<String>>>,
    /// The node's votes for quorum.
    pub votes: Option<At<u16>>,
    /// Its iSCSI name.
    pub initiator: Option<At<String>>,
}

/// `[[group]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    /// Its name.
    pub name: At<String>,
    /// The nodes that may run the group, in order of preference.
    pub nodes: Option<At<Vec<At<String>>>>,
    /// How many nodes run the group at a time.
    pub nodes_at_once: Option<At<u32>>,
    /// When the group returns to a preferred node.
    pub failback: Option<At<String>>,
    /// What a node without quorum does with the group.
    pub isolated: Option<At<String>>,
    /// The number of restarts on the same node before the group moves to another node.
    pub restarts: Option<At<u32>>,
    /// The period in which restarts are counted.
    pub restart_window: Option<At<String>>,
    /// Delay before the group is retried on a node where it has failed.
    pub retry_after: Option<At<String>>,
    /// How long the group's owner may lack a path to the LUN.
    pub path_wait: Option<At<String>>,
    /// What happens when `path_wait` has passed.
    pub path_lost: Option<At<String>>,
    /// The group's LUNs.
    #[serde(default)]
    pub lun: Vec<Lun>,
    /// The group's resources.
    #[serde(default)]
    pub resource: Vec<Resource>,
}

/// `[[group.lun]]` and `[[coordinator]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lun {
    /// The LUN's name in the environment variables passed to resources.
    pub name: Option<At<String>>,
    /// `iscsi://host[:port]/target/lun`
    pub url: At<String>,
    /// CHAP user.
    pub user: Option<At<String>>,
    /// File with the CHAP secret.
    pub secret_file: Option<At<String>>,
}

/// `[[group.resource]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resource {
    /// Its name.
    pub name: At<String>,
    /// A long-running process.
    pub run: Option<At<Words>>,
    /// A command that exits once the resource is up.
    pub start: Option<At<Words>>,
    /// A command that stops the resource.
    pub stop: Option<At<Words>>,
    /// A command that fails if the resource is not running.
    pub monitor: Option<At<Words>>,
    /// Resources that must be running before this one starts.
    #[serde(default)]
    pub after: Vec<At<String>>,
    /// Timeout of `start`.
    pub start_timeout: Option<At<String>>,
    /// Timeout for stopping the resource.
    pub stop_timeout: Option<At<String>>,
    /// Time between two calls of `monitor`.
    pub interval: Option<At<String>>,
}

impl File {
    pub(super) fn current(&self) -> current::File {
        current::File {
            cluster: self.cluster.clone(),
            tag: self.tag.clone(),
            state: self.state.clone(),
            heartbeat: self.heartbeat.clone(),
            misses: self.misses.clone(),
            self_fence: self.self_fence.clone(),
            join_wait: self.join_wait.clone(),
            secret_file: self.secret_file.clone(),
            node: self.node.iter().map(Node::current).collect(),
            coordinator: self.coordinator.iter().map(Lun::coordinator).collect(),
            group: self.group.iter().map(Group::current).collect(),
            watchdog: None,
            replay_buffer: None,
            portals: BTreeMap::new(),
        }
    }
}

impl Node {
    fn current(&self) -> current::Node {
        current::Node {
            name: self.name.clone(),
            id: self.id.clone(),
            addresses: self.addresses.clone(),
            votes: self.votes.clone(),
            initiator: self.initiator.clone(),
            metrics: None,
        }
    }
}

impl Group {
    fn current(&self) -> current::Group {
        current::Group {
            name: self.name.clone(),
            nodes: self.nodes.clone(),
            nodes_at_once: self.nodes_at_once.clone(),
            failback: self.failback.clone(),
            isolated: self.isolated.clone(),
            restarts: self.restarts.clone(),
            restart_window: self.restart_window.clone(),
            retry_after: self.retry_after.clone(),
            path_wait: self.path_wait.clone(),
            path_lost: self.path_lost.clone(),
            lun: self.lun.iter().map(|lun| lun.coordinator().to_lun()).collect(),
            resource: self.resource.iter().map(Resource::current).collect(),
        }
    }
}

impl Lun {
    fn coordinator(&self) -> current::Coordinator {
        current::Coordinator {
            name: self.name.clone(),
            url: self.url.clone(),
            user: self.user.clone(),
            secret_file: self.secret_file.clone(),
        }
    }
}

impl Resource {
    fn current(&self) -> current::Resource {
        current::Resource {
            name: self.name.clone(),
            run: self.run.clone(),
            start: self.start.clone(),
            stop: self.stop.clone(),
            monitor: self.monitor.clone(),
            after: self.after.clone(),
            start_timeout: self.start_timeout.clone(),
            stop_timeout: self.stop_timeout.clone(),
            interval: self.interval.clone(),
            ocf: None,
            params: None,
            systemd: None,
            user: None,
            env: None,
            directory: None,
            needs_quorum: None,
            on_stop_failure: None,
        }
    }
}
