//! Membership views, and the proof they provide that a node has left and its LUNs may be taken over.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU16;

use lunkeep_common::scsi::persistent::Key;

use crate::cluster::keys::{ClaimKey, EvictionProof, Evidence, KeyKind, NodeId};

/// Identifies one run of a node. It rises with each start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Incarnation(pub u32);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The basis of a view's quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum QuorumBasis {
    /// The members have more than half of all votes.
    Majority,
    /// The members have exactly half of the votes, and won the tie-break on a majority of the coordinator
    /// LUNs.
    Coordinators {
        /// The number of coordinators won.
        won: u16,
        /// The total number of coordinators.
        of: u16,
    },
}

/// An agreed cluster membership: a set of nodes that has quorum and that every member has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct View {
    /// The view's number. Later views have higher epochs, with gaps. An epoch can repeat only after a node
    /// has lost its state file.
    pub epoch: u64,
    /// The members and their incarnations.
    pub members: BTreeMap<NodeId, Incarnation>,
    /// The basis of the quorum.
    pub grounds: QuorumBasis,
}

impl View {
    /// Whether any incarnation of the node is a member.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.members.contains_key(&node)
    }

    /// Checks whether the given incarnation of `node` has left the cluster, and returns the evidence if so.
    /// It has left if this view omits the node, or lists it with a higher incarnation.
    #[must_use]
    pub fn gone(&self, node: NodeId, incarnation: Incarnation) -> Option<Evidence> {
        let there = self.members.get(&node).is_some_and(|&there| there <= incarnation);
        (!there).then_some(match self.grounds {
            QuorumBasis::Majority => Evidence::View { epoch: self.epoch },
            QuorumBasis::Coordinators { won, of } => Evidence::Coordinators { won, of },
        })
    }

    /// Returns permission to preempt the reservation key `victim`, if the key has the tag `cluster` and the
    /// node that registered it has left the cluster.
    ///
    /// Only a shared claim's key contains an incarnation number, which shows whether the node has restarted
    /// since. Any other key yields `None` as long as its node is a member, so that node must release the key
    /// itself.
    #[must_use]
    pub fn departure(&self, cluster: NonZeroU16, victim: Key) -> Option<EvictionProof> {
        let known = ClaimKey::of(victim).filter(|known| known.cluster == cluster)?;
        let incarnation = if known.kind == KeyKind::Shared { known.epoch } else { u32::MAX };
        Some(EvictionProof::new(victim, self.gone(known.node, Incarnation(incarnation))?))
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU16;

    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn key(number: u16, kind: KeyKind, epoch: u32) -> Key {
        ClaimKey { cluster: NonZeroU16::MIN, node: node(number), kind, epoch }.key()
    }

    #[test]
    fn only_non_members_and_old_incarnations_may_be_fenced() {
        let members = [(node(1), Incarnation(5)), (node(2), Incarnation(7))].into();
        let view = View { epoch: 9, members, grounds: QuorumBasis::Majority };
        let evidence = Some(Evidence::View { epoch: 9 });
        assert_eq!(view.gone(node(3), Incarnation(1)), evidence);
        assert_eq!(view.gone(node(2), Incarnation(6)), evidence);
        assert_eq!(view.gone(node(2), Incarnation(7)), None);
        assert_eq!(view.gone(node(2), Incarnation(8)), None, "a newer incarnation counted as departed");
        let victim = key(3, KeyKind::Exclusive, 2);
        assert_eq!(
            view.departure(NonZeroU16::MIN, victim),
            evidence.clone().map(|evidence| EvictionProof::new(victim, evidence))
        );
        assert_eq!(
            view.departure(NonZeroU16::MIN, key(2, KeyKind::Exclusive, 2)),
            None,
            "a claim epoch is not an incarnation"
        );
        assert!(view.departure(NonZeroU16::MIN, key(2, KeyKind::Shared, 6)).is_some());
        assert_eq!(view.departure(NonZeroU16::MIN, key(2, KeyKind::Shared, 7)), None);
        assert_eq!(view.departure(NonZeroU16::MIN, Key(0x0bad)), None, "somebody else's key");
        assert_eq!(view.departure(NonZeroU16::MAX, victim), None, "another cluster's key");
    }
}
