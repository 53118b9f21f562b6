//! What nodes agree on.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU16;

use lunkeep_common::scsi::persistent::Key;

use crate::cluster::keys::{ClaimKey, Departure, Evidence, KeyKind, NodeId};

/// A life of a node: higher after each start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Incarnation(pub u32);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What makes a set of nodes the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Grounds {
    /// Its nodes have more than half of all votes.
    Majority,
    /// They have half of them, and won more than half of the coordinators.
    Coordinators {
        /// Coordinators that were won.
        won: u16,
        /// Coordinators in all.
        of: u16,
    },
}

/// The nodes that are the cluster, as all of them have accepted it. Who has a view may act on it; who is in none has none.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct View {
    /// Its number. Two different views never have the same one, and a later view has a higher one. Not consecutive.
    pub epoch: u64,
    /// Its nodes, each with the life that is meant.
    pub members: BTreeMap<NodeId, Incarnation>,
    /// Why they may decide.
    pub grounds: Grounds,
}

impl View {
    /// Whether the node is in it, in whichever life.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.members.contains_key(&node)
    }

    /// What the view proves of one life of a node: that it takes part no more. `None` while it does.
    #[must_use]
    pub fn gone(&self, node: NodeId, incarnation: Incarnation) -> Option<Evidence> {
        let there = self.members.get(&node).is_some_and(|&there| there <= incarnation);
        (!there).then_some(match self.grounds {
            Grounds::Majority => Evidence::View { epoch: self.epoch },
            Grounds::Coordinators { won, of } => Evidence::Coordinators { won, of },
        })
    }

    /// What the view proves of the owner of a reservation key of this cluster. Keys of shared claims say from which life they are; others prove nothing
    /// while their node is in the view, in whichever life: it has to be asked.
    #[must_use]
    pub fn departure(&self, cluster: NonZeroU16, victim: Key) -> Option<Departure> {
        let known = ClaimKey::of(victim).filter(|known| known.cluster == cluster)?;
        let life = if known.kind == KeyKind::Shared { known.epoch } else { u32::MAX };
        Some(Departure::new(victim, self.gone(known.node, Incarnation(life))?))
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
    fn a_view_proves_the_departure_of_nodes_and_lives_that_are_not_in_it() {
        let members = [(node(1), Incarnation(5)), (node(2), Incarnation(7))].into();
        let view = View { epoch: 9, members, grounds: Grounds::Majority };
        let evidence = Some(Evidence::View { epoch: 9 });
        assert_eq!(view.gone(node(3), Incarnation(1)), evidence);
        assert_eq!(view.gone(node(2), Incarnation(6)), evidence);
        assert_eq!(view.gone(node(2), Incarnation(7)), None);
        assert_eq!(
            view.gone(node(2), Incarnation(8)),
            None,
            "it has started again, and the view will follow"
        );
        let victim = key(3, KeyKind::Exclusive, 2);
        assert_eq!(
            view.departure(NonZeroU16::MIN, victim),
            evidence.clone().map(|evidence| Departure::new(victim, evidence))
        );
        assert_eq!(
            view.departure(NonZeroU16::MIN, key(2, KeyKind::Exclusive, 2)),
            None,
            "epochs of claims are no lives"
        );
        assert!(view.departure(NonZeroU16::MIN, key(2, KeyKind::Shared, 6)).is_some());
        assert_eq!(view.departure(NonZeroU16::MIN, key(2, KeyKind::Shared, 7)), None);
        assert_eq!(view.departure(NonZeroU16::MIN, Key(0x0bad)), None, "somebody else's key");
        assert_eq!(view.departure(NonZeroU16::MAX, victim), None, "another cluster's key");
    }
}
