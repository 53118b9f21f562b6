//! Stores the [`AttachmentRecord`] of a disk, with the cache that holds its unflushed writes, so that the next
//! start can tell whose writes were lost.
//!
//! A write waits for this record, so it is overwritten in place, which takes one sync and no free space. Two
//! files take turns, and the intact one with the higher sequence number counts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use lunkeep_common::name::IscsiName;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::files::Files as _;
use super::files::followed::FollowedFiles;
use super::record::{self, Record};
use super::write_cache::WriteCache;
use crate::device::attachment::{AttachmentRecord, Attachments};

const FILES: [&str; 2] = ["unflushed-0.json", "unflushed-1.json"];
/// Before version 2, this file had the hosts that have written, one name to a line.
const WRITERS: &str = "writers";

/// The files grow in steps of this many bytes: room for about 25 hosts.
const ALLOCATION: usize = 4096;

/// The state directories of the LUNs that were closed with lost writes, where that could not be stored.
static UNRECORDED_LOSSES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredRecord {
    sequence: u64,
    /// `None` if the cache has failed, or cannot be identified.
    cache: Option<WriteCache>,
    /// Version 1 lacks it.
    written: Option<Vec<String>>,
    cached: Vec<String>,
    lost: Vec<String>,
}

impl Record for StoredRecord {
    const KIND: &'static str = "unflushed writes";
    const VERSION: u32 = 2;
}

/// The record in a LUN's state directory.
#[derive(Debug)]
pub struct AttachmentStore {
    files: FollowedFiles,
    folder: PathBuf,
    /// The present record, which may not be stored yet. This lock is never held during I/O.
    latest: Mutex<AttachmentRecord>,
    /// `None` until the record is recovered.
    turn: Mutex<Option<Turn>>,
    is_closed: AtomicBool,
}

/// Which file is written next.
#[derive(Debug)]
struct Turn {
    sequence: u64,
    /// Whether the files and their names are durable. An earlier process may have died before its sync.
    is_synced: bool,
    undecided: Option<Undecided>,
}

/// Unflushed writes that a read-only disk has found. It can neither flush them nor tell whether they are lost. So
/// it refuses their hosts, but stores them as it has found them, for the next writable disk to decide.
#[derive(Debug)]
struct Undecided {
    hosts: BTreeSet<IscsiName>,
    cache: WriteCache,
}

impl Undecided {
    /// What to store in place of `record`.
    fn restore(&mut self, record: &AttachmentRecord) -> AttachmentRecord {
        // A host leaves `stale` when it attaches the disk again, and `written` when the content is replaced.
        self.hosts.retain(|host| record.stale.contains(host) && record.written.contains(host));
        AttachmentRecord {
            written: record.written.clone(),
            unflushed: self.hosts.clone(),
            stale: &record.stale - &self.hosts,
        }
    }
}

/// What the previous process has stored.
struct Loaded {
    record: AttachmentRecord,
    cache: Option<WriteCache>,
    turn: Turn,
}

