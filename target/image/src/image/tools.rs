//! Format-independent operations on open disks: merge, compact, compare, map and digest.
//!
//! They use only ordinary reads, writes and zeroing, so an interruption leaves the images consistent.

use std::io::{self, IoSlice};
use std::ops::{ControlFlow, Range};

use lunkeep_common::compare::{first_difference, is_zero};
use sha2::{Digest as _, Sha256};

use super::copy::CopyError;
use super::{BlockStatus, Disk, DiskError};

/// Bytes read at a time.
const STEP: u64 = 1 << 20;
/// Granularity of zero detection for digests and compaction.
const PIECE: usize = 4096;

/// A callback that receives the offset reached after each step, and may cancel the operation.
pub type Progress<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// A range with uniform allocation status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Start offset in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
    /// Whether the range is allocated.
    pub mapped: bool,
    /// Whether the range comes from this file rather than a parent.
    pub own: bool,
}

fn buffer() -> Vec<u8> {
    vec![0; usize::try_from(STEP).unwrap_or(0)]
}

fn part(buf: &mut [u8], len: u64) -> &mut [u8] {
    let len = usize::try_from(len).unwrap_or(usize::MAX).min(buf.len());
    buf.get_mut(..len).unwrap_or_default()
}

/// Calls `see` with each extent of `disk` in order. Adjacent extents with equal status are merged.
///
/// # Errors
/// Fails if the allocation status cannot be read.
pub fn map(disk: &dyn Disk, mut see: impl FnMut(Extent)) -> Result<(), DiskError> {
    let size = disk.geometry().size;
    let mut run: Option<Extent> = None;
    let mut at = 0;
    while at < size {
        let (status, len) = disk.block_status(at, size - at)?;
        let (mapped, end) = (status == BlockStatus::Mapped, at + len);
        while at < end {
            let (own, len) = disk.holds(at, end - at)?;
            match &mut run {
                Some(run) if run.mapped == mapped && run.own == own => run.length += len,
                _ => run
                    .replace(Extent { offset: at, length: len, mapped, own })
                    .into_iter()
                    .for_each(&mut see),
            }
            at += len;
        }
    }
    run.into_iter().for_each(see);
    Ok(())
}

/// Copies the ranges that `child` holds into `parent`, so that both have the same content. `child` must read
/// through this same `parent`. Inherited sectors are not touched, so the child's content never changes. Does
/// not flush.
///
/// # Errors
/// Fails if a read or write fails or `progress` cancels. It is safe to retry.
pub fn merge(child: &dyn Disk, parent: &dyn Disk, progress: Progress<'_>) -> Result<(), CopyError> {
    merge_range(child, parent, Part::Own, 0..child.geometry().size.min(parent.geometry().size), progress)
}

/// Like [`merge`], for a range within both disks.
#[doc(hidden)]
pub fn merge_range(
    child: &dyn Disk,
    parent: &dyn Disk,
    what: Part,
    Range { start: mut at, end: size }: Range<u64>,
    progress: Progress<'_>,
) -> Result<(), CopyError> {
    let mut buf = vec![0; usize::try_from(STEP.min(size.saturating_sub(at))).unwrap_or(0)];
    while at < size {
        let (own, len) = match what {
            Part::Own => child.holds(at, size - at).map_err(CopyError::Read)?,
            Part::All => (true, size - at),
        };
        let end = at + len;
        if !own {
            at = end;
        }
        while at < end {
            let (status, len) = child.block_status(at, end - at).map_err(CopyError::Read)?;
            let len = if status == BlockStatus::Deallocated { len } else { len.min(STEP - at % STEP) };
            let zero = status == BlockStatus::Deallocated || {
                let bytes = part(&mut buf, len);
                child.read_at(bytes, at).map_err(CopyError::Read)?;
                is_zero(bytes)
            };
            if zero {
                parent.write_zeroes(at, len, true).map_err(CopyError::Write)?;
            } else {
                let bytes = part(&mut buf, len);
                parent.write_at(&[IoSlice::new(bytes)], at).map_err(CopyError::Write)?;
            }
            at += len;
            if progress(at).is_break() {
                return Err(CopyError::Stopped);
            }
        }
    }
    Ok(())
}

