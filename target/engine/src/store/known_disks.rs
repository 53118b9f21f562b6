//! Records which disk each initiator knows under each LUN number, for the next server that starts on the same
//! address.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::files::HostFiles;
use super::record::{self, Record};

/// How many files of other addresses a directory keeps.
const PAST_FILES_MAX: usize = 16;

/// Maps each LUN number to an 8-byte fingerprint of its disk, which covers the NAA designator and block size.
pub type Disks = BTreeMap<u16, u64>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownDisks {
    /// The disks that each initiator has seen, keyed by initiator and target name. There are entries for both
    /// iSCSI port names and iSCSI node names.
    pub nexuses: BTreeMap<String, Disks>,
}

impl Record for KnownDisks {
    const KIND: &'static str = "known disks";
    const VERSION: u32 = 1;
}

impl KnownDisks {
    /// The file in `folder` for the server that listens on `portal`.
    pub fn path(folder: &Path, portal: SocketAddr) -> PathBuf {
        folder.join(format!("initiators-{}-{}.json", portal.ip(), portal.port()).replace(':', "_"))
    }

    /// The record files in `folder` written by servers whose listen address overlaps one of `portals`.
    pub fn files(folder: &Path, portals: &[SocketAddr]) -> Vec<PathBuf> {
        let overlaps = |one: SocketAddr, other: &SocketAddr| {
            let (a, b) = (one.ip(), other.ip());
            one.port() == other.port() && (a == b || a.is_unspecified() || b.is_unspecified())
        };
        let paths = folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        paths
            .filter(|path| portal_of(path).is_some_and(|own| portals.iter().any(|at| overlaps(own, at))))
            .collect()
    }

    /// Removes the oldest files in `folder`, except those of `portals`. A server that is still running writes
    /// its file again.
    pub fn prune(folder: &Path, portals: &[SocketAddr]) {
        let own = Self::files(folder, portals);
        let paths = folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        let mut others: Vec<_> =
            paths.filter(|path| portal_of(path).is_some() && !own.contains(path)).collect();
        others.sort_by_cached_key(|path| Reverse(path.metadata().and_then(|found| found.modified()).ok()));
        others.iter().skip(PAST_FILES_MAX).for_each(|path| drop(std::fs::remove_file(path)));
    }

    pub fn load(path: &Path) -> Result<Self, StoreError> {
        record::load(&HostFiles, path).map(Option::unwrap_or_default)
    }

    pub fn save(&self, path: &Path) -> Result<(), StoreError> {
        record::save(&HostFiles, path, self)
    }
}

/// The inverse of [`KnownDisks::path`].
fn portal_of(path: &Path) -> Option<SocketAddr> {
    let name = path.file_name()?.to_str()?.strip_prefix("initiators-")?.strip_suffix(".json")?;
    let (address, port) = name.rsplit_once('-')?;
    Some((address.replace('_', ":").parse::<IpAddr>().ok()?, port.parse().ok()?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_lookup_matches_exact_and_wildcard_listen_addresses() {
        let folder = tempfile::tempdir().unwrap();
        let path = |portal: &str| KnownDisks::path(folder.path(), portal.parse().unwrap());
        for portal in ["127.0.0.1:1", "[::1]:2", "0.0.0.0:3"] {
            KnownDisks::default().save(&path(portal)).unwrap();
        }
        for (portal, found) in [
            ("0.0.0.0:1", Some("127.0.0.1:1")),
            ("127.0.0.2:1", None),
            ("[::1]:2", Some("[::1]:2")),
            ("127.0.0.1:3", Some("0.0.0.0:3")),
            ("0.0.0.0:4", None),
        ] {
            let files = KnownDisks::files(folder.path(), &[portal.parse().unwrap()]);
            assert_eq!(files, Vec::from_iter(found.map(path)), "{portal}");
        }
    }
}
