//! I/O through another node, for an owner that has lost its path.
//!
//! The items here are the state machine, which does no I/O. `driver` (feature `node`)
//! makes it a block device.

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod driver;
pub mod machine;

#[doc(no_inline)]
pub use machine::*;
