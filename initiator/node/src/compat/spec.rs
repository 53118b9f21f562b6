//! The configuration types of release 0.1.0, kept for API compatibility.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use lunkeep_common::name::IscsiName;

use crate::cluster::keys::NodeId;
use crate::iscsi::engine::url::Url;
use crate::node_daemon::agent::Operation;
use crate::node_daemon::settings::{
    ClusterSettings, GroupSettings, LunSettings, NodeSettings, ResourceSettings,
};
pub use crate::node_daemon::settings::{Failback, Isolated, PathLost, Portals, Start};

/// A cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSpec {
    /// Its name.
    pub name: String,
    /// Prefix of the cluster's reservation keys.
    pub tag: NonZeroU16,
    /// Parent of the nodes' state directories; `None` selects the user's default.
    pub state: Option<PathBuf>,
    /// Time between two heartbeats.
    pub heartbeat: Duration,
    /// Heartbeats that may be missed.
    pub misses: u32,
    /// The watchdog process kills the node's resources if its lease is not renewed for this long.
    pub self_fence: Duration,
    /// How long a newly started node waits for a resource group's preferred nodes to become able to run it.
    pub join_wait: Duration,
    /// File that holds the shared secret of the nodes.
    pub secret_file: Option<PathBuf>,
    /// The nodes.
    pub nodes: BTreeMap<NodeId, NodeSpec>,
    /// LUNs that break ties between two halves of the cluster.
    pub coordinators: Vec<LunSpec>,
    /// The resource groups, in the order of the file.
    pub groups: Vec<GroupSpec>,
}

impl ClusterSpec {
    /// The node with this name.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| node.name == name).map(|(id, _)| *id)
    }

    /// The node's name, or `node N` if it is not configured.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| format!("node {node}"), |node| node.name.clone())
    }

    /// A checksum of the settings that must be the same on all nodes.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        self.settings().checksum()
    }

    /// The group with this name.
    #[must_use]
    pub fn group(&self, name: &str) -> Option<&GroupSpec> {
        self.groups.iter().find(|group| group.name == name)
    }
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSpec {
    /// Its name.
    pub name: String,
    /// The node's heartbeat addresses, in the order of the networks.
    pub addresses: Vec<SocketAddr>,
    /// The node's votes for quorum.
    pub votes: u16,
    /// The node's initiator name; `None` selects the generated name in its state directory.
    pub initiator: Option<IscsiName>,
}

/// LUNs and resources that move between nodes together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSpec {
    /// Its name.
    pub name: String,
    /// The nodes that may run the group, in order of preference.
    pub nodes: Vec<NodeId>,
    /// How many nodes run the group at a time. With more than one, they share its LUNs.
    pub nodes_at_once: u32,
    /// When the group returns to a preferred node.
    pub failback: Failback,
    /// What a node without quorum does with the group.
    pub isolated: Isolated,
    /// How many failures within [`GroupSpec::restart_window`] are handled by a restart on the same node.
    pub restarts: u32,
    /// See [`GroupSpec::restarts`].
    pub restart_window: Duration,
    /// Initial delay before the group is retried on a node where it has failed.
    pub retry_after: Duration,
    /// How long the group's owner may lack a path to a LUN while another node has one.
    pub path_wait: Duration,
    /// What happens when `path_wait` has passed.
    pub path_lost: PathLost,
    /// The group's LUNs, in the order in which they are claimed. The node that owns the first LUN claims the
    /// rest.
    pub luns: Vec<LunSpec>,
    /// The group's resources, each after its dependencies.
    pub resources: Vec<ResourceSpec>,
}

impl GroupSpec {
    /// Whether several nodes run the group at a time.
    #[must_use]
    pub const fn is_shared(&self) -> bool {
        self.nodes_at_once > 1
    }
}

/// A LUN of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LunSpec {
    /// The LUN's name in the environment variables passed to resources.
    pub name: String,
    /// The LUN's URL.
    pub url: Url,
    /// File with the CHAP secret of the URL's user.
    pub secret_file: Option<PathBuf>,
}

impl LunSpec {
    /// The suffix of the LUN's environment variables.
    #[must_use]
    pub fn variable(&self) -> String {
        self.settings().variable()
    }
}

/// A resource of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceSpec {
    /// Its name.
    pub name: String,
    /// How the resource is started.
    pub start: Start,
    /// The command that stops the resource. Without it, a process gets SIGTERM.
    pub stop: Option<Vec<String>>,
    /// A command that fails if the resource is not running.
    pub monitor: Option<Vec<String>>,
    /// Indices of the resource's dependencies in [`GroupSpec::resources`], all lower than its own.
    pub after: Vec<usize>,
    /// Timeout of [`Start::Command`].
    pub start_timeout: Duration,
    /// Timeout for stopping the resource.
    pub stop_timeout: Duration,
    /// Time between two calls of `monitor`, and the timeout of each call.
    pub interval: Duration,
}

