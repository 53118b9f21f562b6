//! Reads and writes payload, block by block.

use std::io::{self, IoSlice};
use std::sync::atomic::Ordering;

use super::bat::Entry;
use super::disk::{Mapping, Vhdx};
use crate::image::{Access, Disk, DiskError, Extent};

/// The part of a range that falls into one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    /// Block number.
    pub(super) block: u64,
    /// Byte offset within the block.
    pub(super) within: u64,
    /// Length in bytes.
    pub(super) len: u64,
}

impl Vhdx {
    /// Splits a range of the disk at block boundaries.
    pub(super) fn pieces(&self, offset: u64, len: u64) -> impl Iterator<Item = Piece> + use<> {
        let size = self.shape.block_size();
        let end = offset.saturating_add(len);
        let mut at = offset;
        std::iter::from_fn(move || {
            let (block, within) = (at / size, at % size);
            let len = (size - within).min(end.checked_sub(at)?);
            at += len;
            (len > 0).then_some(Piece { block, within, len })
        })
    }

    /// Whether a range lies within the disk. Without this check, an out-of-range request could access another
    /// block's data.
    pub(super) fn in_range(&self, offset: u64, len: u64) -> bool {
        offset.checked_add(len).is_some_and(|end| end <= self.geometry().size)
    }
}

fn outside() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "the range ends past the disk")
}

