//! Keeps a marker file in `tgtd`'s own directory for each LUN that has registrations.
//!
//! A LUN's state is stored beside its image, and may be renamed or deleted with it. Under `tgtd` the next
//! image with that LUN number looks like the same disk to initiators, so `tgtd` must still know that there
//! were registrations. The marker is written before the registration, so a kill cannot leave a registration
//! unmarked.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::claims::{ClaimStore, ImageId};
use super::error::StoreError;
use super::files::HostFiles;
use super::identity::Naa;
use super::lun_folder::make_folder;
use super::lun_state::{LunStateError, LunStateStore, Version};
use super::revisions::HISTORY_LEN;
use crate::device::reservation::Record;

/// The path of the marker file that exists while the LUN `naa` has registrations. The reservation record's
/// sequence number is stored as the file's length, which can be changed atomically, even on a full disk.
pub(crate) fn mark_of(root: &Path, naa: Naa) -> PathBuf {
    root.join("registered").join(naa.to_string())
}

/// Whether `folder` holds a stale copy of the state of LUN `naa`: its reservation record has a lower sequence
/// number than `tgtd`'s marker file for the LUN. A lost record passes, because it permits no write.
#[cfg(feature = "cli")]
pub(crate) fn is_outdated(root: &Path, folder: &Path, naa: Naa) -> Result<bool, StoreError> {
    let mark = mark_of(root, naa);
    let marked = match mark.metadata() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        found => found.map_err(StoreError::host("look at", mark))?.len(),
    };
    match super::reservations::FileState::new(super::reservations::file_in(folder), naa).load() {
        Err(LunStateError::Store(error)) => Err(error),
        loaded => Ok(loaded.is_ok_and(|(record, version)| !record.lost && mark_len(version) < marked)),
    }
}

/// Omits the number of the history, which would exceed the maximum size of a file.
const fn mark_len(version: Version) -> u64 {
    version.0 % HISTORY_LEN
}

fn open(mark: &Path) -> std::io::Result<File> {
    File::options().append(true).create(true).open(mark)
}

/// The reservation store of a LUN served by `tgtd`. It also maintains the LUN's marker file.
#[derive(Debug)]
pub(crate) struct MarkedState {
    /// The underlying reservation store, which is not shared with other gateways.
    pub(crate) store: Arc<dyn LunStateStore>,
    /// The path of the marker file. `None` for a LUN that was opened read-only, which may be using only a
    /// copy of the state.
    pub(crate) mark: Option<PathBuf>,
    pub(crate) file: ImageId,
    /// Whether this process has made the marker file durable.
    pub(crate) is_synced: AtomicBool,
}

impl MarkedState {
    fn set(&self) -> Result<(), StoreError> {
        let Some(mark) = &self.mark else { return Ok(()) };
        let folder = mark.parent().unwrap_or(mark);
        // Skip the sync only if this process has already done it: a killed process may have created the
        // marker file without syncing it.
        if self.is_synced.load(Ordering::Relaxed) && mark.exists() {
            return Ok(());
        }
        make_folder(&HostFiles, folder)?;
        let made = open(mark).map(drop).and_then(|()| File::open(folder)?.sync_all());
        self.is_synced.store(made.is_ok(), Ordering::Relaxed);
        made.map_err(StoreError::host("create", mark))
    }

    /// Stores `version` as the marker file's length. A failure is only logged, because the reservation record
    /// is already in effect.
    fn set_version(&self, version: Version) {
        let Some(mark) = &self.mark else { return };
        if let Err(error) =
            open(mark).and_then(|file| file.set_len(mark_len(version)).and_then(|()| file.sync_all()))
        {
            tracing::warn!(%error, "cannot update {}", mark.display());
        }
    }

    /// Removes the marker file. Errors are ignored: at worst, a leftover marker makes `tgtd` refuse a LUN
    /// needlessly.
    fn clear(&self) {
        drop(self.mark.as_ref().map(fs::remove_file));
    }
}

impl LunStateStore for MarkedState {
    fn is_shared(&self) -> bool {
        false
    }

    fn load(&self) -> Result<(Record, Version), LunStateError> {
        let loaded = self.store.load();
        match &loaded {
            Ok((record, _)) if record.registrations.is_empty() && !record.lost => self.clear(),
            Ok((_, version)) => self.set().map(|()| self.set_version(*version))?,
            Err(_) => self.set()?,
        }
        loaded
    }

    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        Ok(self.compare_and_swap_if(expected, record, &|| true)?.unwrap_or(expected))
    }

    fn compare_and_swap_if(
        &self,
        expected: Version,
        record: &Record,
        wanted: &dyn Fn() -> bool,
    ) -> Result<Option<Version>, LunStateError> {
        if !record.registrations.is_empty() {
            self.set()?;
        }
        let swapped = self.store.compare_and_swap_if(expected, record, wanted)?;
        match swapped {
            Some(_) if record.registrations.is_empty() => self.clear(),
            Some(version) => self.set_version(version),
            None => {}
        }
        Ok(swapped)
    }

    fn claims(&self) -> Option<&dyn ClaimStore> {
        self.store.claims()
    }

    fn medium(&self) -> Option<u64> {
        Some(self.file.inode.rotate_left(32) ^ self.file.born.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::record;
    use crate::store::reservations::{FileState, Kept, file_in};
    use crate::store::revisions::Revision;

    #[test]
    fn restored_record_gets_a_short_marker_and_is_not_outdated() {
        let folder = tempfile::tempdir().unwrap();
        let (naa, path) = (Naa::generate([1; 8]), file_in(folder.path()));
        let kept = Kept::new(naa, Revision::new_history().sequence + 3, &Record::lost());
        record::save(&HostFiles, &path, &kept).unwrap();
        let mark = mark_of(folder.path(), naa);
        let state = MarkedState {
            store: Arc::new(FileState::new(path, naa)),
            mark: Some(mark.clone()),
            file: ImageId::default(),
            is_synced: AtomicBool::default(),
        };
        state.load().unwrap();
        assert_eq!(mark.metadata().unwrap().len(), 3);
        state.set_version(Version(9));
        assert!(!is_outdated(folder.path(), folder.path(), naa).unwrap());
    }
}
