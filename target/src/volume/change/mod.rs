//! Changes to an image or its state.

#[cfg(feature = "cli")]
pub(crate) mod state;
