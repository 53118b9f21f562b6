//! Parsers for user input that both programs share: sizes, secrets, paths and text encodings.
//!
//! TOML is parsed elsewhere (toml and serde). [`ConfigError`] reports its errors with file, line, column and
//! key.

pub mod encoding;
pub mod exposure;
pub mod nearest;
pub mod path;
pub(crate) mod printable;
mod problem;
pub mod secret;
#[cfg(test)]
pub(crate) mod seeded;
pub(crate) mod shell;
pub mod size;
#[cfg(feature = "toml")]
mod toml_error;
pub(crate) mod url_secrets;

pub use problem::{ConfigError, Problem};
#[cfg(feature = "toml")]
pub use toml_error::Hints;
