//! The proof that an owner has left the cluster, which permits a takeover.
//!
//! This is the interface between claims and membership. Requiring a proof keeps partitioned nodes from
//! repeatedly taking LUNs from each other. Data safety does not depend on the proof, since a needless
//! takeover only costs the owner its claim.

use lunkeep_common::scsi::persistent::Key;

/// Why a node is considered to have left the cluster. Part of an [`EvictionProof`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// A majority has agreed on a membership view that excludes the node.
    View {
        /// The view's epoch.
        epoch: u64,
    },
    /// The cluster has split in half, and the half without the departed node has won the tie-break on a
    /// majority of the coordinator LUNs.
    Coordinators {
        /// The number of coordinators won.
        won: u16,
        /// The total number of coordinators.
        of: u16,
    },
    /// The cluster has concluded that the reservation key is stale. For example, the node that registered the
    /// key reports that it no longer uses it, or the claiming node already owns the first LUN of the same
    /// resource group.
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

/// Permission to preempt a reservation key, with evidence that the node that registered it has left the
/// cluster. It does not apply to keys that the node registers later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictionProof {
    victim: Key,
    evidence: Evidence,
    directly: bool,
}

impl EvictionProof {
    /// Creates the permission to preempt the reservation key `victim`.
    #[must_use]
    pub const fn new(victim: Key, evidence: Evidence) -> Self {
        Self { victim, evidence, directly: false }
    }

    /// Makes the takeover fail if another node has held the LUN after the departed owner, even if the LUN is
    /// free again.
    #[must_use]
    pub fn directly(self) -> Self {
        Self { directly: true, ..self }
    }

    /// The key of the departed holder.
    #[must_use]
    pub const fn victim(&self) -> Key {
        self.victim
    }

    /// Whether [`EvictionProof::directly`] was applied.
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

/// Decides whether a node has left the cluster and may be fenced. See [`EvictionProof`].
pub trait Membership {
    /// Returns permission to preempt the reservation key `victim`, if the node that registered it is known to
    /// have left the cluster.
    fn departure(&self, victim: Key) -> Option<EvictionProof>;
}
