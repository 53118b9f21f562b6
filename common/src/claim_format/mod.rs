//! The data formats with which a node claims ownership of a LUN: reservation keys, the on-disk claim record
//! and its location, and the VPD page in which a target announces support for claims.

mod announcement;
mod key;
mod layout;
mod record;
mod support;

pub use announcement::Announcement;
pub use key::{ClaimKey, KeyFlags, KeyKind, NodeId, named, named_after, who};
pub use layout::{Layout, LayoutError};
pub use record::{ClaimRecord, RecordError};
pub use support::ClaimSupport;

/// How the first block of a cluster's coordinator LUN begins, once the cluster has used it.
pub const COORDINATOR_MAGIC: &[u8; 8] = b"LKCOORD1";

/// Where that block identifies the cluster that the coordinator serves, after the record of its last winners.
pub const COORDINATOR_OWNERS_AT: usize = 152;
