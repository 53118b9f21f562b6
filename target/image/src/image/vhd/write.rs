//! Writes and zeroes a dynamic disk, block by block. Locking and ordering are explained in `dynamic`.

use std::io::IoSlice;
use std::sync::atomic::Ordering;

use super::dynamic::{DynamicDisk, Piece};
use super::journal::Change;
use super::layout::UNALLOCATED;
use super::space::Slot;
use super::table::Fullness;
use crate::image::DiskError;

/// The content for the requested range of a new block.
#[derive(Clone, Copy, Debug)]
enum Payload<'a> {
    Bytes(&'a [IoSlice<'a>]),
    /// Zeros. They need not be written, because a newly allocated block reads as zero.
    Zeros,
}

impl DynamicDisk {
    pub(super) fn write_piece(&self, piece: &Piece, bufs: &[IoSlice<'_>]) -> Result<(), DiskError> {
        {
            let _shared = self.lock_shared(piece.block);
            self.health.writable()?;
            if let Some(at) = self.table.get(piece.block) {
                return self.write_allocated(piece, at, bufs);
            }
        }
        let _alone = self.lock_exclusive(piece.block);
        self.health.writable()?;
        match self.table.get(piece.block) {
            Some(at) => self.write_allocated(piece, at, bufs),
            None => self.write_new(piece, Payload::Bytes(bufs)),
        }
    }

    fn write_allocated(&self, piece: &Piece, at: u64, bufs: &[IoSlice<'_>]) -> Result<(), DiskError> {
        let full = self.is_full(piece.block, at)?;
        self.write_payload(piece, at, bufs)?;
        if full { Ok(()) } else { self.mark_present(piece, at) }
    }

    fn write_payload(&self, piece: &Piece, at: u64, bufs: &[IoSlice<'_>]) -> Result<(), DiskError> {
        let written = self.file.write_all_vectored_at(bufs, self.payload(at, piece.within));
        // Set after the write, so that a concurrent flush cannot clear the flag without covering the write.
        self.unsynced.store(true, Ordering::Release);
        written.map_err(DiskError::of_write)
    }

    /// Marks the sectors of `piece` as present in the bitmap, after their data was written to the block at
    /// file offset `at`.
    fn mark_present(&self, piece: &Piece, at: u64) -> Result<(), DiskError> {
        let load = |buf: &mut [u8]| self.file.read_exact_at(buf, at);
        let of = self.shape.sectors_in(piece.block);
        let place = self.table.raw(piece.block);
        let change = Change { block: piece.block, old: place, new: place, sectors: sectors(piece) };
        // Set the bits and journal the change under the `space` lock. A concurrent write that finds the bits
        // set skips the journal, so this write's record must exist by then.
        let mut space = self.lock_space();
        let full =
            self.bits.set((piece.block, at), load, sectors(piece), of, || space.journal.record(&change));
        drop(space);
        let full = full.map_err(DiskError::Read)?;
        if full {
            self.table.set_fullness(piece.block, Fullness::Full);
        }
        Ok(())
    }

    fn write_new(&self, piece: &Piece, payload: Payload<'_>) -> Result<(), DiskError> {
        let slot = self.lock_space().take(&*self.file)?;
        let place = u32::try_from(slot.at / 512).unwrap_or(UNALLOCATED);
        let full = self.backing.is_none() || self.covers_block(piece);
        let filled = self.fill_slot(&slot, piece, payload, full);
        self.unsynced.store(true, Ordering::Release);
        if let Err(e) = filled {
            self.lock_space().release(Slot { at: slot.at, zeroed: false });
            return Err(e);
        }
        if !full {
            self.bits.insert(piece.block, slot.at, sectors(piece));
        }
        let mut space = self.lock_space();
        let sectors = if full { 0..0 } else { sectors(piece) };
        space.journal.record(&Change { block: piece.block, old: UNALLOCATED, new: place, sectors });
        let fullness = if full { Fullness::Full } else { Fullness::Partial };
        self.table.set(piece.block, place, fullness);
        space.changed.push(piece.block);
        Ok(())
    }

    fn fill_slot(
        &self,
        slot: &Slot,
        piece: &Piece,
        payload: Payload<'_>,
        full: bool,
    ) -> Result<(), DiskError> {
        if !slot.zeroed {
            let range = slot.at..slot.at + self.shape.slot_len();
            match payload {
                Payload::Bytes(_) => self.file.zero_range(range),
                Payload::Zeros => self.file.punch_hole(range),
            }
            .map_err(DiskError::of_write)?;
        }
        // Write the bitmap even if it is all zeros, because this file range may still hold the old footer.
        let mut bits = self.bitmap_buffer();
        bits.fill(if full { 0xff } else { 0 });
        match payload {
            Payload::Bytes(bufs) if piece.within == 0 => {
                let mut all = Vec::with_capacity(bufs.len() + 1);
                all.push(IoSlice::new(&bits));
                all.extend_from_slice(bufs);
                return self.file.write_all_vectored_at(&all, slot.at).map_err(DiskError::of_write);
            }
            _ => self.file.write_all_at(&bits, slot.at).map_err(DiskError::of_write)?,
        }
        match payload {
            Payload::Bytes(bufs) => self.write_payload(piece, slot.at, bufs),
            Payload::Zeros => Ok(()),
        }
    }

    /// Zeroes a range within one block. If the range covers the block, `may_deallocate` is set and the parent
    /// has no data there, frees the block.
    pub(super) fn zero_piece(&self, piece: &Piece, may_deallocate: bool) -> Result<(), DiskError> {
        let empty_below = self.is_empty_in_parent(piece)?;
        if may_deallocate && empty_below && self.covers_block(piece) {
            return self.free(piece);
        }
        {
            let _shared = self.lock_shared(piece.block);
            self.health.writable()?;
            match self.table.get(piece.block) {
                Some(at) => return self.zero_allocated(piece, at, may_deallocate),
                None if empty_below => return Ok(()),
                None => {}
            }
        }
        let _alone = self.lock_exclusive(piece.block);
        self.health.writable()?;
        match self.table.get(piece.block) {
            Some(at) => self.zero_allocated(piece, at, may_deallocate),
            None => self.write_new(piece, Payload::Zeros),
        }
    }

    fn zero_allocated(&self, piece: &Piece, at: u64, may_deallocate: bool) -> Result<(), DiskError> {
        let full = self.is_full(piece.block, at)?;
        let start = self.payload(at, piece.within);
        let range = start..start + piece.len;
        let zeroed = if may_deallocate { self.file.punch_hole(range) } else { self.file.zero_range(range) };
        self.unsynced.store(true, Ordering::Release);
        zeroed.map_err(DiskError::of_write)?;
        // Without a parent, skip the bitmap update: sectors whose bits are clear read as zero anyway.
        if full || self.backing.is_none() { Ok(()) } else { self.mark_present(piece, at) }
    }

    /// Frees the block. The parent must have no data there, so that it then reads as zero.
    fn free(&self, piece: &Piece) -> Result<(), DiskError> {
        let block = piece.block;
        if self.table.get(block).is_none() {
            return Ok(());
        }
        let _alone = self.lock_exclusive(block);
        self.health.writable()?;
        if let Some(at) = self.table.get(block) {
            // If the block is pinned, keep it allocated and only punch a hole, because I/O through an
            // `Extent` may be in flight.
            if self.is_pinned(block) {
                return self.zero_allocated(piece, at, true);
            }
            // Clear the bitmap before journalling the deallocation. Recovery frees the block only if the
            // bitmap is still clear, which shows that no other program has written to the block.
            let recorded = self.lock_space().journal.is_ready();
            if recorded {
                self.unsynced.store(true, Ordering::Release);
                let payload = self.payload(at, 0)..at + self.shape.slot_len();
                self.file.punch_hole(payload).map_err(DiskError::of_write)?;
            }
            let mut space = self.lock_space();
            if recorded && !self.bits.is_taken(block) {
                self.file.write_all_at(&self.bitmap_buffer(), at).map_err(DiskError::of_write)?;
            } else if space.journal.is_ready() {
                space.journal.miss();
            }
            let old = self.table.raw(block);
            space.journal.record(&Change { block, old, new: UNALLOCATED, sectors: 0..0 });
            self.bits.forget(block);
            self.table.set(block, UNALLOCATED, Fullness::Unknown);
            space.changed.push(block);
            space.freed.push(at);
        }
        Ok(())
    }
}

fn sectors(piece: &Piece) -> std::ops::Range<u64> {
    piece.within / 512..(piece.within + piece.len) / 512
}
