//! Sharing LUNs between nodes.
//!
//! Each protocol has a `machine`, which does no I/O and runs unchanged in simulations, and a `driver`, which
//! runs the machine on tokio.

pub mod claim;
pub mod keys;
pub mod lock;
pub mod membership;
pub mod redirect;

#[doc(hidden)]
pub use crate::compat::cluster::*;
