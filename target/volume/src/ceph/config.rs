//! Which cluster to connect to, and as which user.

use std::path::PathBuf;

/// Ceph connection settings. Unset fields come from `CEPH_ARGS`, `CEPH_CONF` or Ceph's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientConfig {
    pub conf: Option<PathBuf>,
    /// The Ceph user name, with or without the `client.` prefix.
    pub id: Option<String>,
    pub keyring: Option<PathBuf>,
}

impl ClientConfig {
    /// Takes the unset fields from `other`.
    pub fn or(self, other: Self) -> Self {
        Self {
            conf: self.conf.or(other.conf),
            id: self.id.or(other.id),
            keyring: self.keyring.or(other.keyring),
        }
    }
}

/// The arguments in `CEPH_ARGS` that librados does not parse. Like Ceph's tools, we extract them before
/// creating a client.
#[derive(Debug)]
pub(super) struct EarlyArguments {
    pub(super) cluster: String,
    /// `client.ID`.
    pub(super) name: String,
    pub(super) conf: Option<PathBuf>,
}

impl EarlyArguments {
    pub(super) fn new(config: &ClientConfig, ceph_args: &str) -> Self {
        let (mut cluster, mut id, mut conf) = ("ceph", "admin", None);
        let mut words = ceph_args.split_whitespace();
        while let Some(word) = words.next() {
            let (flag, attached) =
                word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value)));
            let mut value = || attached.or_else(|| words.next());
            match flag {
                "--cluster" => cluster = value().unwrap_or(cluster),
                "--id" | "--user" | "-i" | "--name" | "-n" => id = value().unwrap_or(id),
                "--conf" | "-c" => conf = value().map(PathBuf::from),
                _ => {}
            }
        }
        let id = config.id.as_deref().unwrap_or(id);
        Self {
            cluster: cluster.into(),
            name: format!("client.{}", id.strip_prefix("client.").unwrap_or(id)),
            conf: config.conf.clone().or(conf),
        }
    }
}
