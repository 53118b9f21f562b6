//! A read-only [`Disk`] over an image that imago has opened, with an optional backing file.
//!
//! If the library panics, that becomes an error and every later request fails.

use std::fmt;
use std::io::{self, IoSlice};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use imago::{FormatAccess, Mapping};

use super::chain::Backing;
use super::imago_file::ImagoFile;
use super::{BlockStatus, Disk, DiskError, Geometry, Storage};

/// Largest supported disk, the same as for the writable formats.
pub(super) const SIZE_MAX: u64 = 64 << 40;

const SECTOR: u64 = 512;

/// Runs a call into imago. A panic is caught and returned as the outer `Err`.
pub(super) fn guarded<T>(work: impl FnOnce() -> io::Result<T>) -> Result<io::Result<T>, &'static str> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|_| "the image reader failed; the image is probably damaged")
}

/// Where the content of a range comes from.
enum Source<'a> {
    Data,
    Zero,
    Backing(&'a Backing),
}

pub(super) struct ImagoDisk {
    inner: FormatAccess<ImagoFile>,
    /// The recorded size in bytes. A partial last sector is padded with zeros.
    size: u64,
    allocation_unit: u32,
    backing: Option<Backing>,
    storage: Storage,
    /// Whether holes in the host files count as unallocated, for a format without allocation tables.
    uses_holes: bool,
    panicked: AtomicBool,
}

impl fmt::Debug for ImagoDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ImagoDisk").field("size", &self.size).finish_non_exhaustive()
    }
}

impl ImagoDisk {
    /// An image with clusters, whose unallocated clusters are read from `backing`.
    pub(super) fn clustered(
        inner: FormatAccess<ImagoFile>,
        storage: Storage,
        cluster: u32,
        backing: Option<Backing>,
    ) -> Self {
        let (size, panicked) = (inner.size(), AtomicBool::new(false));
        Self { inner, size, allocation_unit: cluster, backing, storage, uses_holes: false, panicked }
    }

    /// An image that consists of raw files.
    pub(super) fn flat(inner: FormatAccess<ImagoFile>, storage: Storage) -> Self {
        Self { uses_holes: true, ..Self::clustered(inner, storage, 4096, None) }
    }

    fn call<T>(&self, work: impl FnOnce() -> io::Result<T>) -> Result<T, DiskError> {
        if self.panicked.load(Ordering::Acquire) {
            return Err(DiskError::Corrupt("the image reader failed on this image earlier".to_owned()));
        }
        guarded(work)
            .map_err(|why| {
                self.panicked.store(true, Ordering::Release);
                DiskError::Corrupt(why.to_owned())
            })?
            .map_err(DiskError::Read)
    }

    /// Returns where the content at `offset` comes from, and the length of that run: a non-zero number of
    /// whole sectors, at most `len` bytes.
    fn source(&self, offset: u64, len: u64) -> Result<(Source<'_>, u64), DiskError> {
        if offset >= self.size {
            return Ok((Source::Zero, len));
        }
        let (source, length) = self.call(|| {
            let (mapping, length) = self.inner.get_mapping(offset, len)?;
            Ok(match (mapping, &self.backing) {
                (Mapping::Zero { explicit: false, .. }, Some(backing)) => (Source::Backing(backing), length),
                (Mapping::Zero { .. } | Mapping::Eof { .. }, _) => (Source::Zero, length),
                (Mapping::Raw { storage, offset, .. }, _) if self.uses_holes => {
                    match storage.file.next_data(offset)? {
                        None => (Source::Zero, length),
                        Some(data) if data.start > offset => (Source::Zero, length.min(data.start - offset)),
                        Some(data) => (Source::Data, length.min(data.end.saturating_sub(offset))),
                    }
                }
                _ => (Source::Data, length),
            })
        })?;
        let length = if offset + length >= self.size { len } else { length / SECTOR * SECTOR };
        Ok(match length.min(len) {
            0 => (Source::Data, len.min(SECTOR)),
            length => (source, length),
        })
    }

    /// Reads from the image's own files.
    fn read_own(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        let (stored, _) = self.split(buf, offset);
        if stored.is_empty() { Ok(()) } else { self.call(|| self.inner.read(stored, offset)) }
    }

    /// Splits `buf` into the part within the image's recorded size and the padding beyond it.
    fn split<'a>(&self, buf: &'a mut [u8], offset: u64) -> (&'a mut [u8], &'a mut [u8]) {
        let stored = usize::try_from(self.size.saturating_sub(offset)).unwrap_or(usize::MAX).min(buf.len());
        buf.split_at_mut(stored)
    }
}

impl Disk for ImagoDisk {
    fn geometry(&self) -> Geometry {
        Geometry {
            size: self.size.next_multiple_of(SECTOR),
            logical_block: 512,
            physical_block: 4096,
            allocation_unit: self.allocation_unit,
            thin: true,
            read_only: true,
        }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        let (mut rest, mut at) = (&mut *buf, offset);
        while !rest.is_empty() {
            let left = rest.len() as u64;
            let (source, len) =
                if self.backing.is_some() { self.source(at, left)? } else { (Source::Data, left) };
            let (part, after) = rest.split_at_mut(usize::try_from(len).unwrap_or(rest.len()));
            match source {
                Source::Data => self.read_own(part, at)?,
                Source::Zero => part.fill(0),
                Source::Backing(backing) => backing.read(part, at)?,
            }
            (rest, at) = (after, at + len);
        }
        self.split(buf, offset).1.fill(0);
        Ok(())
    }

    fn write_at(&self, _bufs: &[IoSlice<'_>], _offset: u64) -> Result<(), DiskError> {
        Err(DiskError::ReadOnly)
    }

    fn write_zeroes(&self, _offset: u64, _len: u64, _may_deallocate: bool) -> Result<(), DiskError> {
        Err(DiskError::ReadOnly)
    }

    fn flush(&self) -> Result<(), DiskError> {
        Ok(())
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        match self.source(offset, len)? {
            (Source::Data, len) => Ok((BlockStatus::Mapped, len)),
            (Source::Zero, len) => Ok((BlockStatus::Deallocated, len)),
            (Source::Backing(backing), len) => backing.status(offset, len),
        }
    }

    fn holds(&self, offset: u64, len: u64) -> Result<(bool, u64), DiskError> {
        if self.backing.is_none() {
            return Ok((true, len));
        }
        let (source, len) = self.source(offset, len)?;
        Ok((!matches!(source, Source::Backing(_)), len))
    }

    fn storage(&self) -> Storage {
        self.storage.above(self.backing.as_ref())
    }

    fn chain_depth(&self) -> usize {
        1 + self.backing.as_ref().map_or(0, |backing| backing.disk().chain_depth())
    }

    fn close(&self) -> Result<(), DiskError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_panic_becomes_error() {
        let panics = || -> io::Result<()> { panic!("as the library might") };
        assert!(guarded(panics).unwrap_err().contains("reader failed"));
        assert!(guarded(|| Ok(())).unwrap().is_ok());
    }
}
