//! What both programs say about a TOML configuration that cannot be used: file, line, column, the key and what to do.
//!
//! The text is read elsewhere (toml and serde); here is only how its errors are told. [`Dictionary`] is what differs between the files.

pub mod exposure;
pub mod nearest;
pub(crate) mod printable;
mod problem;
pub(crate) mod url_secrets;

pub use problem::{ConfigError, Dictionary, Problem};