impl ClusterSpec {
    pub(super) fn settings(&self) -> ClusterSettings {
        ClusterSettings {
            file: None,
            name: self.name.clone(),
            tag: self.tag,
            state: self.state.clone(),
            heartbeat: self.heartbeat,
            misses: self.misses,
            self_fence: self.self_fence,
            join_wait: self.join_wait,
            secret_file: self.secret_file.clone(),
            nodes: self.nodes.iter().map(|(id, node)| (*id, node.settings())).collect(),
            coordinators: self.coordinators.iter().map(LunSpec::settings).collect(),
            groups: self.groups.iter().map(GroupSpec::settings).collect(),
            portals: Portals::new(),
            watchdog: None,
            replay_buffer: crate::limits::REPLAY_BUFFER,
        }
    }

    pub(super) fn of(settings: &ClusterSettings) -> Self {
        Self {
            name: settings.name.clone(),
            tag: settings.tag,
            state: settings.state.clone(),
            heartbeat: settings.heartbeat,
            misses: settings.misses,
            self_fence: settings.self_fence,
            join_wait: settings.join_wait,
            secret_file: settings.secret_file.clone(),
            nodes: settings.nodes.iter().map(|(id, node)| (*id, NodeSpec::of(node))).collect(),
            coordinators: settings.coordinators.iter().map(LunSpec::of).collect(),
            groups: settings.groups.iter().map(GroupSpec::of).collect(),
        }
    }
}

impl NodeSpec {
    pub(super) fn settings(&self) -> NodeSettings {
        NodeSettings {
            name: self.name.clone(),
            addresses: self.addresses.clone(),
            votes: self.votes,
            initiator: self.initiator.clone(),
            metrics: None,
        }
    }

    pub(super) fn of(settings: &NodeSettings) -> Self {
        Self {
            name: settings.name.clone(),
            addresses: settings.addresses.clone(),
            votes: settings.votes,
            initiator: settings.initiator.clone(),
        }
    }
}

impl GroupSpec {
    pub(super) fn settings(&self) -> GroupSettings {
        GroupSettings {
            name: self.name.clone(),
            nodes: self.nodes.clone(),
            nodes_at_once: self.nodes_at_once,
            failback: self.failback,
            isolated: self.isolated,
            restarts: self.restarts,
            restart_window: self.restart_window,
            retry_after: self.retry_after,
            path_wait: self.path_wait,
            path_lost: self.path_lost,
            luns: self.luns.iter().map(LunSpec::settings).collect(),
            resources: self.resources.iter().map(ResourceSpec::settings).collect(),
        }
    }

    pub(super) fn of(settings: &GroupSettings) -> Self {
        Self {
            name: settings.name.clone(),
            nodes: settings.nodes.clone(),
            nodes_at_once: settings.nodes_at_once,
            failback: settings.failback,
            isolated: settings.isolated,
            restarts: settings.restarts,
            restart_window: settings.restart_window,
            retry_after: settings.retry_after,
            path_wait: settings.path_wait,
            path_lost: settings.path_lost,
            luns: settings.luns.iter().map(LunSpec::of).collect(),
            resources: settings.resources.iter().map(ResourceSpec::of).collect(),
        }
    }
}

impl LunSpec {
    pub(super) fn settings(&self) -> LunSettings {
        LunSettings { name: self.name.clone(), url: self.url.clone(), secret_file: self.secret_file.clone() }
    }

    pub(super) fn of(settings: &LunSettings) -> Self {
        Self {
            name: settings.name.clone(),
            url: settings.url.clone(),
            secret_file: settings.secret_file.clone(),
        }
    }
}

impl ResourceSpec {
    pub(super) fn settings(&self) -> ResourceSettings {
        ResourceSettings {
            stop: self.stop.clone(),
            monitor: self.monitor.clone(),
            after: self.after.clone(),
            start_timeout: Some(self.start_timeout),
            stop_timeout: Some(self.stop_timeout),
            interval: self.interval,
            ..ResourceSettings::new(self.name.clone(), self.start.clone())
        }
    }

    pub(super) fn of(settings: &ResourceSettings) -> Self {
        Self {
            stop: settings.stop.clone(),
            monitor: settings.monitor.clone(),
            after: settings.after.clone(),
            start_timeout: settings.timeout(Operation::Start),
            stop_timeout: settings.timeout(Operation::Stop),
            interval: settings.interval,
            name: settings.name.clone(),
            start: settings.start.clone(),
        }
    }
}
