//! The output of `cluster status` as release 0.1.2 exported it.

#![allow(missing_docs, reason = "frozen copies of released types")]

use serde::{Deserialize, Serialize};

use super::policy::{Absent, Situation};
use super::spec::ClusterSpec;
use crate::cluster::keys::NodeId;
use crate::node_daemon::status::{self, BLOCKED};
pub use crate::node_daemon::status::{ResourceStatus, ShareStatus, UNKNOWN};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub cluster: String,
    pub node: String,
    pub quorate: bool,
    pub view: Option<u64>,
    pub nodes: Vec<NodeStatus>,
    pub groups: Vec<GroupStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    pub id: u16,
    pub state: String,
    pub drained: bool,
    pub same_configuration: bool,
    pub cgroups: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    pub name: String,
    pub state: String,
    pub node: Option<String>,
    pub through: Option<String>,
    pub epoch: Option<u32>,
    pub moved_to: Option<String>,
    pub resources: Vec<ResourceStatus>,
    pub nodes: Vec<ShareStatus>,
}

impl Status {
    /// Describes the cluster as `me` sees it.
    #[must_use]
    pub fn of(
        spec: &ClusterSpec,
        me: NodeId,
        view: Option<u64>,
        situation: &Situation,
        absent: &Absent,
    ) -> Self {
        let status::Status { cluster, node, quorate, view, nodes, groups } =
            status::Status::build(&spec.settings(), me, view, &situation.current(), absent);
        let nodes = nodes.into_iter().map(|node| {
            let status::NodeStatus { name, id, state, drained, same_configuration, cgroups, .. } = node;
            NodeStatus { name, id, state, drained, same_configuration, cgroups }
        });
        let groups = groups.into_iter().map(|group| {
            let status::GroupStatus { name, state, node, through, epoch, moved_to, resources, nodes, .. } =
                group;
            GroupStatus { name, state, node, through, epoch, moved_to, resources, nodes }
        });
        Self { cluster, node, quorate, view, nodes: nodes.collect(), groups: groups.collect() }
    }

    /// The group with this name.
    #[must_use]
    pub fn group(&self, name: &str) -> Option<&GroupStatus> {
        self.groups.iter().find(|group| group.name == name)
    }
}

impl From<Status> for status::Status {
    fn from(Status { cluster, node, quorate, view, nodes, groups }: Status) -> Self {
        let nodes = nodes.into_iter().map(|node| {
            let NodeStatus { name, id, state, drained, same_configuration, cgroups } = node;
            status::NodeStatus { name, id, state, drained, same_configuration, cgroups, problems: Vec::new() }
        });
        let groups = groups.into_iter().map(GroupStatus::current);
        Self { cluster, node, quorate, view, nodes: nodes.collect(), groups: groups.collect() }
    }
}

impl GroupStatus {
    fn current(self) -> status::GroupStatus {
        let Self { name, state, node, through, epoch, moved_to, resources, nodes } = self;
        status::GroupStatus { name, state, node, through, epoch, moved_to, resources, nodes, failover: None }
    }

    /// The nodes that hold the group.
    pub fn holders(&self) -> impl Iterator<Item = &str> {
        let there = |share: &&ShareStatus| ["starting", "online", "stopping"].contains(&share.state.as_str());
        self.nodes.iter().filter(there).map(|share| share.name.as_str())
    }

    /// The nodes on which the group's state is unknown.
    pub fn doubtful(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().filter(|share| share.state == UNKNOWN).map(|share| share.name.as_str())
    }

    /// If a failed stop prevents the group from starting, returns a message with the cause and the remedy.
    pub fn explain_block(&self) -> Option<String> {
        self.clone().current().explain_block()
    }

    /// The nodes on which a resource could not be stopped.
    pub fn blockers(&self) -> impl Iterator<Item = &ShareStatus> {
        self.nodes.iter().filter(|share| share.state == BLOCKED)
    }
}
