//! Parses the TOML configuration file into a [`super::spec::ServeSpec`].
//!
//! [`tables`] defines the file's structure, which serde reads with unknown keys denied. [`resolve`] then
//! validates names, addresses, cross-references and secrets, and collects all problems so that one run
//! reports them. [`ConfigError`] shows either kind of error with file, line, column, key and advice.
//!
//! docs/serve.md describes every key; a test checks it against [`tables::KEYS`].

pub(crate) mod edit;
mod io_keys;
pub mod resolve;
pub mod secret;
pub mod tables;

use std::path::Path;

pub use lunkeep_common::config::ConfigError;
use lunkeep_common::config::Problem;
use serde::Deserialize;
use toml::de::{DeTable, Deserializer};

use self::io_keys::IoKeys;
use super::io::IoSpec;
use super::spec::ServeSpec;
use crate::limits::CONFIG_LEN_MAX;

/// Reads the configuration file at `path`. Relative paths in it start at its folder. `variable` looks up an
/// environment variable (for `secret_env`). The I/O keys (docs/io.md) are checked, but are not part of the
/// result. A file with `allow_from` or `from` is refused, since the result cannot carry them.
///
/// # Errors
/// [`ConfigError`] with every problem that was found.
pub fn load(path: &Path, variable: &dyn Fn(&str) -> Option<String>) -> Result<ServeSpec, ConfigError> {
    load_with_io(path, variable).and_then(|read| public_part(&path.display().to_string(), read))
}

fn public_part(name: &str, (spec, io): (ServeSpec, IoSpec)) -> Result<ServeSpec, ConfigError> {
    let refused = |reason| ConfigError::new(name, "", vec![Problem::new(None, reason, "")]);
    io.must_be_unrestricted().map(|()| spec).map_err(refused)
}

pub(crate) fn load_with_io(
    path: &Path,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(ServeSpec, IoSpec), ConfigError> {
    let name = path.display().to_string();
    let unreadable = |reason: String| ConfigError::unreadable(name.clone(), &reason);
    let length = path.metadata().map_err(|error| unreadable(error.to_string()))?.len();
    if length > CONFIG_LEN_MAX {
        return Err(unreadable(format!("it has {length} bytes; the limit is {CONFIG_LEN_MAX}")));
    }
    let bytes = std::fs::read(path).map_err(|error| unreadable(error.to_string()))?;
    let text = lunkeep_common::config::encoding::decode(&bytes).map_err(unreadable)?;
    let folder = path.parent().unwrap_or(Path::new(""));
    parse_with_io(&name, &text, folder, variable)
}

/// Parses the configuration `text`; `name` is the file name in error messages.
///
/// # Errors
/// As [`load`].
pub fn parse(
    name: &str,
    text: &str,
    folder: &Path,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<ServeSpec, ConfigError> {
    parse_with_io(name, text, folder, variable).and_then(|read| public_part(name, read))
}

fn parse_with_io(
    name: &str,
    text: &str,
    folder: &Path,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(ServeSpec, IoSpec), ConfigError> {
    let explain =
        |error: toml::de::Error| ConfigError::toml(name, text, error.span(), error.message(), &tables::WORDS);
    let mut document = DeTable::parse(text).map_err(explain)?;
    let io_keys = IoKeys::take(document.get_mut()).map_err(explain)?;
    let tables = tables::File::deserialize(Deserializer::from(document)).map_err(explain)?;
    resolve::resolve_with_io(tables, io_keys, folder, variable)
        .map_err(|problems| ConfigError::new(name, text, problems))
}

#[cfg(test)]
mod tests;
