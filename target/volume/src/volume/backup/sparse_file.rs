//! A backup's file. No host will ever write to it, so it reserves no space and stores no zeros.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use lunkeep_common::compare::is_zero;

use crate::image::BlockFile;

const PAGE: usize = 4096;
/// A VHDX file begins with this many bytes of metadata, which are mostly zeros.
const METADATA_LEN: u64 = 4 << 20;

#[derive(Debug)]
pub(super) struct SparseFile(pub(super) Arc<dyn BlockFile>);

impl SparseFile {
    /// Frees the zeros among the metadata, which are most of an unchanged clone's file.
    pub(super) fn trim(&self) -> io::Result<()> {
        let mut start = vec![0; usize::try_from(self.len()?.min(METADATA_LEN)).unwrap_or_default()];
        self.read_exact_at(&mut start, 0)?;
        let pages: Vec<_> =
            (0..).step_by(PAGE).zip(start.as_chunks::<PAGE>().0.iter().map(|page| is_zero(page))).collect();
        for run in pages.chunk_by(|one, next| one.1 == next.1) {
            if let [(offset, true), ..] = *run {
                self.punch_hole(offset..offset + (run.len() * PAGE) as u64)?;
            }
        }
        Ok(())
    }
}

impl BlockFile for SparseFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.0.write_all_vectored_at(bufs, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        self.0.punch_hole(range)
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.0.punch_hole(range)
    }

    fn reserve(&self, _: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.0.next_data(offset)
    }
}
