//! Metadata updates that are deferred until a disk is first written.

use std::sync::atomic::{AtomicBool, Ordering};

use uuid::Uuid;

use parking_lot::Mutex;

use super::{BlockFile, DiskError};

/// A write ID and sectors that must be durable before the disk's content changes. A disk that is only read
/// stays unchanged.
#[derive(Debug, Default)]
pub(super) struct FirstWrite {
    pending: AtomicBool,
    write_id: Uuid,
    /// File offset and content of each sector.
    sectors: Mutex<Vec<(u64, Vec<u8>)>>,
}

impl FirstWrite {
    pub(super) fn new(write_id: Uuid, sectors: Vec<(u64, Vec<u8>)>) -> Self {
        Self { pending: AtomicBool::new(true), write_id, sectors: Mutex::new(sectors) }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.pending.load(Ordering::Acquire)
    }

    /// Writes and syncs the sectors one by one, unless that has been done. A failed sync loses no data,
    /// because none has been written yet, so the next call starts again.
    pub(super) fn apply(&self, file: &dyn BlockFile) -> Result<(), DiskError> {
        if !self.is_pending() {
            return Ok(());
        }
        let mut sectors = self.sectors.lock();
        if !self.is_pending() {
            return Ok(());
        }
        for (at, bytes) in sectors.iter() {
            file.write_all_at(bytes, *at).and_then(|()| file.sync_data()).map_err(DiskError::of_write)?;
        }
        file.set_write_id(self.write_id).map_err(DiskError::of_write)?;
        *sectors = Vec::new();
        self.pending.store(false, Ordering::Release);
        Ok(())
    }
}
