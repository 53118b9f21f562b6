//! Types shared by claims, membership and the node daemon: node IDs, reservation keys and departure proofs.
//!
//! [`crate::cluster::membership`] decides that a node has left, and [`crate::cluster::claim`] acts on it.

mod eviction;
mod peers;

use lunkeep_common::scsi::persistent::Key;

pub use eviction::{EvictionProof, Evidence, Membership};
pub use lunkeep_common::claim_format::{ClaimKey, KeyFlags, KeyKind, NodeId, named, who};
pub(crate) use peers::is_parked_by_cli;
pub use peers::{Origin, Peers};

/// Whether two keys belong to the same claim. Ignores flag bits, because a key rebuilt from a node number and
/// an epoch lacks the registered key's flags.
pub(crate) fn same_claim(a: Key, b: Key) -> bool {
    a == b || ClaimKey::of(a).is_some_and(|known| Some(known) == ClaimKey::of(b))
}