/// Deallocates the zero-filled ranges of `disk`. Whole allocation units are freed in the image; smaller
/// ranges become holes in the host file. Does not flush.
///
/// # Errors
/// Fails if discarded blocks may not read as zero, a read or write fails, or `progress` cancels. It is safe
/// to retry.
pub fn compact(disk: &dyn Disk, progress: Progress<'_>) -> Result<(), CopyError> {
    if !disk.discard_zeroes() {
        let cause =
            "the device does not guarantee that discarded blocks read as zero, so no space can be reclaimed";
        return Err(CopyError::Write(DiskError::Write(io::Error::new(io::ErrorKind::Unsupported, cause))));
    }
    let geometry = disk.geometry();
    let (size, unit) = (geometry.size, u64::from(geometry.allocation_unit).max(PIECE as u64));
    let mut buf = buffer();
    // The zero runs since the last allocation unit boundary. They are coalesced, because the image frees an
    // allocation unit only if a single call zeroes all of it.
    let mut zero: Vec<(u64, u64)> = Vec::new();
    let mut at = 0;
    while at < size {
        let (status, len) = disk.block_status(at, size - at).map_err(CopyError::Read)?;
        let end = at + len;
        while at < end {
            if status == BlockStatus::Deallocated {
                // Also zero the ranges that are reported as deallocated. They may still occupy space, if the
                // host preallocated them or they lie in an allocated block with no sector in use.
                join(&mut zero, at, end - at);
                at = end;
            } else {
                let (own, len) = disk.holds(at, (end - at).min(STEP - at % STEP)).map_err(CopyError::Read)?;
                if own {
                    let bytes = part(&mut buf, len);
                    disk.read_at(bytes, at).map_err(CopyError::Read)?;
                    for (piece, at) in bytes.chunks(PIECE).zip((at..).step_by(PIECE)) {
                        if is_zero(piece) {
                            join(&mut zero, at, u64::try_from(piece.len()).unwrap_or(0));
                        }
                    }
                }
                at += len;
            }
            if at.is_multiple_of(unit) || at == size {
                for (at, len) in zero.drain(..) {
                    disk.write_zeroes(at, len, true).map_err(CopyError::Write)?;
                }
            }
            if progress(at).is_break() {
                return Err(CopyError::Stopped);
            }
        }
    }
    Ok(())
}

fn join(runs: &mut Vec<(u64, u64)>, at: u64, len: u64) {
    match runs.last_mut() {
        Some((start, so_far)) if *start + *so_far == at => *so_far += len,
        _ => runs.push((at, len)),
    }
}

/// Returns the first offset at which the disks differ. The shorter disk is treated as padded with zeros.
///
/// # Errors
/// [`CopyError::Read`] if a read fails, [`CopyError::Stopped`] if `progress` cancels.
pub fn compare(a: &dyn Disk, b: &dyn Disk, progress: Progress<'_>) -> Result<Option<u64>, CopyError> {
    let size = a.geometry().size.max(b.geometry().size);
    let (mut left, mut right) = (buffer(), buffer());
    let mut at = 0;
    while at < size {
        let status = |disk: &dyn Disk| match disk.geometry().size.checked_sub(at) {
            None | Some(0) => Ok((BlockStatus::Deallocated, size - at)),
            Some(there) => disk.block_status(at, there).map_err(CopyError::Read),
        };
        let ((one, one_len), (other, other_len)) = (status(a)?, status(b)?);
        let mut len = one_len.min(other_len);
        if (one, other) != (BlockStatus::Deallocated, BlockStatus::Deallocated) {
            len = len.min(STEP);
            let fill = |disk: &dyn Disk, status, bytes: &mut [u8]| match status {
                BlockStatus::Mapped => disk.read_at(bytes, at).map_err(CopyError::Read),
                BlockStatus::Deallocated => {
                    bytes.fill(0);
                    Ok(())
                }
            };
            let (left, right) = (part(&mut left, len), part(&mut right, len));
            fill(a, one, left)?;
            fill(b, other, right)?;
            if let Some(first) = first_difference(left, right) {
                return Ok(Some(at + u64::try_from(first).unwrap_or(0)));
            }
        }
        at += len;
        if progress(at).is_break() {
            return Err(CopyError::Stopped);
        }
    }
    Ok(None)
}

