//! Detects that another process, such as `cp`, has overwritten an image that this process is writing.
//!
//! The modification time says nothing about such a file. Instead, one header sector is compared with what
//! this process last stored there: periodically, and before each write to it, which would hide the change.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::backend::buffer::Buffer;

type Sector = [u8; 512];

#[derive(Debug)]
pub(crate) struct HeaderGuard {
    /// A multiple of 4096, as O_DIRECT requires.
    offset: u64,
    /// Locked while the sector is read or written. `None` if its content is unknown after an error.
    expected: Mutex<Option<Sector>>,
    is_overwritten: AtomicBool,
    is_enabled: AtomicBool,
}

impl HeaderGuard {
    pub(super) fn new(file: &File, offset: u64) -> Self {
        Self {
            offset,
            expected: Mutex::new(read(file, offset)),
            is_overwritten: AtomicBool::new(false),
            is_enabled: AtomicBool::new(true),
        }
    }

    /// Fails if a comparison has ever found a change. Does not block.
    pub(crate) fn status(&self) -> io::Result<()> {
        match self.is_overwritten.load(Ordering::Relaxed) {
            true => Err(io::Error::other("the image was modified by another process")),
            false => Ok(()),
        }
    }

    /// Compares the sector, unless a write to it is doing so.
    pub(crate) fn check(&self, file: &File) -> io::Result<()> {
        match self.expected.try_lock() {
            Ok(mut expected) => self.compare(file, &mut expected),
            Err(_) => self.status(),
        }
    }

    fn compare(&self, file: &File, expected: &mut Option<Sector>) -> io::Result<()> {
        if self.is_enabled.load(Ordering::Relaxed)
            && read(file, self.offset).is_some_and(|found| *expected.get_or_insert(found) != found)
        {
            self.is_overwritten.store(true, Ordering::Relaxed);
        }
        self.status()
    }

    /// Calls `write`, which stores `bufs` at `offset`, unless the file is found to be overwritten.
    pub(super) fn write(
        &self,
        file: &File,
        bufs: &[IoSlice<'_>],
        offset: u64,
        write: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let end = || offset + bufs.iter().map(|buf| buf.len() as u64).sum::<u64>();
        if offset >= self.offset + size_of::<Sector>() as u64 || end() <= self.offset {
            return self.status().and_then(|()| write());
        }
        let mut expected = self.expected.lock().unwrap_or_else(PoisonError::into_inner);
        self.compare(file, &mut expected)?;
        let written = write();
        let is_known = written.is_ok() && offset == self.offset;
        *expected = bufs.first().and_then(|buf| buf.first_chunk().copied()).filter(|_| is_known);
        written
    }

    /// Ends the comparisons. After a failed writeback, the sector reverts when its page leaves the cache.
    pub(super) fn disable(&self) {
        self.is_enabled.store(false, Ordering::Relaxed);
    }
}

/// Returns `None` on an error or a short read, which other checks report.
fn read(file: &File, offset: u64) -> Option<Sector> {
    let mut block = Buffer::aligned(4096, 4096);
    let len = file.read_at(&mut block, offset).ok()?;
    block[..len].first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_write_neither_counts_as_an_overwrite_nor_hides_one() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(16384).unwrap();
        let guard = HeaderGuard::new(&file, 4096);
        let write = |bytes: &[u8], at| {
            guard.write(&file, &[IoSlice::new(bytes)], at, || file.write_all_at(bytes, at))
        };
        for (byte, len, at) in [(1, 8192, 0), (2, 10, 4100), (3, 10, 4096), (4, 4096, 4096)] {
            write(&vec![byte; len], at).and_then(|()| guard.check(&file)).unwrap();
        }
        file.write_all_at(&[5], 4200).unwrap();
        assert!(write(&[4; 512], 4096).is_err() && write(&[4], 0).is_err());
    }

    #[test]
    fn partial_or_lost_write_is_no_overwrite() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4096).unwrap();
        let guard = HeaderGuard::new(&file, 0);
        let torn = || file.write_all_at(&[1], 0).and(Err(io::ErrorKind::StorageFull.into()));
        assert!(guard.write(&file, &[IoSlice::new(&[1; 512])], 0, torn).is_err());
        assert!(guard.check(&file).is_ok());
        file.write_all_at(&[0], 0).unwrap();
        guard.disable();
        assert!(guard.check(&file).is_ok());
    }
}
