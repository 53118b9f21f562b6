//! Changes the parent of a differencing disk while preserving its content.
//!
//! Data that differs in the new parent is first copied into the child, which then reads the same through
//! either parent. Only then is the parent locator changed, so an interruption never alters the content.

use std::io::IoSlice;
use std::ops::Range;

use super::copy::CopyError;
use super::tools::Progress;
use super::{BlockStatus, Disk, DiskError};

/// Bytes read at a time.
const STEP: u64 = 1 << 20;
/// Granularity at which data is compared and copied.
const PIECE: usize = 4096;

/// Copies into `child`, which is open with its old parent, all inherited data that differs in the new
/// `parent`. Returns the number of bytes copied. Does not flush.
///
/// # Errors
/// Fails if a read or write fails or `progress` cancels. The child's content is unchanged.
pub fn take_over(child: &dyn Disk, parent: &dyn Disk, progress: Progress<'_>) -> Result<u64, CopyError> {
    let size = child.geometry().size;
    let mut buffers = (buffer(), buffer());
    let (mut at, mut taken) = (0, 0);
    while at < size {
        let (own, len) = child.holds(at, size - at).map_err(CopyError::Read)?;
        let len = if own {
            len
        } else {
            let (here, len) = child.block_status(at, len).map_err(CopyError::Read)?;
            let (there, len) = status(parent, at, len).map_err(CopyError::Read)?;
            if (here, there) == (BlockStatus::Deallocated, BlockStatus::Deallocated) {
                len
            } else {
                let len = len.min(STEP - at % STEP);
                taken += copy_differences(child, parent, at..at + len, (&mut buffers.0, &mut buffers.1))?;
                len
            }
        };
        at += len;
        if progress(at).is_break() {
            return Err(CopyError::Stopped);
        }
    }
    Ok(taken)
}

fn buffer() -> Vec<u8> {
    vec![0; usize::try_from(STEP).unwrap_or(0)]
}

/// Like [`Disk::block_status`], but the range past the disk's end counts as deallocated.
fn status(disk: &dyn Disk, at: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
    match disk.geometry().size.checked_sub(at) {
        None | Some(0) => Ok((BlockStatus::Deallocated, len)),
        Some(there) => disk.block_status(at, there.min(len)),
    }
}

fn copy_differences(
    child: &dyn Disk,
    parent: &dyn Disk,
    range: Range<u64>,
    (ours, theirs): (&mut [u8], &mut [u8]),
) -> Result<u64, CopyError> {
    let len = usize::try_from(range.end - range.start).unwrap_or(0);
    let ours = ours.get_mut(..len).unwrap_or_default();
    let theirs = theirs.get_mut(..len).unwrap_or_default();
    child.read_at(ours, range.start).map_err(CopyError::Read)?;
    let there = parent.geometry().size.clamp(range.start, range.end) - range.start;
    let (known, past) = theirs.split_at_mut(usize::try_from(there).unwrap_or(len));
    if !known.is_empty() {
        parent.read_at(known, range.start).map_err(CopyError::Read)?;
    }
    past.fill(0);
    let (mut at, mut taken) = (range.start, 0);
    for (ours, theirs) in ours.chunks(PIECE).zip(theirs.chunks(PIECE)) {
        let len = u64::try_from(ours.len()).unwrap_or(0);
        if ours != theirs {
            // Use `write_at` even for zeros: `write_zeroes` may do nothing where the old parent reads as
            // zero.
            child.write_at(&[IoSlice::new(ours)], at).map_err(CopyError::Write)?;
            taken += len;
        }
        at += len;
    }
    Ok(taken)
}
