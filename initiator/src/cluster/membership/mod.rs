//! Cluster membership and quorum.
//!
//! The items here are the state machine, which does no I/O. [`driver`] runs it over UDP.

pub mod driver;
pub mod machine;

#[doc(no_inline)]
pub use machine::*;
