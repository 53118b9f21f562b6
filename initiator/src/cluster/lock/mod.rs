//! Named locks on a shared LUN.
//!
//! The items here are the state machine, which does no I/O. [`driver`] runs it on a claimed LUN.

pub mod driver;
pub mod machine;

#[doc(no_inline)]
pub use machine::*;
