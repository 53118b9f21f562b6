//! The output of `cluster status`. It is the same on all nodes with quorum, except for the reporting node's
//! name and what it says about its networks.

use serde::{Deserialize, Serialize};

use super::policy::{Absent, Block, Phase, Place, Report, Share, Situation, Standing};
use super::readiness;
pub use super::readiness::{Failover, Readiness};
use super::settings::{ClusterSettings, GroupSettings};
use crate::cluster::keys::NodeId;

/// The state shown for a group that may be running on an unreachable node, or on a node that has not yet
/// received the latest operator command.
pub const UNKNOWN: &str = "unknown";

/// The state of a group that cannot start anywhere because a resource could not be stopped. Also shown for
/// the node on which the stop failed.
pub const BLOCKED: &str = "blocked";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub cluster: String,
    /// The reporting node.
    pub node: String,
    /// Whether the reporting node has quorum. A node without quorum knows only its own state.
    pub quorate: bool,
    /// Number of the view that the majority has agreed on.
    pub view: Option<u64>,
    pub nodes: Vec<NodeStatus>,
    pub groups: Vec<GroupStatus>,
    /// The faults of networks that the reporting node works around, each with a remedy. They do not fail
    /// `cluster check`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    pub id: u16,
    /// `member`, `leaving` or `absent`.
    pub state: String,
    /// Whether an operator has drained the node.
    pub drained: bool,
    /// Whether the node has the same configuration as the reporting node.
    pub same_configuration: bool,
    /// Whether the node keeps the resources of each group in a cgroup.
    pub cgroups: bool,
    /// What is wrong with the node, each with a remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

impl NodeStatus {
    /// Whether the node runs, but with a configuration under which it cannot be a member.
    pub fn is_excluded(&self) -> bool {
        self.state == "absent" && !self.same_configuration
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    pub name: String,
    /// `online`, `starting`, `stopping`, `claiming`, `offline`, `blocked`, `down` after `cluster stop`, or
    /// [`UNKNOWN`].
    pub state: String,
    /// The node that holds the group, or on which a resource failed to stop. If several nodes hold it, the
    /// newest exclusive claim is preferred, then the most advanced phase; [`GroupStatus::holders`] lists all
    /// holders.
    pub node: Option<String>,
    /// The node through which `node` reaches the LUNs, if it does not reach them directly.
    pub through: Option<String>,
    /// Epoch of the claim.
    pub epoch: Option<u32>,
    /// The node to which an operator has moved the group.
    pub moved_to: Option<String>,
    /// Changes with each `move`, `stop` or `start`. Absent while `cluster check --move` is moving the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u32>,
    /// Whether all members had received the group's latest placement when they reported their states.
    #[serde(skip)]
    pub is_agreed: bool,
    /// The live migration that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationStatus>,
    /// Why the group has not migrated, if it has tried since the last command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_failure: Option<String>,
    /// Its resources, in the order in which they start.
    pub resources: Vec<ResourceStatus>,
    /// The nodes that may run it, the preferred first.
    pub nodes: Vec<ShareStatus>,
    /// Whether it would survive the loss of its owner.
    pub failover: Failover,
}

/// A live migration of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStatus {
    pub from: String,
    pub to: String,
    /// The latest line that the resource's agent has printed while sending it.
    pub progress: Option<String>,
}

impl std::fmt::Display for MigrationStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "migrating from {} to {}", self.from, self.to)?;
        self.progress.as_ref().map_or(Ok(()), |progress| write!(f, ": {progress}"))
    }
}

/// A resource on the group's node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceStatus {
    pub name: String,
    /// `running`, `starting`, `stopping`, `broken`, `stopped` or [`UNKNOWN`].
    pub state: String,
}

/// A group's state on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareStatus {
    pub name: String,
    /// `online`, `starting`, `stopping`, `claiming`, `away`, `blocked` or [`UNKNOWN`].
    pub state: String,
    /// `able`, `no path`, `failed` or `absent`.
    pub fitness: String,
    /// The last error on that node.
    pub trouble: Option<String>,
}

