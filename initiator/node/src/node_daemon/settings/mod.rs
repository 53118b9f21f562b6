//! The node's configuration: one TOML file, the same on all nodes, parsed once into [`ClusterSettings`].
//!
//! `tables` is the syntax of the file. `resolve` validates it and collects every problem, so that one run
//! shows them all. A new key needs a documented field in `tables`, a field in `model` and a line in `resolve`.

mod changes;
mod checksum;
mod migration;
mod model;
mod resolve;
pub mod secrets;
mod tables;
#[cfg(test)]
mod tests;
mod time;

use std::path::Path;

use lunkeep_common::config::{ConfigError, Problem, encoding};
pub(crate) use model::StopFailure;
pub use model::{
    ClusterSettings, Failback, GroupSettings, Isolated, LunSettings, NodeSettings, OnExpiry, PathLost,
    Portals, ResourceSettings, Start,
};
pub(super) use resolve::devices::abort as device_abort;
pub use resolve::tag_of;

use crate::cluster::keys::NodeId;
use crate::limits::CONFIG_LEN_MAX;

/// Why a configuration could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file is invalid, or has no node of the given name.
    #[error("{0}")]
    Wrong(ConfigError),
    /// A prerequisite, such as the host name or a secret file, is missing but may become available later.
    #[error("{0}")]
    Missing(ConfigError),
}

/// Reads the file at `path`, finds the node called `name` (by default the host name) and checks the secret
/// files that it needs. Relative paths start at the file's directory.
pub fn load(path: &Path, name: Option<&str>) -> Result<(ClusterSettings, NodeId), LoadError> {
    let text = read_text(path)?;
    let (tables, cluster) = parse_tables(path, &text).map_err(LoadError::Wrong)?;
    let error = |problems| ConfigError::new(&path.display().to_string(), &text, problems);
    secrets::require(&cluster).map_err(|problem| LoadError::Wrong(error(vec![problem])))?;
    let unknown = if name.is_some() { LoadError::Wrong } else { LoadError::Missing };
    let node = find_node(&cluster, name).map_err(|problem| unknown(error(vec![problem])))?;
    let problems = secrets::check(&tables, &cluster, node);
    if problems.is_empty() { Ok((cluster, node)) } else { Err(LoadError::Missing(error(problems))) }
}

/// Reads the file at `path`, but none of the secret files.
pub fn read(path: &Path) -> Result<ClusterSettings, LoadError> {
    parse(path, &read_text(path)?).map_err(LoadError::Wrong)
}

fn read_text(path: &Path) -> Result<String, LoadError> {
    let unreadable =
        |reason: String| LoadError::Wrong(ConfigError::unreadable(path.display().to_string(), &reason));
    let file = std::fs::File::open(path).map_err(|error| unreadable(error.to_string()))?;
    encoding::read(file, CONFIG_LEN_MAX).map_err(|error| unreadable(error.to_string()))
}

/// Parses `text` as the content of the file at `path`, without reading any file.
pub fn parse(path: impl AsRef<Path>, text: &str) -> Result<ClusterSettings, ConfigError> {
    Ok(parse_tables(path.as_ref(), text)?.1)
}

fn parse_tables(path: &Path, text: &str) -> Result<(tables::File, ClusterSettings), ConfigError> {
    let name = path.display().to_string();
    let tables =
        toml::from_str(text).map_err(|error| ConfigError::from_toml(&name, text, &error, &tables::HINTS))?;
    let cluster =
        resolve::resolve(&tables, path).map_err(|problems| ConfigError::new(&name, text, problems))?;
    Ok((tables, cluster))
}

fn find_node(cluster: &ClusterSettings, name: Option<&str>) -> Result<NodeId, Problem> {
    let names = || cluster.nodes.values().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    if let Some(name) = name {
        let missing =
            || Problem::new(None, format!("there is no node {name:?}"), format!("there are {}", names()));
        return cluster.node(name).ok_or_else(missing);
    }
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    let short = host.split('.').next().unwrap_or_default();
    let missing = || {
        let message = format!("no node matches the host name {host:?}");
        let help = format!("add it, or select a node with --name: {}", names());
        Problem::new(None, message, help)
    };
    cluster.node(&host).or_else(|| cluster.node(short)).ok_or_else(missing)
}
