//! Changes to an image or its state.

pub mod convert;
#[cfg(feature = "cli")]
pub mod delete;
pub mod destination;
mod mirror;
pub mod names;
pub mod online;
#[cfg(feature = "cli")]
mod own_files;
pub mod relocate;
#[cfg(feature = "cli")]
pub mod rename;
pub mod snapshots;
#[cfg(feature = "cli")]
pub mod state;
pub mod unserved;
#[cfg(feature = "cli")]
pub mod writable;
