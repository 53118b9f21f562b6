//! Selects the members to propose: a set of nodes that can all reach each other.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::keys::NodeId;

/// A node's priority for staying in the proposed set of members. The fields are compared in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Priority {
    /// Whether the node is in the current view. A partly connected newcomer must not displace a member.
    pub(super) member: bool,
    /// Whether the node was heard from recently. This lowers a failing node's priority even before its
    /// failure timeout expires.
    pub(super) recent_contact: bool,
}

/// Removes nodes other than `me` until the rest are fully connected.
///
/// Each step removes the node with the lowest priority, then the most missing links, the fewest votes and the
/// highest number. The order is total, so nodes with the same knowledge choose the same set.
pub(super) fn clique(
    me: NodeId,
    mut nodes: BTreeSet<NodeId>,
    linked: impl Fn(NodeId, NodeId) -> bool,
    priority: impl Fn(NodeId) -> Priority,
    votes: impl Fn(NodeId) -> u16,
) -> BTreeSet<NodeId> {
    nodes.insert(me);
    // Query each pair only once: in a large cluster this is the costliest step of agreement.
    let mut missing: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for &a in &nodes {
        for &b in nodes.range(..a).filter(|&&b| !linked(a, b)) {
            missing.entry(a).or_default().insert(b);
            missing.entry(b).or_default().insert(a);
        }
    }
    loop {
        let candidates = missing.iter().filter(|&(&node, gaps)| node != me && !gaps.is_empty());
        let Some((&worst, _)) = candidates
            .min_by_key(|&(&node, gaps)| (priority(node), Reverse(gaps.len()), votes(node), Reverse(node)))
        else {
            return nodes;
        };
        nodes.remove(&worst);
        for other in missing.remove(&worst).unwrap_or_default() {
            missing.entry(other).or_default().remove(&worst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    /// Returns the members that node `me` proposes in a cluster of `count` nodes. The links in `cut` are
    /// down, and the nodes in `strangers` are not in the current view.
    fn proposed_members(me: u16, count: u16, cut: &[(u16, u16)], strangers: &[u16]) -> Vec<u16> {
        let has = |a: NodeId, b: NodeId| cut.contains(&(a.number(), b.number()));
        let nodes = (1..=count).map(node).filter(|&to| !has(node(me), to) && !has(to, node(me))).collect();
        let priority =
            |node: NodeId| Priority { member: !strangers.contains(&node.number()), recent_contact: true };
        let found = clique(node(me), nodes, |a, b| !has(a, b) && !has(b, a), priority, |_| 1);
        found.into_iter().map(NodeId::number).collect()
    }

    #[test]
    fn nodes_propose_the_same_members_when_some_links_are_down() {
        assert_eq!(proposed_members(1, 3, &[], &[]), [1, 2, 3]);
        // The link between nodes 1 and 3 is down. Node 2 reaches both, and must choose the same set as node
        // 1.
        assert_eq!(
            (proposed_members(1, 3, &[(1, 3)], &[]), proposed_members(2, 3, &[(3, 1)], &[])),
            (vec![1, 2], vec![1, 2])
        );
        // Node 1 is linked only to node 4, so even node 4 must exclude it.
        let cut = [(1, 2), (1, 3), (1, 5)];
        assert_eq!(
            (proposed_members(2, 5, &cut, &[]), proposed_members(4, 5, &cut, &[])),
            (vec![2, 3, 4, 5], vec![2, 3, 4, 5])
        );
    }

    #[test]
    fn partly_connected_new_node_does_not_displace_a_member() {
        assert_eq!(proposed_members(2, 3, &[(1, 3)], &[1]), [2, 3]);
        assert_eq!(
            proposed_members(2, 5, &[(1, 3), (4, 3)], &[1, 4, 5]),
            [2, 3, 5],
            "new nodes displaced a member"
        );
    }
}