impl AttachmentStore {
    pub(super) fn new(files: FollowedFiles, folder: &Path) -> Self {
        Self {
            files,
            folder: folder.into(),
            latest: Mutex::default(),
            turn: Mutex::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Reads the record that the previous run has left, and decides whether its unflushed writes are in `cache`
    /// or lost. Later calls return the current value. Blocks.
    ///
    /// # Errors
    /// Fails if the record cannot be read, or is from a newer version.
    pub fn recover(&self, cache: Option<&WriteCache>) -> Result<AttachmentRecord, StoreError> {
        let mut guard = self.turn.lock();
        if guard.is_some() {
            return Ok(self.latest.lock().clone());
        }
        let loaded = self.load()?;
        let had_unflushed = !loaded.record.unflushed.is_empty();
        let is_known_lost = UNRECORDED_LOSSES.lock().remove(&self.folder);
        let continues = cache.zip(loaded.cache.as_ref()).is_some_and(|(now, then)| now.continues(then));
        let record = if continues && !is_known_lost {
            loaded.record
        } else {
            loaded.record.after(Attachments::lose_cache)
        };
        self.update(record.clone());

        let turn = guard.insert(loaded.turn);
        // Naming QEMU's directory at once lets the next start remove it, even after a kill without writes.
        let is_outdated = had_unflushed || cache.is_some_and(|cache| cache.qemu.is_some());
        match if is_outdated { self.store(turn, &record, cache) } else { self.allocate() } {
            Ok(()) => drop(loaded.cache.and_then(|previous| previous.qemu).map(std::fs::remove_dir)),
            Err(error) => tracing::warn!(%error, "cannot store the record of unflushed writes"),
        }
        Ok(record)
    }

    /// Takes the place of the first [`Self::recover`] if the disk is read-only. Blocks.
    ///
    /// # Errors
    /// As [`Self::recover`].
    pub fn recover_read_only(&self) -> Result<(), StoreError> {
        let mut guard = self.turn.lock();
        if guard.is_some() {
            return Ok(());
        }
        let Loaded { record, cache, mut turn } = self.load()?;
        let hosts = &record.unflushed - &record.stale;
        let is_known_lost = UNRECORDED_LOSSES.lock().contains(&self.folder);
        if !hosts.is_empty() && !is_known_lost {
            turn.undecided = cache.map(|cache| Undecided { hosts, cache });
        }
        self.update(record.after(Attachments::lose_cache));
        *guard = Some(turn);
        Ok(())
    }

    /// Whether the last server has left unflushed writes. Blocks.
    ///
    /// # Errors
    /// As [`Self::recover`].
    pub fn has_unflushed(&self) -> Result<bool, StoreError> {
        Ok(!self.load()?.record.unflushed.is_empty())
    }

    /// Applies [`Attachments::replace_content`] to a disk that is not served. Blocks.
    pub(super) fn replace_content(&self) -> Result<(), StoreError> {
        let Loaded { record, cache, mut turn } = self.load()?;
        let replaced = record.after(Attachments::replace_content);
        if replaced == record { Ok(()) } else { self.store(&mut turn, &replaced, cache.as_ref()) }
    }

    /// Takes note of the present record, in case the disk is closed before that is saved. Does not block.
    pub(crate) fn update(&self, record: AttachmentRecord) {
        *self.latest.lock() = record;
    }

    /// Replaces the record durably, unless the store is closed. Blocks.
    pub(crate) fn save(
        &self,
        record: &AttachmentRecord,
        cache: Option<&WriteCache>,
    ) -> Result<(), StoreError> {
        match self.turn.lock().as_mut() {
            Some(turn) if !self.is_closed() => self.store(turn, record, cache),
            _ => Ok(()),
        }
    }

    /// Records that the disk was flushed, and that its further writes go to `cache`. Blocks.
    pub fn move_cache(&self, cache: Option<&WriteCache>) {
        let mut guard = self.turn.lock();
        let Some(turn) = guard.as_mut() else { return };
        if self.is_closed() {
            return;
        }
        let record = self.latest.lock().clone();
        if let Err(error) = self.store(turn, &record, cache) {
            tracing::warn!(%error, "cannot store the record of unflushed writes");
        }
    }

    /// Records that the disk was closed, with all writes durable or else lost. Only the first call counts.
    /// Blocks.
    pub fn close(&self, is_flushed: bool) {
        let mut guard = self.turn.lock();
        let Some(turn) = guard.as_mut() else { return };
        if self.is_closed.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut record = self.latest.lock().clone();
        if is_flushed {
            record.unflushed.clear();
        }
        let record = record.after(Attachments::lose_cache);
        self.update(record.clone());
        // A disk that nobody has ever written is closed without a sync.
        if turn.sequence == 0 && record == AttachmentRecord::default() && !self.folder.join(WRITERS).exists()
        {
            return;
        }
        if let Err(error) = self.store(turn, &record, None) {
            tracing::warn!(%error, "cannot store the record of unflushed writes");
            if !is_flushed {
                UNRECORDED_LOSSES.lock().insert(self.folder.clone());
            }
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    fn paths(&self) -> [PathBuf; 2] {
        FILES.map(|name| self.folder.join(name))
    }

    fn load(&self) -> Result<Loaded, StoreError> {
        let mut newest = StoredRecord::default();
        for path in self.paths() {
            match record::load::<StoredRecord>(&self.files, &path) {
                Ok(Some(stored)) if stored.sequence > newest.sequence => newest = stored,
                // A file is blank until its first turn, and torn if that save never completed.
                Ok(_) | Err(StoreError::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let written = match newest.written {
            Some(names) => names,
            None => self.load_writers()?,
        };
        let record = AttachmentRecord {
            written: parse_names(&written),
            unflushed: parse_names(&newest.cached),
            stale: parse_names(&newest.lost),
        };
        let turn = Turn { sequence: newest.sequence, is_synced: false, undecided: None };
        Ok(Loaded { record, cache: newest.cache, turn })
    }

    fn load_writers(&self) -> Result<Vec<String>, StoreError> {
        let path = self.folder.join(WRITERS);
        let bytes = self.files.read(&path).map_err(StoreError::host("read", &path))?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).lines().map(String::from).collect())
    }

    /// The length of the file at `path`, which is created if it is missing.
    fn allocated(&self, path: &Path) -> Result<usize, StoreError> {
        if let Some(bytes) = self.files.read(path).map_err(StoreError::host("read", path))? {
            return Ok(bytes.len());
        }
        self.files.write_reusable(path, &[b' '; ALLOCATION]).map_err(StoreError::host("write", path))?;
        Ok(ALLOCATION)
    }

    fn allocate(&self) -> Result<(), StoreError> {
        self.paths().iter().try_for_each(|path| self.allocated(path).map(drop))
    }

    fn sync(&self, path: &Path) -> Result<(), StoreError> {
        self.files.sync_file(path).map_err(StoreError::host("sync", path))
    }

    fn store(
        &self,
        turn: &mut Turn,
        record: &AttachmentRecord,
        cache: Option<&WriteCache>,
    ) -> Result<(), StoreError> {
        let [even, odd] = self.paths();
        let (current, next) = if turn.sequence.is_multiple_of(2) { (even, odd) } else { (odd, even) };
        let is_first = !turn.is_synced;
        if is_first {
            self.allocate()?;
            self.sync(&current)?;
            self.files.sync_folder(&self.folder).map_err(StoreError::host("sync", &self.folder))?;
            turn.is_synced = true;
        }
        // The LUN has got a writable medium, which needs the record for its own cache.
        if !record.unflushed.is_empty() {
            turn.undecided = None;
        }
        let (record, cache) = match &mut turn.undecided {
            Some(undecided) => (undecided.restore(record), Some(undecided.cache.clone())),
            None => (record.clone(), cache.cloned()),
        };
        let stored = StoredRecord {
            sequence: turn.sequence + 1,
            cache,
            written: Some(print_names(&record.written)),
            cached: print_names(&record.unflushed),
            lost: print_names(&record.stale),
        };
        // The record is padded, so that it covers all of a longer one that the file had.
        let needed =
            record::encode(&stored, self.allocated(&next)?).map_err(StoreError::host("encode", &next))?;
        let len = needed.len().next_multiple_of(ALLOCATION);
        let bytes = record::encode(&stored, len).map_err(StoreError::host("encode", &next))?;
        self.files.overwrite(&next, &bytes).map_err(StoreError::host("write", &next))?;
        self.sync(&next)?;
        turn.sequence = stored.sequence;
        if is_first {
            // It is no longer read, so a failure is harmless.
            drop(self.files.remove(&self.folder.join(WRITERS)));
        }
        Ok(())
    }
}

fn parse_names(names: &[String]) -> BTreeSet<IscsiName> {
    names.iter().filter_map(|name| IscsiName::foreign(name).ok()).collect()
}

fn print_names(names: &BTreeSet<IscsiName>) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}
