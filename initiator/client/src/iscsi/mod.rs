//! The iSCSI protocol: discovery and sessions on tokio, and typed SCSI commands.

pub mod commands;
pub mod engine;
#[doc(hidden)]
pub mod session;

#[doc(inline)]
pub use engine::state::{Slot, StateError, StateFolder};
#[doc(inline)]
pub use session::Timing;
