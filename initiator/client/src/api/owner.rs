//! `Owner`, which identifies another node's claim on a LUN.

use std::fmt;

use lunkeep_common::claim_format::named_after;
use lunkeep_common::scsi::persistent::Key;

use crate::cluster::claim::Claimed;
use crate::cluster::keys::{ClaimKey, EvictionProof, Evidence, who};

/// Another node's claim on a LUN, from [`Error::owner`](super::Error::owner) or
/// [`Claim::peers`](super::Claim::peers).
///
/// An `Owner` identifies one claim, not the node: fencing it has no effect on a later claim by the same node.
/// As an exception, if an attempt to claim the LUN exclusively finds a shared claim, the `Owner` represents
/// all nodes that share the LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner(pub(super) Key);

impl Owner {
    /// Represents all nodes that share a LUN. Its key is zero, because preempting key zero preempts all
    /// registrants.
    pub(super) const ALL: Self = Self(Key(0));

    /// The node number. `None` if this `Owner` represents all nodes that share the LUN, or if its key belongs
    /// to other software.
    #[must_use]
    pub fn node(&self) -> Option<u16> {
        ClaimKey::of(self.0).map(|claim| claim.node.number())
    }

    /// The number that identifies the owner's cluster. `None` if this `Owner` represents all nodes that share
    /// the LUN, or if its reservation key belongs to other software.
    #[must_use]
    pub fn cluster(&self) -> Option<u16> {
        ClaimKey::of(self.0).map(|claim| claim.cluster.get())
    }

    /// The reservation key, or 0 if this `Owner` represents all nodes that share the LUN.
    #[must_use]
    pub const fn key(&self) -> u64 {
        self.0.0
    }

    /// Describes this owner of `disk` by its name, if the target has reported that.
    pub(super) fn on(self, disk: &Claimed) -> String {
        match disk.name_of(self.0) {
            Some(name) => named_after(Some(&name), self.0, ClaimKey::of(self.0)),
            None => self.to_string(),
        }
    }

    pub(super) fn departure(self) -> EvictionProof {
        EvictionProof::new(self.0, Evidence::Operator { reason: "requested by the application".into() })
    }

    /// Permits fencing `holder` on another disk of the same set, if that is this owner too. It may have another
    /// epoch there.
    pub(super) fn departure_on_other_disk(self, holder: Option<Key>) -> Option<EvictionProof> {
        let holder = holder.map_or(Self::ALL, Self);
        let same_node =
            self.node().is_some() && holder.node() == self.node() && holder.cluster() == self.cluster();
        (holder == self || same_node).then(|| holder.departure())
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ALL { f.write_str("all registered nodes") } else { f.write_str(&who(self.0)) }
    }
}
