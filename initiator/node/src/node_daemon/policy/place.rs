//! The placement rule. Nodes with the same reports get the same result.

use std::collections::{BTreeMap, BTreeSet};

use super::can_block;
use super::desired_state::{DesiredState, Place};
use super::report::{Eligibility, Report, Share, Standing};
use crate::cluster::keys::NodeId;
use crate::node_daemon::networks::Networks;
use crate::node_daemon::settings::GroupSettings;

/// The cluster's state as seen by this node.
#[derive(Clone, Debug, Default)]
pub struct Situation {
    /// Whether this node has quorum.
    pub quorate: bool,
    /// Every member's report has arrived or timed out, and there are no `rivals`.
    pub complete: bool,
    /// The members' reports.
    pub members: BTreeMap<NodeId, Report>,
    /// The replicated state: operators' commands, and groups blocked by failed stops.
    pub wishes: DesiredState,
    /// The disks that this node's groups are using or claiming, by the checksums of their identities.
    pub in_use: BTreeSet<u32>,
    /// The last reports of the nodes that are not in `members`.
    pub departed: BTreeMap<NodeId, Report>,
    /// The running nodes that cannot be members, because their nodes, votes, coordinators or timers differ.
    pub excluded: BTreeSet<NodeId>,
    /// The running nodes that report a quorum of their own.
    pub rivals: BTreeSet<NodeId>,
    /// The claims, as group and epoch, whose daemon has died and whose guard has ended all resources.
    pub ended: BTreeSet<(String, u32)>,
    /// The state of the networks. It serves only for advice.
    pub networks: Networks,
}

/// The result of the placement rule for one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    /// The node that should run the group.
    pub owner: Option<NodeId>,
    /// The node that would be chosen if the group were not running anywhere.
    pub best: Option<NodeId>,
    /// The node that currently holds the group.
    pub holder: Option<NodeId>,
}

/// Decides which node should run `group`. `share` is the group's current state on node `me`.
///
/// | Condition | Owner |
/// |---|---|
/// | an operator wants it down | none |
/// | a failed stop blocks it | the node that runs it already, if that is healthy |
/// | an operator moved it to a node that is able | that node |
/// | it is on a node that is able | that node |
/// | some nodes are able | the one that comes first in the configuration |
/// | it is on a node that is being drained, and no other is able | that node |
///
/// A shared group belongs to the first eligible nodes, and nodes that already hold it come first. A node that
/// blocks the group still counts as one of those nodes.
pub(crate) fn choose(group: &GroupSettings, situation: &Situation, me: NodeId, share: &Share) -> Placement {
    let Situation { members, wishes, .. } = situation;
    let known = |node: NodeId| -> Option<(Standing, &Share)> {
        let report = members.get(&node)?;
        let share = if node == me { Some(share) } else { report.groups.get(&group.name) };
        Some((report.standing, share?))
    };
    let fit = |node: NodeId| {
        known(node).is_some_and(|(standing, share)| {
            standing == Standing::Ready && share.fitness == Eligibility::Able
        })
    };
    let able = |node: NodeId| fit(node) && !wishes.drained(node);
    let holds = |node: NodeId| known(node).is_some_and(|(_, share)| share.phase.holds());
    // If both this node and another node report holding the group, treat this node as the holder. Only the
    // iSCSI target can determine which claim is valid.
    let holder =
        Some(me).filter(|me| holds(*me)).or_else(|| group.nodes.iter().copied().find(|node| holds(*node)));
    let wanted = match wishes.place(&group.name) {
        Place::Nowhere => return Placement { owner: None, best: None, holder },
        Place::Anywhere => None,
        Place::On(node) => group.nodes.iter().copied().find(|known| known.number() == node && able(*known)),
    };
    let blockers: Vec<NodeId> = wishes.blockers(&group.name).collect();
    if group.is_shared() {
        // Current holders keep the group, to avoid needless moves.
        let mut chosen: Vec<NodeId> = group.nodes.iter().copied().filter(|node| able(*node)).collect();
        chosen.retain(|node| holds(*node) || !blockers.contains(node));
        chosen.sort_by_key(|node| !holds(*node));
        let wanted = usize::try_from(group.nodes_at_once).unwrap_or(usize::MAX);
        let running = chosen.iter().filter(|node| holds(**node)).count();
        let last = chosen.is_empty() && holds(me) && fit(me);
        let best = chosen.first().copied();
        // Nodes that are still stopping the group count against the `nodes_at_once` limit, because the stop
        // may fail and leave a resource active there.
        let may_block = group.resources.iter().any(can_block);
        let is_occupying = |node: &&NodeId| blockers.contains(node) || (may_block && holds(**node));
        let occupied = group.nodes.iter().filter(|node| !chosen.contains(node)).filter(is_occupying).count();
        chosen.truncate(wanted.saturating_sub(occupied).max(running).min(wanted));
        return Placement { owner: Some(me).filter(|me| last || chosen.contains(me)), best, holder: None };
    }
    let best = wanted.or_else(|| group.nodes.iter().copied().find(|node| able(*node)));
    let stays = wanted.or_else(|| holder.filter(|node| able(*node)));
    let last = holder.filter(|node| fit(*node));
    let owner = if blockers.is_empty() { stays.or(best).or(last) } else { last };
    Placement { owner, best, holder }
}
