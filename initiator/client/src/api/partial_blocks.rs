//! Requests at any offset and of any length, on a device that takes only whole blocks, and not too many.
//!
//! A write of part of a block reads the block, changes it and writes it back. That would undo another write to
//! the block in between, so every write of a disk's handles first takes [`WriteLocks`].

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::try_join;
use smallvec::SmallVec;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::block::{BlockDevice, Cause, Io, IoError, Outcome};
use crate::limits::NBD_TRANSFER_LEN_MAX;

/// The longest request that every kind of device takes.
const PIECE_LEN_MAX: u64 = NBD_TRANSFER_LEN_MAX as u64;

/// The disk is divided into regions of this length, which take turns at [`LOCK_COUNT`] locks.
const REGION_LEN: u64 = 256 << 10;
const LOCK_COUNT: usize = 64;

/// Writes of whole blocks share a lock, and a write of part of a block has it alone.
pub(super) struct WriteLocks([RwLock<()>; LOCK_COUNT]);

impl Default for WriteLocks {
    fn default() -> Self {
        Self([const { RwLock::const_new(()) }; LOCK_COUNT])
    }
}

impl WriteLocks {
    async fn share(&self, range: Range<u64>) -> SmallVec<RwLockReadGuard<'_, ()>, 2> {
        let mut guards = SmallVec::new();
        for index in lock_indexes(range) {
            guards.push(self.0[index].read().await);
        }
        guards
    }

    async fn exclude(&self, range: Range<u64>) -> SmallVec<RwLockWriteGuard<'_, ()>, 2> {
        let mut guards = SmallVec::new();
        for index in lock_indexes(range) {
            guards.push(self.0[index].write().await);
        }
        guards
    }
}

/// The locks that cover `range`. They are in ascending order, so that writes cannot deadlock.
fn lock_indexes(range: Range<u64>) -> SmallVec<usize, 2> {
    let regions = range.start / REGION_LEN..range.end.div_ceil(REGION_LEN);
    let mut indexes = SmallVec::new();
    for region in regions.take(LOCK_COUNT) {
        indexes.push(length(region % LOCK_COUNT as u64));
    }
    indexes.sort_unstable();
    indexes
}

/// A device, addressed in bytes.
pub(super) struct ByteAccess<'a, D> {
    pub(super) device: &'a D,
    pub(super) block_len: u64,
    pub(super) locks: &'a WriteLocks,
}

