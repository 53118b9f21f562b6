//! Allocates slots for blocks, and tracks the changes that the next flush must write.
//!
//! Freed slots are used first. Otherwise the file grows by one block, with a footer at its new end, so that
//! other programs accept it even without a clean close. The old footer is overwritten by the new block's
//! bitmap, or stays in the padding before it.
//!
//! A freed slot is reused only after the cleared table entry is durable. Otherwise a power cut could leave
//! the old entry pointing at another block's data.

use std::ops::Range;

use super::bits::{Bitmaps, DirtyBits};
use super::footer::Footer;
use super::journal::Journal;
use super::layout::Shape;
use crate::image::{BlockFile, DiskError};
use crate::limits::MAX_VHD_FREE_SLOTS;

/// Space in the file for one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    /// File offset in bytes.
    pub(super) at: u64,
    /// Whether the slot reads as zero. If not, it must be zeroed before use.
    pub(super) zeroed: bool,
}

/// The changes that one flush makes durable.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// Changed table entries as (block, value), sorted and without duplicates.
    pub(super) entries: Vec<(u32, u32)>,
    /// Changed sector bitmaps.
    pub(super) bitmaps: Vec<DirtyBits>,
    /// File offsets of the blocks that were freed.
    pub(super) freed: Vec<u64>,
}

impl Batch {
    /// Whether there is nothing to write.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.bitmaps.is_empty() && self.freed.is_empty()
    }
}

/// The slot allocator, and the list of unflushed changes.
#[derive(Debug)]
pub(super) struct Space {
    shape: Shape,
    footer: Footer,
    /// End offset of the last block or the metadata.
    end: u64,
    /// Length of the file, see [`Shape::is_trimmed`].
    len: u64,
    free: Vec<Slot>,
    /// Blocks whose entry changed since the last batch, unsorted and possibly repeated.
    pub(super) changed: Vec<u32>,
    /// See [`Batch::freed`].
    pub(super) freed: Vec<u64>,
    /// The sidecar journal. It is under the allocator's lock, so that a flush can atomically collect its
    /// `Batch` and start a new journal generation.
    pub(super) journal: Journal,
}

impl Space {
    /// Creates the allocator for a file of `len` bytes whose last block or metadata ends at `end`, with
    /// `gaps` between its blocks.
    pub(super) fn new(
        shape: Shape,
        footer: Footer,
        (end, len): (u64, u64),
        gaps: &[Range<u64>],
        journal: Journal,
    ) -> Self {
        let mut space = Self {
            shape,
            footer,
            end,
            len,
            free: Vec::new(),
            changed: Vec::new(),
            freed: Vec::new(),
            journal,
        };
        for gap in gaps.iter().rev() {
            let mut at = shape.slot_after(gap.start);
            while at + shape.slot_len() <= gap.end && space.free.len() < MAX_VHD_FREE_SLOTS {
                space.release(Slot { at, zeroed: false });
                at += shape.stride();
            }
        }
        space
    }

    /// Allocates a slot, growing the file if none is free.
    pub(super) fn take(&mut self, file: &dyn BlockFile) -> Result<Slot, DiskError> {
        if let Some(slot) = self.free.pop() {
            return Ok(slot);
        }
        let at = self.shape.slot_after(self.end);
        // Fail if the offset does not fit in a table entry: a 32-bit sector number, where `u32::MAX` means
        // unallocated.
        if at / 512 >= u64::from(u32::MAX) {
            return Err(DiskError::NoSpace);
        }
        self.grow(file, at + self.shape.slot_len())?;
        Ok(Slot { at, zeroed: true })
    }

    fn grow(&mut self, file: &dyn BlockFile, end: u64) -> Result<(), DiskError> {
        let len = Shape::file_len(end);
        let grown = file.set_len(len).and_then(|()| file.write_all_at(self.footer.bytes(), len - 512));
        grown.map_err(|e| {
            // Truncate back to the old footer. If that fails too, the footer copy at offset 0 is still valid.
            let _ = file.set_len(self.len);
            DiskError::of_write(e)
        })?;
        (self.end, self.len) = (end, len);
        Ok(())
    }

    /// Adds `slot` to the free list. The on-disk block table must no longer refer to it. If the list is full,
    /// the slot stays unused until the file is scanned again.
    pub(super) fn release(&mut self, slot: Slot) {
        if self.free.len() < MAX_VHD_FREE_SLOTS {
            self.free.push(slot);
        }
    }

    /// Number of unflushed table changes.
    pub(super) fn waiting(&self) -> usize {
        self.changed.len()
    }

    /// Takes the changes for the next flush. `entry` returns a block's current table entry.
    pub(super) fn take_batch(&mut self, entry: impl Fn(u32) -> u32, bits: &Bitmaps) -> Batch {
        self.journal.begin_flush();
        let mut blocks = std::mem::take(&mut self.changed);
        blocks.sort_unstable();
        blocks.dedup();
        Batch {
            entries: blocks.into_iter().map(|block| (block, entry(block))).collect(),
            // Collect the bitmaps after the table entries. Writers add a new block's bitmap before its entry,
            // so the batch then has the bitmap for every entry.
            bitmaps: bits.take_dirty(),
            freed: std::mem::take(&mut self.freed),
        }
    }

    /// Requeues a batch that could not be written.
    pub(super) fn requeue(&mut self, batch: Batch, bits: &Bitmaps) {
        self.changed.extend(batch.entries.iter().map(|(block, _)| *block));
        bits.requeue(&batch.bitmaps);
        self.freed.extend(batch.freed);
    }

    /// Truncates the file after its last block, which ends at `end`. The new footer is durable before the old
    /// one is cut off.
    pub(super) fn trim(&mut self, file: &dyn BlockFile, end: u64) -> Result<(), DiskError> {
        if !self.shape.is_trimmed(end, self.len) {
            let len = Shape::file_len(end);
            file.write_all_at(self.footer.bytes(), len - 512).map_err(DiskError::of_write)?;
            file.sync_data().map_err(DiskError::Write)?;
            file.set_len(len).map_err(DiskError::of_write)?;
            file.sync_data().map_err(DiskError::Write)?;
            self.len = len;
        }
        Ok(())
    }
}
