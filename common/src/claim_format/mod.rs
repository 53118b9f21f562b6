//! The formats of claims: reservation keys, the claim record, where it is stored, and how a target announces
//! its support.

mod key;
mod layout;
mod record;
mod support;

pub use key::{ClaimKey, KeyFlags, KeyKind, NodeId, named, who};
pub use layout::{Layout, LayoutError};
pub use record::{ClaimRecord, RecordError};
pub use support::ClaimSupport;
