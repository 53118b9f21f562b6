//! Parses the TOML configuration file into a [`ServeSpec`].
//!
//! [`tables`] defines the file's structure, which serde reads with unknown keys denied. [`resolve`] then
//! validates names, addresses, cross-references and secrets, and collects all problems so that one run
//! reports them. [`ConfigError`] shows either kind of error with file, line, column, key and advice.

pub mod edit;
mod resolve;
pub mod secret_files;
pub(crate) mod stored;
pub mod tables;
pub mod write;

use std::fmt::Display;
use std::path::Path;

use lunkeep_common::config::{ConfigError, Problem, encoding};
use serde::Deserialize;
use toml::de::{DeTable, Deserializer};

use super::model::ServeSpec;
use crate::limits::CONFIG_LEN_MAX;

/// A configuration parser with its external inputs: the environment and command-line overrides.
#[derive(Clone, Copy)]
pub(super) struct Parser<'a> {
    /// Looks up an environment variable.
    pub(super) variable: &'a dyn Fn(&str) -> Option<String>,
    /// Allows short secrets even if the file does not set `allow_short_secrets`.
    pub(super) allow_short_secrets: bool,
}

impl Parser<'_> {
    /// Parses the configuration `text`; `name` is the file name in error messages.
    pub(super) fn parse(self, name: &str, text: &str, folder: &Path) -> Result<ServeSpec, ConfigError> {
        let explain = |error| ConfigError::from_toml(name, text, &error, &tables::HINTS);
        let document = DeTable::parse(text).map_err(explain)?;
        // Reject an empty file, so that reloading a truncated file cannot remove every target.
        if document.get_ref().is_empty() {
            let help = "add a [[target]] with a `name` and its LUNs, or write `target = []` to serve none";
            return Err(ConfigError::new(
                name,
                text,
                vec![Problem::new(None, "there is no [[target]]", help)],
            ));
        }
        let mut tables = tables::File::deserialize(Deserializer::from(document)).map_err(explain)?;
        tables.allow_short_secrets |= self.allow_short_secrets;
        resolve::resolve(tables, folder, self.variable)
            .map_err(|problems| ConfigError::new(name, text, problems))
    }
}

/// Returns the text of the configuration file at `path`.
///
/// # Errors
/// Fails if the file cannot be read or decoded, or is too long.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    let unreadable =
        |reason: &dyn Display| ConfigError::unreadable(path.display().to_string(), &reason.to_string());
    let file = std::fs::File::open(path).map_err(|error| unreadable(&error))?;
    encoding::read(file, CONFIG_LEN_MAX).map_err(|error| unreadable(&error))
}

/// Reads the configuration file at `path`. Relative paths in it start at its directory.
pub fn load(path: &Path, allow_short_secrets: bool) -> Result<ServeSpec, ConfigError> {
    parse_file(path, &read(path)?, allow_short_secrets)
}

/// Parses `text` as the content of the file at `path`, in the process's environment.
fn parse_file(path: &Path, text: &str, allow_short_secrets: bool) -> Result<ServeSpec, ConfigError> {
    let parser = Parser { variable: &|name| std::env::var(name).ok(), allow_short_secrets };
    parser.parse(&path.display().to_string(), text, path.parent().unwrap_or(Path::new("")))
}

/// Parses `text` without command-line overrides. `name` is the file name in error messages.
pub fn parse(
    name: &str,
    text: &str,
    folder: &Path,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<ServeSpec, ConfigError> {
    Parser { variable, allow_short_secrets: false }.parse(name, text, folder)
}

#[cfg(test)]
mod tests;
