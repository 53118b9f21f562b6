//! Sharing LUNs between nodes.
//!
//! Each protocol has a `Machine`, which does no I/O and runs unchanged in simulations, and a driver that runs it
//! on tokio: [`claim::Claimed`], [`lock::Locks`] and [`membership::Member`].

pub mod claim;
pub mod keys;
pub mod lock;
pub mod membership;
#[doc(hidden)]
pub mod redirect;
