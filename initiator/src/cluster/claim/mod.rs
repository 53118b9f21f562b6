//! Ownership of a LUN through persistent reservations.
//!
//! The items here are the state machine, which does no I/O. [`driver`] runs it on a LUN.

pub mod driver;
pub mod machine;

#[doc(no_inline)]
pub use machine::*;