/// Computes a SHA-256 digest of the disk's content, skipping holes.
///
/// For each 4096-byte chunk that is not all zero, the input is its offset (64-bit little-endian) and its
/// bytes, with the last chunk padded with zeros. The disk's size follows, encoded like the offsets.
///
/// # Errors
/// [`CopyError::Read`] if a read fails, [`CopyError::Stopped`] if `progress` cancels.
pub fn digest(disk: &dyn Disk, progress: Progress<'_>) -> Result<[u8; 32], CopyError> {
    let size = disk.geometry().size;
    let mut hash = Sha256::new();
    let mut buf = buffer();
    let mut at = 0;
    while at < size {
        let (status, len) = disk.block_status(at, size - at).map_err(CopyError::Read)?;
        // Round the end of a hole down to a chunk boundary. The remaining partial chunk is read as data.
        let hole = (at + len) / PIECE as u64 * PIECE as u64;
        if status == BlockStatus::Deallocated && (at + len == size || hole > at) {
            at = if at + len == size { size } else { hole };
        } else {
            let step = STEP.min(size - at).min(len.next_multiple_of(PIECE as u64));
            let bytes = part(&mut buf, step);
            disk.read_at(bytes, at).map_err(CopyError::Read)?;
            for piece in bytes.chunks(PIECE) {
                if !is_zero(piece) {
                    hash.update(at.to_le_bytes());
                    hash.update(piece);
                    hash.update(vec![0; PIECE - piece.len()]);
                }
                at += u64::try_from(piece.len()).unwrap_or(0);
            }
        }
        if progress(at).is_break() {
            return Err(CopyError::Stopped);
        }
    }
    hash.update(size.to_le_bytes());
    Ok(hash.finalize().into())
}

/// Prepares the disk for shrinking by deallocating everything past `size`, and flushes. If that range holds
/// data, returns the offset of its first non-zero byte and changes nothing.
///
/// # Errors
/// Fails if a read, write or flush fails, or `progress` cancels.
pub fn shrinkable(disk: &dyn Disk, size: u64, progress: Progress<'_>) -> Result<Option<u64>, CopyError> {
    let end = disk.geometry().size;
    let mut buf = buffer();
    let mut at = size;
    while at < end {
        let (status, len) = disk.block_status(at, end - at).map_err(CopyError::Read)?;
        let len = if status == BlockStatus::Deallocated { len } else { len.min(STEP) };
        if status == BlockStatus::Mapped {
            let bytes = part(&mut buf, len);
            disk.read_at(bytes, at).map_err(CopyError::Read)?;
            if let Some(first) = bytes.iter().position(|byte| *byte != 0) {
                return Ok(Some(at + u64::try_from(first).unwrap_or(0)));
            }
        }
        at += len;
        if progress(at).is_break() {
            return Err(CopyError::Stopped);
        }
    }
    if size < end && disk.discard_zeroes() {
        disk.write_zeroes(size, end - size, true).map_err(CopyError::Write)?;
    }
    disk.flush().map_err(CopyError::Write)?;
    Ok(None)
}

/// Which data of a differencing disk a merge copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Part {
    /// Only the data in the disk's own file.
    Own,
    /// The data in the disk's own file and in all its parents.
    All,
}
