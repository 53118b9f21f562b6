//! Changes to an image or its state.

pub(crate) mod detach;
pub(crate) mod names;
pub(crate) mod online;
pub(crate) mod snapshots;
#[cfg(feature = "cli")]
pub(crate) mod state;
#[cfg(feature = "cli")]
pub(crate) mod writable;
