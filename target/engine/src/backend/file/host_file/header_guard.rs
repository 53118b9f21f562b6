//! Detects that another process, such as `cp`, has overwritten an image that this process is writing.
//!
//! The modification time says nothing about such a file. Instead, one header sector is compared with what
//! this process last stored there: periodically, and before each write to it or resize, which would hide the
//! change. A file that is too short then, or for any read, also counts, since the copy may have the same header.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::{SeekFrom, seek};

use crate::backend::buffer::Buffer;

type Sector = [u8; 512];

/// The size and alignment of reads, as O_DIRECT requires.
const BLOCK: usize = 4096;

#[derive(Debug)]
pub struct HeaderGuard {
    /// A multiple of [`BLOCK`].
    offset: u64,
    /// Locked while the sector is read or written. `None` if its content is unknown after an error.
    expected: Mutex<Option<Sector>>,
    /// The length that the file has at least, unless another process has truncated it.
    min_len: AtomicU64,
    /// Counts this process's truncations, each before it happens.
    truncations: AtomicU64,
    is_overwritten: AtomicBool,
    is_enabled: AtomicBool,
}

impl HeaderGuard {
    pub(super) fn new(file: &File, len: u64, offset: u64) -> Self {
        Self {
            offset,
            expected: Mutex::new(read_sector(file, offset).ok()),
            min_len: AtomicU64::new(len),
            truncations: AtomicU64::new(0),
            is_overwritten: AtomicBool::new(false),
            is_enabled: AtomicBool::new(true),
        }
    }

    /// Fails if an overwrite has been detected. Does not block.
    pub fn status(&self) -> io::Result<()> {
        match self.is_overwritten.load(Ordering::Relaxed) {
            true => Err(io::Error::other("the image was modified by another process")),
            false => Ok(()),
        }
    }

    /// Compares the sector.
    pub(super) fn check(&self, file: &File) -> io::Result<()> {
        self.compare(file, &mut self.expected.lock())
    }

    /// Compares the sector, unless another thread is doing so. Does not wait for a write that hangs.
    pub fn try_check(&self, file: &File) -> io::Result<()> {
        match self.expected.try_lock() {
            Some(mut expected) => self.compare(file, &mut expected),
            None => self.status(),
        }
    }

    const fn sector_end(&self) -> u64 {
        self.offset + size_of::<Sector>() as u64
    }

    fn compare(&self, file: &File, expected: &mut Option<Sector>) -> io::Result<()> {
        // Other checks report I/O errors.
        let found = self.read(self.sector_end(), || read_sector(file, self.offset));
        if self.is_enabled.load(Ordering::Relaxed)
            && found.is_ok_and(|found| *expected.get_or_insert(found) != found)
        {
            self.is_overwritten.store(true, Ordering::Relaxed);
        }
        self.check_len(file);
        self.status()
    }

    /// Notes if the file is truncated. A read confirms that, since a network file system may cache the length.
    fn check_len(&self, file: &File) {
        let end = self.min_len.load(Ordering::SeqCst);
        // All I/O is positional, so the file offset is free to use.
        if seek(file, SeekFrom::End(0)).is_ok_and(|len| len < end) {
            drop(self.read(end, || read_block(file, (end - 1) & !(BLOCK as u64 - 1), end)));
        }
    }

    /// Calls `read`, which reads up to the offset `end`, and notes if it finds the file truncated.
    pub(super) fn read<T>(&self, end: u64, read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        // This process may shorten the file during the read, and even extend it again.
        let truncations = self.truncations.load(Ordering::SeqCst);
        let (existed, result) = (end <= self.min_len.load(Ordering::SeqCst), read());
        let must_exist = existed && self.truncations.load(Ordering::SeqCst) == truncations;
        let is_short = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof);
        if is_short && must_exist && self.is_enabled.load(Ordering::Relaxed) {
            self.is_overwritten.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Resizes the file, unless it is found to be overwritten: the old image's length could cut off the new
    /// image.
    pub(super) fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        self.check(file)?;
        if self.min_len.fetch_min(len, Ordering::SeqCst) > len {
            self.truncations.fetch_add(1, Ordering::SeqCst);
        }
        file.set_len(len).map(|()| self.min_len.store(len, Ordering::SeqCst))
    }