impl Status {
    /// Describes the cluster as `me` sees it.
    pub(super) fn build(
        spec: &ClusterSettings,
        me: NodeId,
        view: Option<u64>,
        situation: &Situation,
        absent: &Absent,
    ) -> Self {
        let group = |group: &GroupSettings| GroupStatus::of(spec, group, situation, absent);
        let own = situation.members.get(&me).map(|report| report.config);
        let node = |(id, node): (&NodeId, &super::settings::NodeSettings)| {
            let report = situation.members.get(id);
            let state = match report.map(|report| report.standing) {
                None => "absent",
                Some(Standing::Ready) => "member",
                Some(Standing::Leaving) => "leaving",
            };
            NodeStatus {
                name: node.name.clone(),
                id: id.number(),
                state: state.to_owned(),
                drained: situation.wishes.drained(*id),
                same_configuration: report
                    .map_or(!situation.excluded.contains(id), |report| Some(report.config) == own),
                problems: readiness::problems(spec, situation, me, *id),
                cgroups: report.is_some_and(|report| report.cgroups),
            }
        };
        Self {
            cluster: spec.name.clone(),
            node: spec.name_of(me),
            quorate: situation.quorate,
            view,
            nodes: spec.nodes.iter().map(node).collect(),
            groups: spec.groups.iter().map(group).collect(),
            notes: situation.networks.notes(spec, me),
        }
    }

    pub fn is_drained(&self, node: &str) -> bool {
        self.nodes.iter().any(|known| known.name == node && known.drained)
    }

    pub fn group(&self, name: &str) -> Option<&GroupStatus> {
        self.groups.iter().find(|group| group.name == name)
    }
}

impl GroupStatus {
    /// The nodes that hold the group.
    pub fn holders(&self) -> impl Iterator<Item = &str> {
        let there = |share: &&ShareStatus| ["starting", "online", "stopping"].contains(&share.state.as_str());
        self.nodes.iter().filter(there).map(|share| share.name.as_str())
    }

    /// Whether an operator has moved, stopped or started the group since it had `revision`.
    pub fn is_placed_since(&self, revision: u32) -> bool {
        self.revision.is_some_and(|current| current != revision)
    }

    /// The nodes on which the group's state is unknown.
    pub fn doubtful(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().filter(|share| share.state == UNKNOWN).map(|share| share.name.as_str())
    }

    /// If a failed stop prevents the group from starting, returns a message with the cause and the remedy.
    pub fn explain_block(&self) -> Option<String> {
        let ShareStatus { name: node, trouble, .. } = self.blockers().next()?;
        Some(format!(
            "{group} is blocked on {node} ({}); it starts nowhere until the stop succeeds or {node} has rebooted. \
             If the resource is certainly not active there, run `lunkeep-initiator cluster unblock {group} {node}`",
            trouble.as_deref().unwrap_or_default(),
            group = self.name,
        ))
    }

    /// The nodes on which a resource could not be stopped.
    pub fn blockers(&self) -> impl Iterator<Item = &ShareStatus> {
        self.nodes.iter().filter(|share| share.state == BLOCKED)
    }

