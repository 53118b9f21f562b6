//! Fails the reads of a read-only file that another process has modified. File locks do not stop a program
//! such as `cp`.
//!
//! Linux updates the modification time before it copies a write's data (`file_modified`), so a check after
//! each read detects a local `write` that began after the file was opened.

use std::fs::File;
use std::hash::{DefaultHasher, Hasher as _};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicI64, Ordering};

use crate::backend::buffer::Buffer;
use crate::image::{ChangeCheck, FileState};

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

#[derive(Debug)]
pub(super) struct ReadGuard {
    len: u64,
    /// The latest modification time at which the file counted as unchanged.
    modified: AtomicI64,
    /// Set for [`ChangeCheck::Headers`].
    headers: Option<u64>,
}

impl ReadGuard {
    pub(super) fn new(file: &File, check: ChangeCheck) -> io::Result<Self> {
        let FileState { len, modified } = FileState::of(file)?;
        let headers = (check == ChangeCheck::Headers).then(|| hash_headers(file, len)).transpose()?;
        Ok(Self { len, modified: modified.into(), headers })
    }

    pub(super) const fn is_by_time(&self) -> bool {
        self.headers.is_none()
    }

    pub(super) fn expected(&self) -> FileState {
        FileState { len: self.len, modified: self.modified.load(Ordering::Relaxed) }
    }

    pub(super) fn is_unchanged(&self, file: &File) -> io::Result<bool> {
        let now = FileState::of(file)?;
        if now == self.expected() {
            return Ok(true);
        }
        let Some(headers) = self.headers.filter(|_| now.len == self.len) else { return Ok(false) };
        let is_only_touched = hash_headers(file, self.len)? == headers;
        if is_only_touched {
            self.modified.store(now.modified, Ordering::Relaxed);
        }
        Ok(is_only_touched)
    }
}
