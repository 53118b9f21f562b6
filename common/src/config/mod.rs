//! Parsers for user input that both programs share: sizes, secrets, paths and text encodings.
//!
//! TOML is parsed elsewhere (toml and serde). [`ConfigError`] reports its errors with file, line, column and
//! key, using a [`Dictionary`] of each file's keys.

#[doc(hidden)]
pub mod encoding;
#[doc(hidden)]
pub mod exposure;
mod key_path;
#[doc(hidden)]
pub mod nearest;
#[doc(hidden)]
pub mod path;
pub(crate) mod printable;
mod problem;
#[doc(hidden)]
pub mod secret;
#[cfg(test)]
pub(crate) mod seeded;
#[doc(hidden)]
pub mod size;
pub(crate) mod url_secrets;

pub use problem::{ConfigError, Dictionary, Problem};
