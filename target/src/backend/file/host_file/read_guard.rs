//! Fails the reads of a read-only file that another process has modified. File locks do not stop a program
//! such as `cp`.
//!
//! Linux updates the modification time before it copies a write's data (`file_modified`), so a check after
//! each read detects a local `write` that began after the file was opened.

use std::fs::File;
use std::hash::{DefaultHasher, Hasher as _};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::fs::fstatfs;

use super::device::WriteCounter;
use crate::backend::buffer::Buffer;
use crate::image::{ChangeCheck, FileState};
use crate::store::replace::is_smb;

/// How long a file is examined after each read once its time has changed, because the write's data may follow.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// An SMB server may set the time of earlier writes when their handle is closed, which the client defers.
const SMB_TIME_DELAY: Duration = Duration::from_secs(30);

/// Where the header blocks are: a VHD header or a partition table, and the two VHDX headers, which every
/// writer updates.
const HEADERS: [u64; 3] = [0, 64 << 10, 128 << 10];

/// A hash of the header blocks within the first `len` bytes.
pub(crate) fn hash_headers(file: &File, len: u64) -> io::Result<u64> {
    // With `cache=none` the descriptor has O_DIRECT, which needs aligned memory and whole blocks.
    let (mut hasher, mut block) = (DefaultHasher::new(), Buffer::aligned(4096, 4096));
    for offset in HEADERS.into_iter().filter(|offset| *offset < len) {
        let wanted = usize::try_from(len - offset).unwrap_or(usize::MAX);
        let read = file.read_at(&mut block, offset)?;
        hasher.write(&block[..read.min(wanted)]);
    }
    Ok(hasher.finish())
}

/// The error for a file that has failed the check.
pub(crate) fn modified(path: &Path) -> io::Error {
    io::Error::other(format!("{} was modified by another process", path.display()))
}

#[derive(Debug)]
pub(crate) struct ReadGuard {
    len: u64,
    /// The latest modification time at which the file counted as unchanged.
    modified: AtomicI64,
    /// The hash of the headers; `None` if every new modification time counts as a write.
    headers: Option<u64>,
    /// Set for a block device.
    counter: Option<WriteCounter>,
    /// If set, a new modification time counts as a write unless it is close to one of these.
    smb_times: Option<[i64; 2]>,
    /// A new modification time, and when it was first seen.
    pending: Mutex<Option<(i64, Instant)>>,
}

impl ReadGuard {
    pub(crate) fn new(file: &File, check: ChangeCheck) -> io::Result<Self> {
        let FileState { len, modified } = FileState::of(file)?;
        let counter = if file.metadata()?.is_file() { None } else { WriteCounter::open(file)? };
        // udev sets the times of a device node at each event.
        let may_be_touched = check == ChangeCheck::Headers || counter.is_some();
        let now = UNIX_EPOCH.elapsed().ok().and_then(|now| now.as_nanos().try_into().ok()).unwrap_or(0);
        let smb_times = (!may_be_touched && is_smb(fstatfs(file))).then_some([modified, now]);
        let headers =
            (may_be_touched || smb_times.is_some()).then(|| hash_headers(file, u64::MAX)).transpose()?;
        Ok(Self { len, modified: modified.into(), headers, counter, smb_times, pending: Mutex::default() })
    }

    pub(super) const fn is_by_time(&self) -> bool {
        self.headers.is_none()
    }

    pub(super) fn expected(&self) -> FileState {
        FileState { len: self.len, modified: self.modified.load(Ordering::Relaxed) }
    }

    /// Whether the file is unchanged and not even touched. Does not read it.
    pub(super) fn is_untouched(&self, file: &File) -> bool {
        self.expected().matches(file) && self.has_same_count().unwrap_or(false)
    }

    fn has_same_count(&self) -> io::Result<bool> {
        self.counter.as_ref().map_or(Ok(true), WriteCounter::is_unchanged)
    }

    pub(crate) fn is_unchanged(&self, file: &File) -> io::Result<bool> {
        let now = FileState::of(file)?;
        if now == self.expected() {
            return self.has_same_count();
        }
        let is_close = |time: &i64| Duration::from_nanos(time.abs_diff(now.modified)) <= SMB_TIME_DELAY;
        let may_be_touched = now.len == self.len
            && self.smb_times.is_none_or(|times| times.iter().any(is_close))
            && self.counter.as_ref().is_none_or(WriteCounter::is_counting);
        let Some(headers) = self.headers.filter(|_| may_be_touched) else { return Ok(false) };
        let is_settled = self.age_of(now.modified) >= SETTLE_TIME;
        if self.counter.is_some() {
            WriteCounter::count_buffered(file);
        }
        let is_only_touched = hash_headers(file, u64::MAX)? == headers && self.has_same_count()?;
        if is_only_touched && is_settled {
            self.modified.store(now.modified, Ordering::Relaxed);
        }
        Ok(is_only_touched)
    }

    /// How long ago the modification time `modified` was first seen.
    fn age_of(&self, modified: i64) -> Duration {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.take_if(|(known, _)| *known != modified);
        pending.get_or_insert_with(|| (modified, Instant::now())).1.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_detected_if_its_time_was_seen_before_its_data() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(1 << 20).unwrap();
        let guard = ReadGuard::new(&file, ChangeCheck::Headers).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        assert!(guard.is_unchanged(&file).unwrap());
        file.write_all_at(&[1], HEADERS[1]).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        assert!(!guard.is_unchanged(&file).unwrap());
    }
}
