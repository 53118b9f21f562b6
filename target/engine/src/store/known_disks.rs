//! Records which disk each initiator knows under each LUN number, for the next server that starts on the same
//! address.
//!
//! The file is a sequence of records. The first is complete, and each further one replaces the entries that it
//! names, so that a login appends only its own. A crash can tear the last, for which no login has stopped waiting.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use lunkeep_host::descriptors::with_file;
use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::files::HostFiles;
use super::files::RECORD_BACKUP;
use super::record::{self, Record};
pub use crate::device::attachment::Disks;

/// How many files of other addresses a directory keeps.
const PAST_FILES_MAX: usize = 16;

/// Bytes that are read of a file. It holds up to twice the entries of all absent and present nexuses.
const FILE_LEN_MAX: u64 = 256 << 20;

/// Ends a record. Other closing braces are indented.
const RECORD_END: &str = "\n}\n";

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
        let mut bytes = Vec::new();
        match with_file(|| RECORD_BACKUP.open(path), |file| file.take(FILE_LEN_MAX).read_to_end(&mut bytes)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            read => read.map_err(StoreError::host("read", path))?,
        };
        let text = String::from_utf8_lossy(&bytes);
        let mut records = text.split_inclusive(RECORD_END).peekable();
        let mut known: Self = record::decode_file(path, records.next().unwrap_or_default().as_bytes())?;
        while let Some(changes) = records.next() {
            match record::decode_file(path, changes.as_bytes()) {
                Err(StoreError::Damaged { .. }) if records.peek().is_none() => {}
                changes => known.apply(changes?),
            }
        }
        Ok(known)
    }

    /// Replaces the entries that `changes` names. One without disks is removed.
    pub fn apply(&mut self, changes: Self) {
        for (nexus, disks) in changes.nexuses {
            if disks.is_empty() {
                self.nexuses.remove(&nexus)
            } else {
                self.nexuses.insert(nexus, disks)
            };
        }
    }

    /// Durably adds these changes to a file that [`Self::save`] has written. After an error it must be saved again.
    pub fn append(&self, path: &Path) -> Result<(), StoreError> {
        let append =
            |mut file: File| file.write_all(&record::encode(self, 0)?).and_then(|()| file.sync_data());
        with_file(|| File::options().append(true).open(path), append).map_err(StoreError::host("write", path))
    }

    /// The approximate size of its record, in lines.
    pub fn lines(&self) -> usize {
        self.nexuses.values().map(|disks| 8 + disks.len()).sum()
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

    fn known(entries: &[(&str, u16)]) -> KnownDisks {
        let disks = |count| (0..count).map(|number| (number, u64::MAX)).collect();
        KnownDisks {
            nexuses: entries.iter().map(|(nexus, count)| ((*nexus).into(), disks(*count))).collect(),
        }
    }

    #[test]
    fn torn_append_loses_only_itself_and_other_damage_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("known");
        known(&[("a", 1), ("b\n}\n", 2)]).save(&path).unwrap();
        known(&[("a", 0), ("c", 1)]).append(&path).unwrap();
        let before = std::fs::read(&path).unwrap().len();
        known(&[("c", 3)]).append(&path).unwrap();
        let whole = std::fs::read(&path).unwrap();
        let load = |bytes: &[u8]| std::fs::write(&path, bytes).map(|()| KnownDisks::load(&path)).unwrap();
        assert_eq!(load(&whole).unwrap(), known(&[("b\n}\n", 2), ("c", 3)]));
        for cut in before..whole.len() {
            let (mut no_end, mut no_start) = (whole.clone(), whole.clone());
            no_end[cut..].fill(0xff);
            no_start[before..=cut].fill(0);
            for torn in [&whole[..cut], &no_end, &no_start] {
                assert_eq!(load(torn).unwrap(), known(&[("b\n}\n", 2), ("c", 1)]), "{cut}");
            }
        }
        let mut damaged = whole;
        damaged[before - 20] ^= 1;
        assert!(matches!(load(&damaged), Err(StoreError::Damaged { .. })));
    }

    #[test]
    fn record_that_is_longer_than_other_state_files_is_read() {
        let folder = tempfile::tempdir().unwrap();
        let (path, long) = (folder.path().join("known"), known(&[("a", 40_000), ("b", 40_000)]));
        long.save(&path).unwrap();
        assert!(path.metadata().unwrap().len() > crate::limits::STATE_FILE_LEN_MAX);
        assert!(KnownDisks::load(&path).unwrap() == long);
    }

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
