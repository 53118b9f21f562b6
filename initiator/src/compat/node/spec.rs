//! The released configuration types, which hold the keys of release 0.1.0.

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
    /// What its reservation keys begin with.
    pub tag: NonZeroU16,
    /// The folder below which each node has one; `None`: that of the user.
    pub state: Option<PathBuf>,
    /// Time between two heartbeats.
    pub heartbeat: Duration,
    /// Heartbeats that may be missed.
    pub misses: u32,
    /// Without a lease resources are killed after this time.
    pub self_fence: Duration,
    /// How long after its start a node leaves groups to nodes that are preferred and not there yet.
    pub join_wait: Duration,
    /// File that holds the shared secret of the nodes.
    pub secret_file: Option<PathBuf>,
    /// The nodes.
    pub nodes: BTreeMap<NodeId, NodeSpec>,
    /// LUNs that decide between halves.
    pub coordinators: Vec<LunSpec>,
    /// What they run, in the order of the file.
    pub groups: Vec<GroupSpec>,
}

impl ClusterSpec {
    /// The node with this name.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| node.name == name).map(|(id, _)| *id)
    }

    /// What a node is called; its number, when it is none of the cluster.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| format!("node {node}"), |node| node.name.clone())
    }

    /// A number that differs, most likely, when the nodes or groups do: all nodes should have the same.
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
    /// Where it hears the others, in the order of the networks.
    pub addresses: Vec<SocketAddr>,
    /// Its weight in decisions.
    pub votes: u16,
    /// The iSCSI name with which it logs in; `None`: one that its state folder has.
    pub initiator: Option<IscsiName>,
}

/// What moves as one: LUNs, and resources that use them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSpec {
    /// Its name.
    pub name: String,
    /// Who may run it, the preferred first.
    pub nodes: Vec<NodeId>,
    /// How many of them run it at a time. With more than one, they share its LUNs.
    pub nodes_at_once: u32,
    /// When it returns to a node that is preferred.
    pub failback: Failback,
    /// What a node does with it without a majority.
    pub isolated: Isolated,
    /// Failures within [`GroupSpec::restart_window`] that are answered by a restart in place.
    pub restarts: u32,
    /// See [`GroupSpec::restarts`].
    pub restart_window: Duration,
    /// How long a node on which it failed leaves it alone, at first.
    pub retry_after: Duration,
    /// How long its owner may be without a path to a LUN while another node has one.
    pub path_wait: Duration,
    /// What comes then.
    pub path_lost: PathLost,
    /// What it owns. They are claimed in this order; the first decides who gets the others.
    pub luns: Vec<LunSpec>,
    /// What it runs, each after those that it needs.
    pub resources: Vec<ResourceSpec>,
}

impl GroupSpec {
    /// Whether several nodes run it at a time.
    #[must_use]
    pub const fn is_shared(&self) -> bool {
        self.nodes_at_once > 1
    }
}

/// A LUN of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LunSpec {
    /// Its name in the environment of resources.
    pub name: String,
    /// Where it is.
    pub url: Url,
    /// File with the CHAP secret of the URL's user.
    pub secret_file: Option<PathBuf>,
}

impl LunSpec {
    /// Its name as a part of those of environment variables.
    #[must_use]
    pub fn variable(&self) -> String {
        self.settings().variable()
    }
}

/// Something that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceSpec {
    /// Its name.
    pub name: String,
    /// How it comes.
    pub start: Start,
    /// What takes it down; a process that has none gets SIGTERM.
    pub stop: Option<Vec<String>>,
    /// What fails when it is not there.
    pub monitor: Option<Vec<String>>,
    /// Places in [`GroupSpec::resources`] of those that it needs; all are lower than its own.
    pub after: Vec<usize>,
    /// For [`Start::Command`] to end.
    pub start_timeout: Duration,
    /// For it to go.
    pub stop_timeout: Duration,
    /// Time between two calls of `monitor`, and for one to end.
    pub interval: Duration,
}

impl ClusterSpec {
    pub(super) fn settings(&self) -> ClusterSettings {
        ClusterSettings {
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
