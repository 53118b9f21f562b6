//! Parses the TOML configuration file into a [`ServeSpec`].
//!
//! [`tables`] defines the file's structure, which serde reads with unknown keys denied. [`resolve`] then
//! validates names, addresses, cross-references and secrets, and collects all problems so that one run
//! reports them. [`ConfigError`] shows either kind of error with file, line, column, key and advice.
//!
//! docs/serve.md describes every key; a test checks it against [`tables::KEYS`].

pub(crate) mod edit;
pub(crate) mod resolve;
pub(crate) mod tables;

use std::path::Path;

use lunkeep_common::config::ConfigError;
use serde::Deserialize;
use toml::de::{DeTable, Deserializer};

use super::model::ServeSpec;
use crate::limits::CONFIG_LEN_MAX;

/// Reads the configuration file at `path`. Relative paths in it start at its directory. `variable` looks up an
/// environment variable.
pub(crate) fn load(path: &Path, variable: &dyn Fn(&str) -> Option<String>) -> Result<ServeSpec, ConfigError> {
    let name = path.display().to_string();
    let unreadable = |reason: String| ConfigError::unreadable(name.clone(), &reason);
    let length = path.metadata().map_err(|error| unreadable(error.to_string()))?.len();
    if length > CONFIG_LEN_MAX {
        return Err(unreadable(format!("it has {length} bytes; the limit is {CONFIG_LEN_MAX}")));
    }
    let bytes = std::fs::read(path).map_err(|error| unreadable(error.to_string()))?;
    let text = lunkeep_common::config::encoding::decode(&bytes).map_err(unreadable)?;
    let folder = path.parent().unwrap_or(Path::new(""));
    parse(&name, &text, folder, variable)
}

/// Parses the configuration `text`; `name` is the file name in error messages.
pub(crate) fn parse(
    name: &str,
    text: &str,
    folder: &Path,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<ServeSpec, ConfigError> {
    let explain =
        |error: toml::de::Error| ConfigError::toml(name, text, error.span(), error.message(), &tables::WORDS);
    let document = DeTable::parse(text).map_err(explain)?;
    let tables = tables::File::deserialize(Deserializer::from(document)).map_err(explain)?;
    resolve::resolve(tables, folder, variable).map_err(|problems| ConfigError::new(name, text, problems))
}

#[cfg(test)]
mod tests;