fn bytes_of(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

/// Fills `buf` from `offset`.
pub(super) fn read(disk: &Vhdx, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
    disk.health.readable()?;
    if !disk.in_range(offset, bytes_of(buf.len())) {
        return Err(DiskError::Read(outside()));
    }
    let mut rest = buf;
    for piece in disk.pieces(offset, bytes_of(rest.len())) {
        let (now, later) = rest.split_at_mut(usize::try_from(piece.len).unwrap_or(rest.len()));
        rest = later;
        let _held = disk.lock_shared(piece.block);
        disk.health.readable()?;
        match disk.mapping(piece.block)? {
            Mapping::Zero => now.fill(0),
            Mapping::At(place) => read_payload(disk, now, place + piece.within)?,
            Mapping::Parent => disk.read_parent(now, piece.block, piece.within)?,
            Mapping::Partial(place) => read_partial(disk, now, piece, place)?,
        }
    }
    Ok(())
}

fn read_payload(disk: &Vhdx, buf: &mut [u8], at: u64) -> Result<(), DiskError> {
    let there = disk.space.len().saturating_sub(at);
    let (there, past) = buf.split_at_mut(usize::try_from(there).map_or(buf.len(), |n| n.min(buf.len())));
    if !there.is_empty() {
        disk.file.read_exact_at(there, at).map_err(DiskError::Read)?;
    }
    // Zero-fill the part past the end of the file. This hides no data loss, since opening the image checks
    // for truncation.
    past.fill(0);
    Ok(())
}

fn read_partial(disk: &Vhdx, buf: &mut [u8], piece: Piece, place: u64) -> Result<(), DiskError> {
    let sector = disk.shape.sector_len();
    let mut rest = buf;
    for (run, present) in disk.runs(piece.block, disk.sectors_of(piece))? {
        let len = usize::try_from((run.end - run.start) * sector).unwrap_or(usize::MAX).min(rest.len());
        let (now, later) = rest.split_at_mut(len);
        rest = later;
        if present {
            read_payload(disk, now, place + run.start * sector)?;
        } else {
            disk.read_parent(now, piece.block, run.start * sector)?;
        }
    }
    Ok(())
}

/// Like [`read`], but returns `Ok(false)` if the read would block.
pub(super) fn read_cached(disk: &Vhdx, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
    disk.health.readable()?;
    if !disk.in_range(offset, bytes_of(buf.len())) {
        return Err(DiskError::Read(outside()));
    }
    let mut rest = buf;
    for piece in disk.pieces(offset, bytes_of(rest.len())) {
        let (now, later) = rest.split_at_mut(usize::try_from(piece.len).unwrap_or(rest.len()));
        rest = later;
        let Some(_held) = disk.try_lock_shared(piece.block) else { return Ok(false) };
        disk.health.readable()?;
        let Some(mapping) = disk.cached_mapping(piece.block) else { return Ok(false) };
        let is_read = match mapping? {
            Mapping::Zero => {
                now.fill(0);
                true
            }
            Mapping::Parent => read_cached_parent(disk, now, piece.block, piece.within)?,
            Mapping::Partial(place) => read_cached_partial(disk, now, piece, place)?,
            Mapping::At(place) => read_cached_payload(disk, now, place + piece.within)?,
        };
        if !is_read {
            return Ok(false);
        }
    }
    Ok(true)
}

fn read_cached_payload(disk: &Vhdx, buf: &mut [u8], at: u64) -> Result<bool, DiskError> {
    let whole = at.saturating_add(bytes_of(buf.len())) <= disk.space.len();
    Ok(whole && disk.file.read_cached_at(buf, at).map_err(DiskError::Read)?)
}

fn read_cached_parent(disk: &Vhdx, buf: &mut [u8], block: u64, within: u64) -> Result<bool, DiskError> {
    let offset = block * disk.shape.block_size() + within;
    disk.backing.as_ref().map_or(Ok(false), |backing| backing.read_cached(buf, offset))
}

fn read_cached_partial(disk: &Vhdx, buf: &mut [u8], piece: Piece, place: u64) -> Result<bool, DiskError> {
    let Some(runs) = disk.cached_runs(piece.block, disk.sectors_of(piece), Access::ReadOnly) else {
        return Ok(false);
    };
    let sector = disk.shape.sector_len();
    let mut rest = buf;
    for (run, present) in runs {
        let len = usize::try_from((run.end - run.start) * sector).unwrap_or(usize::MAX).min(rest.len());
        let (now, later) = rest.split_at_mut(len);
        rest = later;
        let is_read = if present {
            read_cached_payload(disk, now, place + run.start * sector)?
        } else {
            read_cached_parent(disk, now, piece.block, run.start * sector)?
        };
        if !is_read {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Maps a disk range to a host file range. The range must lie within one block, and be stored entirely in
/// this file or, for a read, entirely in the parent.
pub(super) fn map(disk: &Vhdx, offset: u64, len: u64, access: Access) -> Option<Extent> {
    let piece =
        disk.pieces(offset, len).next().filter(|piece| piece.len == len && disk.in_range(offset, len))?;
    let _held = disk.try_lock_shared(piece.block)?;
    // Refuse writable mappings until `disk.started` is set, because the first write must update the VHDX
    // headers.
    let writes = access == Access::ReadWrite;
    if !disk.health.allows(access) || writes && !disk.started.load(Ordering::Acquire) {
        return None;
    }
    let mapping = match disk.cached_mapping(piece.block)?.ok()? {
        // Sectors that the bitmap marks as present are safe to map. Their bits are cleared only when the
        // block gets a new slot in the file, which cannot happen while the `Extent` pins the block.
        Mapping::Partial(place) => match disk.cached_runs(piece.block, disk.sectors_of(piece), access)?[..] {
            [(_, true)] => Mapping::At(place),
            [(_, false)] => Mapping::Parent,
            _ => return None,
        },
        whole => whole,
    };
    match mapping {
        // The metadata sidecar file has failed, so writes must go through `write_at`, which flushes.
        Mapping::At(_) if writes && disk.is_unprotected() => None,
        Mapping::At(place) if (place + piece.within).saturating_add(len) <= disk.space.len() => {
            let extent = disk.pin(piece.block, disk.file.extent(place + piece.within, len)?)?;
            Some(if writes { extent.marking(&disk.unsynced) } else { extent })
        }
        Mapping::Parent if !writes => disk.backing.as_ref()?.map(offset, len),
        _ => None,
    }
}

/// Writes `bufs` at `offset`.
pub(super) fn write(disk: &Vhdx, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
    let len = bufs.iter().fold(0_u64, |sum, buf| sum.saturating_add(bytes_of(buf.len())));
    disk.health.writable()?;
    if !disk.in_range(offset, len) {
        return Err(DiskError::Write(outside()));
    }
    if len == 0 {
        return Ok(());
    }
    disk.start_session()?;
    let _recording = disk.prepare_write(bufs, offset, len)?;
    let mut cursor = Cursor { bufs, skip: 0 };
    for piece in disk.pieces(offset, len) {
        disk.flush_if_backlogged()?;
        if piece.len == len {
            write_piece(disk, piece, bufs)?;
        } else {
            write_piece(disk, piece, &cursor.take(piece.len))?;
        }
    }
    Ok(())
}

fn write_piece(disk: &Vhdx, piece: Piece, bufs: &[IoSlice<'_>]) -> Result<(), DiskError> {
    {
        let _held = disk.lock_shared(piece.block);
        disk.health.writable()?;
        if write_allocated(disk, piece, bufs)? {
            return Ok(());
        }
    }
    let _owned = disk.lock_exclusive(piece.block);
    disk.health.writable()?;
    // Check again, because another writer may have allocated the block while it was unlocked.
    if write_allocated(disk, piece, bufs)? {
        return Ok(());
    }
    disk.allocate_block(piece, |place| write_payload(disk, place + piece.within, piece.len, bufs))
}

/// Writes to the block if it is allocated, and returns whether it is.
fn write_allocated(disk: &Vhdx, piece: Piece, bufs: &[IoSlice<'_>]) -> Result<bool, DiskError> {
    match disk.mapping(piece.block)? {
        Mapping::Zero | Mapping::Parent => return Ok(false),
        Mapping::At(place) => write_payload(disk, place + piece.within, piece.len, bufs)?,
        Mapping::Partial(place) => {
            write_payload(disk, place + piece.within, piece.len, bufs)
                .and_then(|()| disk.set_written_bits(piece, place))
                .inspect_err(|_| disk.bitmaps.forbid_lag())?;
        }
    }
    Ok(true)
}

impl Vhdx {
    /// Allocates a slot for an unallocated block, and calls `fill` with its offset to write `piece`. The rest
    /// of the block stays zero, or comes from the parent. The caller holds the block's lock exclusively.
    pub(super) fn allocate_block(
        &self,
        piece: Piece,
        fill: impl FnOnce(u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let partial = self.mapping(piece.block)? == Mapping::Parent && !self.is_whole(piece);
        if partial {
            self.ensure_bitmap(piece.block)?;
        }
        let place = self.allocate()?;
        let mut given = fill(place);
        if partial {
            given = given.and_then(|()| self.reset_bits(piece.block, self.sectors_of(piece)));
        }
        let entry = if partial { Entry::partial(place) } else { Entry::present(place) };
        let given = given.and_then(|()| self.set_entry(piece.block, entry, None));
        if given.is_err() {
            // Return the slot to the allocator, which hole-punches it before reuse, since `fill` may have
            // written data to it.
            self.space.release([place]);
        }
        given
    }
}

fn write_payload(disk: &Vhdx, at: u64, len: u64, bufs: &[IoSlice<'_>]) -> Result<(), DiskError> {
    let file = disk.file.as_ref();
    disk.space.ensure_len(file, at.saturating_add(len)).map_err(DiskError::of_write)?;
    let written = file.write_all_vectored_at(bufs, at).map_err(DiskError::of_write);
    disk.unsynced.store(true, Ordering::Release);
    written
}

/// A cursor over a list of buffers.
struct Cursor<'a, 'b> {
    bufs: &'a [IoSlice<'b>],
    /// Bytes already consumed from the first buffer.
    skip: usize,
}

impl<'a> Cursor<'a, '_> {
    fn take(&mut self, len: u64) -> Vec<IoSlice<'a>> {
        let mut wanted = usize::try_from(len).unwrap_or(usize::MAX);
        let mut taken = Vec::new();
        while wanted > 0 {
            let bufs = self.bufs;
            let Some((first, later)) = bufs.split_first() else { break };
            let rest: &'a [u8] = first.get(self.skip..).unwrap_or_default();
            let (now, left) = rest.split_at(wanted.min(rest.len()));
            if !now.is_empty() {
                taken.push(IoSlice::new(now));
            }
            wanted -= now.len();
            if left.is_empty() {
                (self.bufs, self.skip) = (later, 0);
            } else {
                self.skip += now.len();
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_splits_io_slices_at_any_offset() {
        let bytes: Vec<u8> = (0..=99).collect();
        let bufs = [&bytes[..10], &bytes[10..10], &bytes[10..55], &bytes[55..]].map(IoSlice::new);
        let mut cursor = Cursor { bufs: &bufs, skip: 0 };
        let mut seen = Vec::new();
        for len in [3, 7, 1, 40, 30, 19] {
            let taken = cursor.take(len);
            assert_eq!(taken.iter().map(|t| bytes_of(t.len())).sum::<u64>(), len);
            seen.extend(taken.iter().flat_map(|t| t.iter().copied()));
        }
        assert_eq!(seen, bytes);
        assert!(cursor.take(5).is_empty());
    }
}
