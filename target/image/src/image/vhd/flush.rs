//! Flushes a dynamic disk. The write ordering is explained in `dynamic`.

use std::sync::atomic::Ordering;

use super::dynamic::DynamicDisk;
use super::layout::UNALLOCATED;
use super::space::{Batch, Slot};
use crate::image::block_file::only_discards;
use crate::image::{Disk, DiskError};
use crate::limits::MAX_VHD_UNFLUSHED;

impl DynamicDisk {
    /// Flushes if too many changes are pending, or if the journal failed to record a change.
    pub(super) fn flush_if_needed(&self) -> Result<(), DiskError> {
        let space = self.lock_space();
        let waiting = space.waiting().max(self.bits.waiting()).max(space.journal.changes());
        let needed = waiting >= MAX_VHD_UNFLUSHED || self.bits.needs_flush() || space.journal.is_incomplete();
        drop(space);
        if needed {
            self.flush()?;
            // Set the flag again, so that the initiator's next flush still syncs despite this internal flush.
            self.unsynced.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Performs one flush. No other flush may be running.
    pub(super) fn flush_now(&self) -> Result<(), DiskError> {
        // Clear the flag first, so that a change made during this flush sets it again for the next one.
        let unsynced = self.unsynced.swap(false, Ordering::AcqRel);
        let batch = self.lock_space().take_batch(|block| self.table.raw(block), &self.bits);
        if !unsynced && batch.is_empty() {
            self.retire_journal();
            return Ok(());
        }
        match self.write_batch(&batch) {
            Ok(()) => {
                self.bits.written(&batch.bitmaps);
                self.retire_journal();
                self.reuse(&batch.freed);
                Ok(())
            }
            Err(DiskError::NoSpace) => {
                // Requeue the changes for the next flush. Running out of space leaves the file consistent.
                self.lock_space().requeue(batch, &self.bits);
                self.unsynced.store(true, Ordering::Release);
                Err(DiskError::NoSpace)
            }
            Err(e) => {
                self.health.poison();
                Err(e)
            }
        }
    }

    fn retire_journal(&self) {
        let to_sync = self.lock_space().journal.end_flush();
        if let Some(Err(error)) = to_sync.map(|sidecar| sidecar.sync_data()) {
            self.lock_space().journal.fail(&error);
        }
    }

    fn write_batch(&self, batch: &Batch) -> Result<(), DiskError> {
        let places_something = batch.entries.iter().any(|(_, place)| *place != UNALLOCATED);
        if places_something || !batch.bitmaps.is_empty() {
            // Payload, bitmaps and file growth must be durable before the entries that expose them.
            self.file.sync_data().map_err(DiskError::Write)?;
        }
        for dirty in &batch.bitmaps {
            self.file.write_all_at(&dirty.bits, dirty.at).map_err(DiskError::of_write)?;
        }
        for run in batch.entries.chunk_by(|(a, _), (b, _)| a.checked_add(1) == Some(*b)) {
            let Some((first, _)) = run.first() else { continue };
            let bytes: Vec<u8> = run.iter().flat_map(|(_, place)| place.to_be_bytes()).collect();
            let at = self.shape.table_offset + u64::from(*first) * 4;
            self.file.write_all_at(&bytes, at).map_err(DiskError::of_write)?;
        }
        self.file.sync_data().map_err(DiskError::Write)
    }

    /// Discards the file space of the `freed` blocks and returns it to the allocator. The on-disk block table
    /// must no longer refer to that space.
    fn reuse(&self, freed: &[u64]) {
        for at in freed {
            let punched = self.file.discard(*at..*at + self.shape.slot_len());
            if let Err(e) = &punched {
                tracing::warn!(at, error = %e, "cannot release the space of an unmapped block");
            }
            self.lock_space()
                .release(Slot { at: *at, zeroed: punched.is_ok() && !only_discards(&*self.file) });
        }
    }

    /// End offset of the last block, or of the metadata if that is later.
    pub(super) fn end(&self) -> u64 {
        let last = self.table.places().max();
        last.map_or(0, |place| u64::from(place) * 512 + self.shape.slot_len()).max(self.metadata_end())
    }
}
