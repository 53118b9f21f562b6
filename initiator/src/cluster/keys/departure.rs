//! The proof that an owner has left the cluster, which permits a takeover.
//!
//! This is the interface between claims and membership. Requiring a proof keeps partitioned nodes from
//! repeatedly taking LUNs from each other. Data safety does not depend on the proof, since a needless
//! takeover only costs the owner its claim.

use lunkeep_common::scsi::persistent::Key;

/// The grounds for a [`Departure`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// A majority has agreed on a membership view that excludes the node.
    View {
        /// The view's epoch.
        epoch: u64,
    },
    /// The cluster has split, and the half without the departed node has won a majority of the coordinators.
    Coordinators {
        /// The number of coordinators won.
        won: u16,
        /// The total number of coordinators.
        of: u16,
    },
    /// The reservation key is considered unused. For example, the node that registered it has reported it
    /// unused, or the claiming node already holds the first LUN of the same resource group.
    Cluster {
        /// The reason, for the log.
        reason: String,
    },
    /// An operator has ordered the takeover.
    Operator {
        /// The reason, for the log.
        reason: String,
    },
}

/// The proof that a key's holder has left. It does not apply to keys that the node registers later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    victim: Key,
    evidence: Evidence,
    directly: bool,
}

impl Departure {
    /// Creates the proof for the key `victim`.
    #[must_use]
    pub const fn new(victim: Key, evidence: Evidence) -> Self {
        Self { victim, evidence, directly: false }
    }

    /// Makes the takeover fail if another node has held the LUN after the departed owner, even if that node
    /// has since parked the LUN.
    #[must_use]
    pub fn directly(self) -> Self {
        Self { directly: true, ..self }
    }

    /// The key of the departed holder.
    #[must_use]
    pub const fn victim(&self) -> Key {
        self.victim
    }

    /// Whether [`Departure::directly`] was applied.
    #[must_use]
    pub const fn is_direct(&self) -> bool {
        self.directly
    }

    /// The evidence that the node has left the cluster.
    #[must_use]
    pub const fn evidence(&self) -> &Evidence {
        &self.evidence
    }
}

/// A source of [`Departure`] proofs.
pub trait Membership {
    /// Returns the proof that the key's owner has left the cluster, or `None` if it is not known to have
    /// left.
    fn departure(&self, victim: Key) -> Option<Departure>;
}
