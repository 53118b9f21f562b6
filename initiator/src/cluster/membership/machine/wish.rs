//! Whom a node would have in the cluster: nodes that all hear each other.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::keys::NodeId;

/// What speaks for keeping a node, the weightiest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Merit {
    /// It is in the view that there is: who comes back to half of the nodes must not throw out others for it.
    pub(super) member: bool,
    /// It was heard just now, so that silence counts before it has lasted long enough to be suspicious.
    pub(super) lively: bool,
}

/// Leaves out nodes until all that remain hear each other, and `me` among them: always the one with the least merit, of these the one with
/// the most links missing, then the one with fewer votes, then the one with the higher number. Nodes that know the same come to the same.
pub(super) fn clique(
    me: NodeId,
    mut nodes: BTreeSet<NodeId>,
    linked: impl Fn(NodeId, NodeId) -> bool,
    merit: impl Fn(NodeId) -> Merit,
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
            .min_by_key(|&(&node, gaps)| (merit(node), Reverse(gaps.len()), votes(node), Reverse(node)))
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

    /// What node `me` of `count` makes of it when the links of `cut` are missing, and `strangers` are in no view.
    fn wish(me: u16, count: u16, cut: &[(u16, u16)], strangers: &[u16]) -> Vec<u16> {
        let has = |a: NodeId, b: NodeId| cut.contains(&(a.number(), b.number()));
        let nodes = (1..=count).map(node).filter(|&to| !has(node(me), to) && !has(to, node(me))).collect();
        let merit = |node: NodeId| Merit { member: !strangers.contains(&node.number()), lively: true };
        let found = clique(node(me), nodes, |a, b| !has(a, b) && !has(b, a), merit, |_| 1);
        found.into_iter().map(NodeId::number).collect()
    }

    #[test]
    fn nodes_that_know_the_same_wish_the_same() {
        assert_eq!(wish(1, 3, &[], &[]), [1, 2, 3]);
        // 1 and 3 do not hear each other, and 2 hears both.
        assert_eq!((wish(1, 3, &[(1, 3)], &[]), wish(2, 3, &[(3, 1)], &[])), (vec![1, 2], vec![1, 2]));
        // 1 is heard by nobody but 4.
        let cut = [(1, 2), (1, 3), (1, 5)];
        assert_eq!((wish(2, 5, &cut, &[]), wish(4, 5, &cut, &[])), (vec![2, 3, 4, 5], vec![2, 3, 4, 5]));
    }

    #[test]
    fn who_comes_back_throws_nobody_out() {
        assert_eq!(wish(2, 3, &[(1, 3)], &[1]), [2, 3]);
        assert_eq!(wish(2, 5, &[(1, 3), (4, 3)], &[1, 4, 5]), [2, 3, 5], "not even two for one");
    }
}
