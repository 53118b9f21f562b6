//! The loaders of the node's configuration that earlier releases exported, kept for API compatibility.
//!
//! These loaders accept the keys of release 0.1.1 and reject later ones. Keys for which [`ClusterSpec`] has
//! no field, such as `params` and `user`, are checked but not returned.

pub mod tables;

use std::path::Path;

pub use lunkeep_common::config::ConfigError;
use lunkeep_common::config::Problem;
use toml::de::{DeTable, DeValue};

use super::spec::{ClusterSpec, Portals};
use crate::cluster::keys::NodeId;
use crate::node_daemon::settings;
pub use crate::node_daemon::settings::LoadError;

/// Reads the file at `path`, and finds the node called `name` (by default the host name).
///
/// # Errors
/// Lists every problem found.
pub fn load(path: &Path, name: Option<&str>) -> Result<(ClusterSpec, NodeId), LoadError> {
    load_with_portals(path, name).map(|(cluster, node, _)| (cluster, node))
}

/// As [`load`], and also returns the `[portals]` table.
///
/// # Errors
/// As for [`load`].
pub fn load_with_portals(
    path: &Path,
    name: Option<&str>,
) -> Result<(ClusterSpec, NodeId, Portals), LoadError> {
    reject_later_keys(&path.display().to_string(), &settings::read(path)?).map_err(LoadError::Wrong)?;
    let (cluster, node) = settings::load(path, name)?;
    Ok((ClusterSpec::of(&cluster), node, cluster.portals))
}

/// Parses `text` without reading any file. `name` is the file name shown in error messages.
///
/// # Errors
/// Lists every problem found.
pub fn parse(name: &str, text: &str, folder: &Path) -> Result<ClusterSpec, ConfigError> {
    reject_later_keys(name, text)?;
    settings::parse(name, text, folder).map(|cluster| ClusterSpec::of(&cluster))
}

/// Rejects keys that were added after release 0.1.1. Syntax errors and misspelt keys are left for the current
/// parser to report.
fn reject_later_keys(name: &str, text: &str) -> Result<(), ConfigError> {
    let mut problems = Vec::new();
    if let Ok(document) = DeTable::parse(text) {
        find_later_keys("", document.get_ref(), &mut problems);
    }
    if problems.is_empty() { Ok(()) } else { Err(ConfigError::new(name, text, problems)) }
}

fn find_later_keys(path: &str, table: &DeTable<'_>, problems: &mut Vec<Problem>) {
    for (key, value) in table {
        let name: &str = key.get_ref();
        let is_in = |list: &[(&str, &[&str])]| {
            list.iter().any(|(table, keys)| *table == path && keys.contains(&name))
        };
        if is_in(&settings::tables::KEYS) && !is_in(&tables::KEYS) {
            let message = format!("key `{name}` is not supported by this reader");
            problems.push(Problem::new(
                Some(key.span()),
                message,
                "run the node with `lunkeep-initiator node`",
            ));
        }
        let DeValue::Array(items) = value.get_ref() else { continue };
        for item in items.iter() {
            if let DeValue::Table(table) = item.get_ref() {
                find_later_keys(format!("{path}.{name}").trim_start_matches('.'), table, problems);
            }
        }
    }
}

/// Validates the configuration tables of release 0.1.0.
pub mod resolve {
    use super::{ClusterSpec, Path, Problem, settings, tables};

    /// Validates the tables. Relative paths start at `folder`.
    ///
    /// # Errors
    /// Lists every problem found.
    pub fn resolve(file: &tables::File, folder: &Path) -> Result<ClusterSpec, Vec<Problem>> {
        settings::resolve(&file.current(), folder).map(|cluster| ClusterSpec::of(&cluster))
    }
}

/// Secret files.
pub mod secrets {
    use super::{ClusterSpec, NodeId, settings};
    pub use crate::node_daemon::settings::secrets::of_cluster;

    /// Returns a warning for each secret file of `node` that other users can read.
    #[must_use]
    pub fn exposed(cluster: &ClusterSpec, node: NodeId) -> Vec<String> {
        settings::secrets::exposed(&cluster.settings(), node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS_0_1_0: &str = include_str!("../../../testdata/keys-0.1.0.toml");
    const KEYS_0_1_1: &str = include_str!("../../../testdata/keys-0.1.1.toml");

    #[test]
    fn legacy_parsers_give_same_settings_and_checksum() {
        let parsed = parse("x", KEYS_0_1_0, Path::new("")).unwrap();
        let tables: tables::File = toml::from_str(KEYS_0_1_0).unwrap();
        assert_eq!(resolve::resolve(&tables, Path::new("")).unwrap(), parsed);
        assert_eq!(ClusterSpec::of(&parsed.settings()), parsed);
        assert_eq!(parsed.checksum(), 3_910_054_708);
    }

    #[test]
    fn legacy_parsers_reject_newer_keys() {
        assert!(parse("x", KEYS_0_1_1, Path::new("")).is_ok());
        assert!(toml::from_str::<tables::File>(KEYS_0_1_1).is_err());
        let later = KEYS_0_1_1.replace("needs_quorum = true", "on_stop_failure = \"move\"");
        assert!(settings::parse("x", &later, Path::new("")).is_ok());
        let error = parse("x", &later, Path::new("")).unwrap_err().to_string();
        assert!(error.contains("`on_stop_failure` is not supported"), "{error}");
    }
}