impl<D: BlockDevice> ByteAccess<'_, D> {
    pub(super) async fn read(&self, offset: u64, len: u64) -> Result<Bytes, IoError> {
        if self.is_one_request(offset, len) {
            return self.device.submit(Io::Read { offset, len }).await;
        }
        // Boxed, so that the future of an ordinary request stays small.
        Box::pin(self.read_pieces(offset, len)).await
    }

    pub(super) async fn write(&self, offset: u64, data: Bytes, is_durable: bool) -> Result<(), IoError> {
        let len = data.len() as u64;
        if self.is_one_request(offset, len) {
            let io = Io::Write { offset, data, force_unit_access: is_durable };
            return self.change_blocks(offset, len, io).await;
        }
        Box::pin(self.write_pieces(offset, data, is_durable)).await
    }

    pub(super) async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), IoError> {
        let range = self.checked_range("write zeroes", offset, len)?;
        let blocks_start = range.start.next_multiple_of(self.block_len).min(range.end);
        let blocks_end = self.block_start(range.end).max(blocks_start);
        let mut has_changed = false;
        for piece in self.pieces(blocks_start..blocks_end, u32::MAX.into()) {
            let len = piece.end - piece.start;
            let io = Io::WriteZeroes { offset: piece.start, len, may_unmap: true, force_unit_access: false };
            self.change_blocks(piece.start, len, io).await.map_err(|error| after(has_changed, error))?;
            has_changed = true;
        }
        for edge in [range.start..blocks_start, blocks_end..range.end] {
            if !edge.is_empty() {
                let zeroes = vec![0; length(edge.end - edge.start)];
                let written = self.write_part(edge.start, &zeroes, false).await;
                written.map_err(|error| after(has_changed, error))?;
                has_changed = true;
            }
        }
        Ok(())
    }

    /// Runs `io`, which changes the whole blocks of `len` bytes at `offset`.
    pub(super) async fn change_blocks(&self, offset: u64, len: u64, io: Io) -> Result<(), IoError> {
        let _locks = self.locks.share(offset..offset.saturating_add(len)).await;
        self.device.submit(io).await.map(drop)
    }

    async fn read_pieces(&self, offset: u64, len: u64) -> Result<Bytes, IoError> {
        let range = self.checked_range("read", offset, len)?;
        let mut data = Vec::new();
        if data.try_reserve_exact(length(len)).is_err() {
            return Err(refusal("read", format!("{len} bytes do not fit in memory; read them in parts")));
        }
        for piece in self.pieces(range, PIECE_LEN_MAX) {
            let blocks = self.blocks_around(&piece);
            let read = Io::Read { offset: blocks.start, len: blocks.end - blocks.start };
            let whole = self.device.submit(read).await?;
            data.extend_from_slice(&whole[relative(&piece, blocks.start)]);
        }
        Ok(data.into())
    }

    async fn write_pieces(&self, offset: u64, data: Bytes, is_durable: bool) -> Result<(), IoError> {
        let range = self.checked_range("write", offset, data.len() as u64)?;
        for piece in self.pieces(range, PIECE_LEN_MAX) {
            let data = data.slice(relative(&piece, offset));
            let len = data.len() as u64;
            let written = if self.is_one_request(piece.start, len) {
                let io = Io::Write { offset: piece.start, data, force_unit_access: is_durable };
                self.change_blocks(piece.start, len, io).await
            } else {
                self.write_part(piece.start, &data, is_durable).await
            };
            written.map_err(|error| after(piece.start > offset, error))?;
        }
        Ok(())
    }

    /// Writes data that begins or ends within a block.
    async fn write_part(&self, offset: u64, data: &[u8], is_durable: bool) -> Result<(), IoError> {
        let end = offset + data.len() as u64;
        let blocks = self.blocks_around(&(offset..end));
        let _locks = self.locks.exclude(blocks.clone()).await;
        let (first, last) = if blocks.end - blocks.start == self.block_len {
            let block = self.device.submit(Io::Read { offset: blocks.start, len: self.block_len }).await?;
            (block.clone(), block)
        } else {
            try_join(self.block_cut_at(offset), self.block_cut_at(end)).await?
        };
        let before = &first[..length(offset - blocks.start)];
        let behind = &last[last.len() - length(blocks.end - end)..];
        let data = [before, data, behind].concat().into();
        let write = Io::Write { offset: blocks.start, data, force_unit_access: is_durable };
        self.device.submit(write).await.map(drop)
    }

    /// Reads the block that `offset` cuts in two. It is empty if `offset` lies between two blocks.
    async fn block_cut_at(&self, offset: u64) -> Result<Bytes, IoError> {
        if offset.is_multiple_of(self.block_len) {
            return Ok(Bytes::new());
        }
        self.device.submit(Io::Read { offset: self.block_start(offset), len: self.block_len }).await
    }

    fn is_one_request(&self, offset: u64, len: u64) -> bool {
        offset.is_multiple_of(self.block_len) && len.is_multiple_of(self.block_len) && len <= PIECE_LEN_MAX
    }

    /// Checks the whole range first, so that a request that is too long changes nothing.
    fn checked_range(&self, request: &'static str, offset: u64, len: u64) -> Result<Range<u64>, IoError> {
        let size = self.device.geometry().size;
        match offset.checked_add(len) {
            Some(end) if end <= size => Ok(offset..end),
            _ => Err(refusal(request, format!("{offset}+{len} ends beyond the {size} bytes of the device"))),
        }
    }

    /// Cuts `range` between blocks, so that the blocks around each piece have at most `len_max` bytes.
    fn pieces(&self, range: Range<u64>, len_max: u64) -> Vec<Range<u64>> {
        let piece_len = self.block_start(len_max).max(self.block_len);
        let mut pieces = Vec::new();
        let mut start = range.start;
        while start < range.end {
            let end = self.block_start(start).saturating_add(piece_len).min(range.end);
            pieces.push(start..end);
            start = end;
        }
        pieces
    }

    const fn block_start(&self, offset: u64) -> u64 {
        offset - offset % self.block_len
    }

    const fn blocks_around(&self, range: &Range<u64>) -> Range<u64> {
        self.block_start(range.start)..range.end.next_multiple_of(self.block_len)
    }
}

/// The error of a request of which an earlier piece may have changed the disk.
fn after(has_changed: bool, error: IoError) -> IoError {
    if has_changed { IoError { outcome: Outcome::Unknown, ..error } } else { error }
}

const fn refusal(request: &'static str, reason: String) -> IoError {
    IoError { request, outcome: Outcome::NotDone, cause: Cause::Request(reason) }
}

/// The position of `range` in a buffer that begins at `start`.
fn relative(range: &Range<u64>, start: u64) -> Range<usize> {
    length(range.start - start)..length(range.end - start)
}

fn length(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}
