//! Tracks nodes whose reports are missing or outdated. Such a node may still run a group, since an isolated
//! node continues while the target confirms its claim.

use std::collections::{BTreeMap, BTreeSet};

use super::{Report, Situation};
use crate::cluster::keys::NodeId;
use crate::node_daemon::settings::{ClusterSettings, GroupSettings};

/// Per-group information about absent nodes and outdated reports, derived from earlier reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Absent {
    /// The absent nodes that are known not to run the group.
    without: BTreeMap<String, BTreeSet<NodeId>>,
    /// For each group: the nodes that still report holding it although another node has taken it over. Each
    /// maps to the claim epoch in its outdated report.
    superseded: BTreeMap<String, BTreeMap<NodeId, u32>>,
}

impl Absent {
    /// Updates the state from the members' reports and the `last` report of each node.
    ///
    /// An absent node is known not to run a group:
    ///
    /// * if a member has claimed the group since, because the target grants a claim to only one node;
    /// * if its last report shows that it [stays away](Report::stays_away).
    pub(crate) fn update<'a>(
        &mut self,
        cluster: &ClusterSettings,
        situation: &Situation,
        last: impl Fn(NodeId) -> Option<&'a Report>,
    ) {
        let Situation { quorate, members, .. } = situation;
        for GroupSettings { name, nodes, nodes_at_once, .. } in &cluster.groups {
            let without = self.without.entry(name.clone()).or_default();
            if !quorate {
                // Assume that any absent node may run the group: while this node lacks quorum, the absent
                // nodes may form a majority and start it.
                without.clear();
                continue;
            }
            without.retain(|node| !members.contains_key(node));
            let shares = members.values().filter_map(|report| report.groups.get(name));
            let held = shares.filter(|share| share.phase.holds() && *nodes_at_once == 1);
            let held = held.filter_map(|share| share.epoch).max();
            let claimed = |node: &NodeId| {
                let share = members.get(node).or_else(|| last(*node))?.groups.get(name)?;
                share.epoch.filter(|_| share.phase.holds())
            };
            let superseded = self.superseded.entry(name.clone()).or_default();
            superseded.retain(|node, epoch| claimed(node) == Some(*epoch));
            let claims = nodes.iter().filter_map(|node| Some((*node, claimed(node)?)));
            superseded.extend(claims.filter(|(_, epoch)| Some(*epoch) < held));
            let is_without = |node: &&NodeId| {
                let report = last(**node);
                let share = report.and_then(|report| report.groups.get(name));
                held > share.and_then(|share| share.epoch)
                    || report.is_some_and(|report| report.stays_away(name))
            };
            let absent = nodes.iter().filter(|node| !members.contains_key(node));
            without.extend(absent.filter(is_without));
        }
    }

    /// Whether `node`'s report is outdated because another node has since taken over `group`. For example,
    /// the report may date from before `node` was reinstalled.
    pub(crate) fn is_superseded(&self, group: &str, node: NodeId) -> bool {
        self.superseded.get(group).is_some_and(|nodes| nodes.contains_key(&node))
    }

    /// Whether `node` may be running `group` or about to start it, although no current report shows that.
    pub(crate) fn may_run(&self, group: &str, node: NodeId, situation: &Situation) -> bool {
        match situation.members.get(&node) {
            // A cluster member may still start the group if the latest operator command, such as `stop`, has
            // not reached that member yet.
            Some(report) => {
                // This applies only if the member has the group configured. Otherwise it discards the group's
                // commands, and would always appear to be out of date.
                report.groups.contains_key(group) && !report.wishes.agrees(&situation.wishes, group, node)
            }
            None => !self.without.get(group).is_some_and(|without| without.contains(&node)),
        }
    }
}
