//! Changes to an image or its state.

pub mod detach;
pub mod names;
pub mod online;
pub mod snapshots;
#[cfg(feature = "cli")]
pub mod state;
#[cfg(feature = "cli")]
pub mod writable;
