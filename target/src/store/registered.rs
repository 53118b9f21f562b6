//! Keeps a marker file in `tgtd`'s own directory for each LUN that has registrations.
//!
//! A LUN's state is stored beside its image, and may be renamed or deleted with it. Under `tgtd` the next
//! image with that LUN number looks like the same disk to initiators, so `tgtd` must still know that there
//! were registrations. The marker is written before the registration, so a kill cannot leave a registration
//! unmarked. `serve` keeps the same marker for block devices.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::claims::{ClaimStore, ImageId};
use super::error::StoreError;
use super::files::HostFiles;
use super::identity::Naa;
use super::lun_folder::make_folder;
use super::lun_state::{LunStateError, LunStateStore, Version};
use super::reservations::{FileState, file_in};
use super::revisions::{HISTORY_LEN, Revision};
use super::summary::{Summary, SummaryCopy};
use crate::device::reservation::Record;

/// The header holds the history, and then the last revision that could be written.
const REVISION_AT: u64 = 8;
const HEADER_LEN: u64 = 24;

/// The path of the marker file that exists while the LUN `naa` has registrations.
pub(crate) fn mark_of(root: &Path, naa: Naa) -> PathBuf {
    root.join("registered").join(naa.to_string())
}

/// Whether `folder` holds a stale copy of the state of LUN `naa`: its reservation record has a lower sequence
/// number than the LUN's marker file, or has had other changes than the marked one.
pub(crate) fn is_outdated(root: &Path, folder: &Path, naa: Naa) -> Result<bool, StoreError> {
    let mark = mark_of(root, naa);
    let (marked, revision) = match read(&mark) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        found => found.map_err(StoreError::host("read", mark))?,
    };
    let state = FileState::new(file_in(folder), naa);
    // Another host may have made more changes than the list of revisions covers.
    if state.follows(revision)? == Some(false) {
        return Ok(true);
    }
    match state.load() {
        Err(LunStateError::Store(error)) => Err(error),
        loaded => Ok(loaded.is_ok_and(|(_, version)| Mark::of(version) < marked)),
    }
}

fn read(mark: &Path) -> io::Result<(Mark, Revision)> {
    let (file, mut revision) = (File::open(mark)?, [0; _]);
    if file.metadata()?.len() >= HEADER_LEN {
        file.read_exact_at(&mut revision, REVISION_AT)?;
    }
    Ok((Mark::read(&file)?, Revision::decode(revision)))
}

/// The sequence number in the marker file `mark`, as a revision without a digest.
pub(crate) fn revision_in(mark: &Path) -> Option<Revision> {
    let Mark { history, position } = read(mark).ok()?.0;
    Revision::without_digest(history.checked_mul(HISTORY_LEN)?.checked_add(position)?)
}

/// Stores the revision of `summary` in the marker file `mark`, unless a later one is there.
pub(crate) fn store_revision(mark: &Path, summary: Summary) -> io::Result<()> {
    let value = Mark::of(Version(summary.revision.sequence));
    if mark.exists() {
        value.store(mark, summary)
    } else {
        value.create(mark, summary).map_err(io::Error::other)
    }
}

/// A sequence number as a marker file stores it.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Mark {
    /// Stored in the header. It is zero, and occupies no space, unless the LUN was restored.
    history: u64,
    /// Stored as the length after the header, which can be changed atomically, even on a full disk.
    position: u64,
}

impl Mark {
    const fn of(version: Version) -> Self {
        Self { history: version.0 / HISTORY_LEN, position: version.0 % HISTORY_LEN }
    }

    fn read(file: &File) -> io::Result<Self> {
        let Some(position) = file.metadata()?.len().checked_sub(HEADER_LEN) else {
            return Ok(Self::default());
        };
        let mut header = [0; _];
        file.read_exact_at(&mut header, 0)?;
        Ok(Self { history: u64::from_be_bytes(header), position })
    }

    /// Like [`Self::store`], but also makes the file's name durable.
    fn create(self, path: &Path, summary: Summary) -> Result<(), StoreError> {
        let folder = path.parent().unwrap_or(path);
        make_folder(&HostFiles, folder)?;
        let made = self.store(path, summary).and_then(|()| File::open(folder)?.sync_all());
        made.map_err(StoreError::host("create", path))
    }

    /// Stores this mark at `path`, unless a higher one is there.
    fn store(self, path: &Path, summary: Summary) -> io::Result<()> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let stored = Self::read(&file)?;
        // The history comes first, so that a crash cannot lower the mark.
        if self.history > stored.history {
            file.write_all_at(&self.history.to_be_bytes(), 0)?;
            file.sync_data()?;
        }
        if self > stored {
            file.set_len(HEADER_LEN + self.position)?;
        }
        if self >= stored && !summary.is_lost {
            // This needs a free block. Without it, the sequence number is still compared.
            drop(file.write_all_at(&summary.revision.encode(), REVISION_AT));
        }
        file.sync_all()
    }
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
    pub(crate) summary: Arc<SummaryCopy>,
    /// Whether this process has made the marker file durable.
    pub(crate) is_synced: AtomicBool,
}

impl MarkedState {
    /// Creates the marker file for the current record, whose sequence number is `version`.
    fn set(&self, version: Version) -> Result<(), StoreError> {
        let Some(mark) = &self.mark else { return Ok(()) };
        // Skip the sync only if this process has already done it: a killed process may have created the
        // marker file without syncing it.
        if self.is_synced.load(Ordering::Relaxed) && mark.exists() {
            return Ok(());
        }
        let made = Mark::of(version).create(mark, self.summary.get());
        self.is_synced.store(made.is_ok(), Ordering::Relaxed);
        made
    }

    /// Stores `version` in the marker file. A failure is only logged, because the reservation record is
    /// already in effect.
    fn set_version(&self, version: Version) {
        let Some(mark) = &self.mark else { return };
        if let Err(error) = Mark::of(version).store(mark, self.summary.get()) {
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
            Ok((record, _)) if !record.may_have_registrations() => self.clear(),
            Ok((_, version)) => self.set(*version).map(|()| self.set_version(*version))?,
            Err(_) => self.set(Version::default())?,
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
        if record.may_have_registrations() {
            self.set(expected)?;
        }
        let swapped = self.store.compare_and_swap_if(expected, record, wanted)?;
        match swapped {
            Some(_) if !record.may_have_registrations() => self.clear(),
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
    use crate::store::reservations::Kept;

    #[test]
    fn marker_sequence_number_never_decreases() {
        let folder = tempfile::tempdir().unwrap();
        let (naa, path) = (Naa::generate([1; 8]), file_in(folder.path()));
        let restored = Revision::new_history().sequence;
        let refused = [9, restored, 10, restored - 1, restored].map(|sequence| {
            record::save(&HostFiles, &path, &Kept::new(naa, sequence, &Record::lost())).unwrap();
            let state = MarkedState {
                store: Arc::new(FileState::new(path.clone(), naa)),
                mark: Some(mark_of(folder.path(), naa)),
                file: ImageId::default(),
                summary: Arc::default(),
                is_synced: AtomicBool::default(),
            };
            state.load().unwrap();
            is_outdated(folder.path(), folder.path(), naa).unwrap()
        });
        assert_eq!(refused, [false, false, true, true, false]);
    }

    #[test]
    fn unreadable_marker_is_an_error() {
        let (folder, naa) = (tempfile::tempdir().unwrap(), Naa::generate([1; 8]));
        fs::write(mark_of(folder.path(), naa).parent().unwrap(), "not a directory").unwrap();
        assert!(is_outdated(folder.path(), folder.path(), naa).is_err());
    }
}
