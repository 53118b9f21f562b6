//! Sector bits that recovery infers from the payload, so that a first write to a differencing disk needs no
//! write to the sidecar.
//!
//! A slot beyond the length at which the file was opened starts as zeros, so any other sector in it has been
//! written. For such sectors a bitmap page may *lag* in the sidecar until the next flush. After a kill,
//! recovery looks at the absent sectors of the pages that are marked so. Payload that is missing, as in an
//! earlier copy of the image, reads as zero and leaves the parent's data visible.
//!
//! Two kinds of sector would mislead recovery:
//!
//! | Sector | Remedy |
//! |---|---|
//! | Written, but zero | A write of zeros first completes its pages, and no page falls behind while it runs. |
//! | Not zero, but absent after a failed write | No page lags for the rest of the session. |

use std::io::{self, IoSlice};
use std::ops::Range;

use lunkeep_common::compare::is_zero;

use super::MIB;
use super::bat::{PAGE_LEN, Shape};
use super::bat_pages::{Recording, bytes_of, entries_of};
use super::bitmaps::{PAGE_SECTORS, bit_runs, fill};
use super::disk::Vhdx;
use crate::image::{BlockFile, DiskError};

impl Vhdx {
    /// Must precede a write, and the result must outlive it.
    pub(super) fn prepare_write(
        &self,
        bufs: &[IoSlice<'_>],
        offset: u64,
        len: u64,
    ) -> Result<Option<Recording<'_>>, DiskError> {
        if self.backing.is_some() && has_zero_sector(bufs, length(self.shape.sector_len())) {
            self.prepare_zeros(offset, len)
        } else {
            Ok(None)
        }
    }

    /// Must precede a change that may zero sectors in the range, and the result must outlive it.
    pub(super) fn prepare_zeros(&self, offset: u64, len: u64) -> Result<Option<Recording<'_>>, DiskError> {
        if self.backing.is_none() {
            return Ok(None);
        }
        let recording = self.bitmaps.record_changes(self.bitmap_pages(offset, len));
        self.flush_if_unprotected().map(|()| Some(recording))
    }
}

fn length(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

fn has_zero_sector(bufs: &[IoSlice<'_>], sector: usize) -> bool {
    let (mut left, mut is_empty) = (sector, true);
    for buf in bufs {
        let mut rest: &[u8] = buf;
        while !rest.is_empty() {
            let (part, later) = rest.split_at(left.min(rest.len()));
            (rest, left, is_empty) = (later, left - part.len(), is_empty && is_zero(part));
            if left == 0 {
                if is_empty {
                    return true;
                }
                (left, is_empty) = (sector, true);
            }
        }
    }
    false
}

/// Adds the missing bits to `recorded`, the lagging bitmap page `page`. `new_slot` returns the offset of a
/// block, if it is partially present in a slot that started as zeros.
pub(super) fn complete(
    file: &dyn BlockFile,
    shape: Shape,
    page: u64,
    recorded: &[u8; PAGE_LEN],
    new_slot: impl Fn(u64) -> io::Result<Option<u64>>,
) -> io::Result<Box<[u8; PAGE_LEN]>> {
    let (recorded, sector) = (entries_of(recorded), shape.sector_len());
    let mut words = recorded;
    // Both are powers of two, so a page covers whole blocks or a part of one.
    let count = shape.sectors().min(PAGE_SECTORS);
    for bit in (0..PAGE_SECTORS).step_by(length(count)) {
        let first = page * PAGE_SECTORS + bit;
        let block = first / shape.sectors();
        let Some(slot) = new_slot(block)? else { continue };
        let start = slot + first % shape.sectors() * sector;
        for (run, _) in bit_runs(&recorded, bit, &(0..count)).filter(|(_, present)| !present) {
            for_each_written(file, start + run.start * sector..start + run.end * sector, sector, |at| {
                let bit = bit + (at - start) / sector;
                fill(&mut words, &(bit..bit + 1), true);
            })?;
        }
    }
    Ok(bytes_of(&words))
}

/// Calls `found` with the offset of each sector in `range` that is not zero.
fn for_each_written(
    file: &dyn BlockFile,
    mut range: Range<u64>,
    sector: u64,
    mut found: impl FnMut(u64),
) -> io::Result<()> {
    while !range.is_empty()
        && let Some(data) = file.next_data(range.start)?.filter(|data| data.start < range.end)
    {
        let start = data.start / sector * sector;
        range.start = data.end.next_multiple_of(sector).min(range.end).min(start + MIB);
        let mut bytes = vec![0; length(range.start - start)];
        file.read_exact_at(&mut bytes, start)?;
        let sectors = bytes.chunks(length(sector)).zip((start..).step_by(length(sector)));
        sectors.filter(|(bytes, _)| !is_zero(bytes)).for_each(|(_, at)| found(at));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_sector_is_found_across_buffers() {
        for cut in 0..=12 {
            let has = |bytes: [u8; 12]| has_zero_sector(&[&bytes[..cut], &bytes[cut..]].map(IoSlice::new), 4);
            assert!(has([1, 1, 1, 1, 0, 0, 0, 0, 1, 1, 1, 1]) && has([1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0, 0]));
            assert!(!has([1, 0, 0, 0, 0, 0, 0, 1, 0, 1, 0, 0]));
        }
    }
}