    fn of(spec: &ClusterSettings, group: &GroupSettings, situation: &Situation, absent: &Absent) -> Self {
        let share = |node: &NodeId| -> Option<&Share> {
            situation.members.get(node).and_then(|report: &Report| report.groups.get(&group.name))
        };
        // After a failed stop, show the node as `blocked` only once it has released the LUNs. Until then it
        // is retrying the stop, which may yet succeed.
        let is_blocked = |node: NodeId| {
            situation.wishes.block(&group.name, node) == Block::Active
                && share(&node).is_none_or(|share| share.epoch.is_none())
        };
        // A node's report is stale if another node has since taken over the group, unless the report says
        // that the node is still stopping the group.
        let is_stale = |node: NodeId| {
            absent.is_superseded(&group.name, node)
                && share(&node).is_some_and(|share| share.phase != Phase::Stopping)
        };
        let blocker = group.nodes.iter().copied().find(|node| is_blocked(*node));
        // If several nodes report the group, show the node with the newest claim.
        let shares = group.nodes.iter().filter_map(|node| Some((*node, share(node)?)));
        let shares = shares.filter(|(node, _)| !is_blocked(*node) && !is_stale(*node));
        let there =
            shares.filter(|(_, share)| shown_phase(share) != Phase::Away).max_by_key(|(node, share)| {
                let rank = [Phase::Claiming, Phase::Stopping, Phase::Starting, Phase::Online];
                // Compare claim epochs only for an exclusive group. In a shared group, a higher epoch does not
                // mean a newer claim.
                let epoch = share.epoch.filter(|_| !group.is_shared());
                (epoch, rank.iter().position(|phase| *phase == share.phase), std::cmp::Reverse(*node))
            });
        let state_on = |node: NodeId| match share(&node).map_or(Phase::Away, shown_phase) {
            _ if is_blocked(node) => BLOCKED,
            _ if is_stale(node) => UNKNOWN,
            Phase::Away if absent.may_run(&group.name, node, situation) => UNKNOWN,
            phase => phase.name(),
        };
        let wanted = situation.wishes.place(&group.name);
        let state = match there {
            Some((_, share)) => share.phase.name(),
            None if blocker.is_some() => BLOCKED,
            None if group.nodes.iter().any(|node| state_on(*node) == UNKNOWN) => UNKNOWN,
            None if wanted == Place::Nowhere => "down",
            None => "offline",
        };
        let shown = there.map(|(node, _)| node).or(blocker);
        // Reports list resources by index, which a reload may have changed on only one of the two nodes.
        let reported = shown.and_then(|node| share(&node)).map_or(0, |share| share.resources.len());
        let has_other_resources = reported > 0 && reported != group.resources.len();
        let resource = |(place, resource): (usize, &super::settings::ResourceSettings)| ResourceStatus {
            name: resource.name.clone(),
            state: match shown.and_then(|node| share(&node)?.resources.get(place)) {
                _ if has_other_resources => UNKNOWN,
                None if [UNKNOWN, BLOCKED].contains(&state) => UNKNOWN,
                known => known.copied().unwrap_or_default().name(),
            }
            .to_owned(),
        };
        let moved_to = match wanted {
            Place::On(node) => NodeId::new(node).map(|node| spec.name_of(node)),
            Place::Anywhere | Place::Nowhere => None,
        };
        let name_of = |node| NodeId::new(node).map(|node| spec.name_of(node)).unwrap_or_default();
        let migration = group.nodes.iter().find_map(|node| {
            let migration = share(node)?.migration.as_ref().filter(|it| it.attempt.from == node.number())?;
            let progress = migration.progress.clone();
            Some(MigrationStatus { from: spec.name_of(*node), to: name_of(migration.attempt.to), progress })
        });
        let stamp = situation.wishes.stamp(&group.name);
        let failures = group.nodes.iter().filter_map(|node| {
            let failure = share(node)?.migration_failure.as_ref().filter(|failure| failure.stamp == stamp)?;
            Some(format!("{}: {}", spec.name_of(*node), failure.reason))
        });
        let failures: Vec<_> = failures.collect();
        Self {
            migration,
            migration_failure: (!failures.is_empty()).then(|| failures.join("; ")),
            name: group.name.clone(),
            state: state.to_owned(),
            node: shown.map(|node| spec.name_of(node)),
            through: there
                .and_then(|(_, share)| share.through)
                .and_then(NodeId::new)
                .map(|node| spec.name_of(node)),
            epoch: there.and_then(|(_, share)| share.epoch),
            moved_to,
            revision: (!situation.wishes.is_on_trial(&group.name))
                .then(|| situation.wishes.revision(&group.name)),
            is_agreed: situation.members.iter().all(|(node, report)| {
                share(node).is_none() || report.wishes.agrees(&situation.wishes, &group.name, *node)
            }),
            failover: readiness::predict(spec, group, situation),
            resources: group.resources.iter().enumerate().map(resource).collect(),
            nodes: group
                .nodes
                .iter()
                .map(|node| ShareStatus {
                    name: spec.name_of(*node),
                    state: state_on(*node).to_owned(),
                    fitness: share(node).map_or("absent", |share| share.fitness.name()).to_owned(),
                    trouble: share(node)
                        .and_then(|share| share.trouble.clone())
                        .or_else(|| is_blocked(*node).then(|| "a resource could not be stopped".to_owned())),
                })
                .collect(),
        }
    }
}

/// A node that only removes what a failed migration has left does not hold the group.
fn shown_phase(share: &Share) -> Phase {
    if share.migration.is_some() && share.epoch.is_none() { Phase::Away } else { share.phase }
}