    /// Calls `write`, which stores `bufs` at `offset`, unless the file is found to be overwritten.
    pub(super) fn write(
        &self,
        file: &File,
        bufs: &[IoSlice<'_>],
        offset: u64,
        write: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let end = offset + bufs.iter().map(|buf| buf.len() as u64).sum::<u64>();
        let extends = end > self.min_len.load(Ordering::SeqCst);
        if extends {
            // The write would fill the place of truncated data with zeros.
            self.check_len(file);
        }
        let write = || {
            write()?;
            if extends {
                self.min_len.fetch_max(end, Ordering::SeqCst);
            }
            Ok(())
        };
        if offset >= self.sector_end() || end <= self.offset {
            return self.status().and_then(|()| write());
        }
        let mut expected = self.expected.lock();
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

fn read_sector(file: &File, offset: u64) -> io::Result<Sector> {
    let block = read_block(file, offset, offset + size_of::<Sector>() as u64)?;
    block.first_chunk().copied().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Reads the block at the aligned `offset`. Fails if the file ends before `end`.
fn read_block(file: &File, offset: u64, end: u64) -> io::Result<Buffer> {
    let mut block = Buffer::aligned(BLOCK, BLOCK);
    let len = file.read_at(&mut block, offset)?;
    if offset + (len as u64) < end { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(block) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_write_neither_counts_as_an_overwrite_nor_hides_one() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(16384).unwrap();
        let guard = HeaderGuard::new(&file, 16384, 4096);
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
    fn own_growth_does_not_hide_a_truncation() {
        for by_write in [false, true] {
            let file = tempfile::tempfile().unwrap();
            file.set_len(4096).unwrap();
            let guard = HeaderGuard::new(&file, 4096, 0);
            let grow = |len| match by_write {
                true => {
                    guard.write(&file, &[IoSlice::new(&[1])], len - 1, || file.write_all_at(&[1], len - 1))
                }
                false => guard.set_len(&file, len),
            };
            grow(9000).and_then(|()| guard.check(&file)).unwrap();
            file.set_len(8999).unwrap();
            assert!(grow(16384).is_err());
            assert_eq!(file.metadata().unwrap().len(), 8999);
        }
    }

    #[test]
    fn own_truncation_during_a_read_is_no_overwrite() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(8192).unwrap();
        let guard = HeaderGuard::new(&file, 8192, 0);
        let short = guard.read(8192, || {
            guard.set_len(&file, 4096).unwrap();
            let short = file.read_exact_at(&mut [0], 8191);
            guard.set_len(&file, 8192).unwrap();
            short
        });
        assert!(short.is_err() && guard.status().is_ok());
    }

    #[test]
    fn resize_waits_for_a_running_comparison() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(8192).unwrap();
        let guard = HeaderGuard::new(&file, 8192, 0);
        file.write_all_at(&[1], 0).unwrap();
        std::thread::scope(|scope| {
            let comparing = guard.expected.lock();
            let resize = scope.spawn(|| guard.set_len(&file, 4096));
            std::thread::sleep(std::time::Duration::from_millis(100));
            drop(comparing);
            assert!(resize.join().unwrap().is_err());
        });
        assert_eq!(file.metadata().unwrap().len(), 8192);
    }

    #[test]
    fn partial_or_lost_write_is_no_overwrite() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4096).unwrap();
        let guard = HeaderGuard::new(&file, 4096, 0);
        let torn = || file.write_all_at(&[1], 0).and(Err(io::ErrorKind::StorageFull.into()));
        assert!(guard.write(&file, &[IoSlice::new(&[1; 512])], 0, torn).is_err());
        assert!(guard.check(&file).is_ok());
        file.write_all_at(&[0], 0).unwrap();
        guard.disable();
        assert!(guard.check(&file).is_ok());
    }
}
