//! A raw file that ends within a sector, padded with zeros as in QEMU, so that the image commands and a
//! CD-ROM drive see its last bytes.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use super::{BlockFile, Deallocation, Storage};

const SECTOR: u64 = 512;

/// Pads `file` to whole sectors if necessary. A block device never needs it.
pub fn pad(file: Arc<dyn BlockFile>) -> Arc<dyn BlockFile> {
    pad_to(file, SECTOR)
}

/// As [`pad`], for sectors of `sector` bytes.
pub fn pad_to(file: Arc<dyn BlockFile>, sector: u64) -> Arc<dyn BlockFile> {
    if file.len().is_ok_and(|len| !len.is_multiple_of(sector)) {
        Arc::new(PaddedFile(file, sector))
    } else {
        file
    }
}

/// The file, and the length of a sector.
#[derive(Debug)]
struct PaddedFile(Arc<dyn BlockFile>, u64);

impl PaddedFile {
    /// The part of `range` that is not padding.
    fn stored(&self, range: Range<u64>) -> io::Result<Range<u64>> {
        let len = self.0.len()?;
        Ok(range.start.min(len)..range.end.min(len))
    }
}

impl BlockFile for PaddedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.len()?.next_multiple_of(self.1))
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset.saturating_add(buf.len() as u64);
        if end > self.len()? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let range = self.stored(offset..end)?;
        let (stored, padding) = buf.split_at_mut(usize::try_from(range.end - range.start).unwrap_or(0));
        padding.fill(0);
        self.0.read_exact_at(stored, range.start)
    }

    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.0.write_all_vectored_at(bufs, offset)
    }

    fn storage(&self) -> Storage {
        self.0.storage()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        self.0.zero_range(self.stored(range)?)
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.0.punch_hole(self.stored(range)?)
    }

    fn deallocation(&self) -> Deallocation {
        self.0.deallocation()
    }

    fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        self.0.reserve(self.stored(range)?)
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.0.next_data(offset)
    }
}
