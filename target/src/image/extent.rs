//! Where a range of a disk lies in a host file, for I/O that bypasses the [`Disk`](super::Disk).

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::loan::{Held, Loans};

/// The place of a contiguous range in a host file. The range keeps that place until this is dropped, which must not happen before the I/O has ended.
///
/// Only this crate's files and formats create and use extents. A [`Disk`](super::Disk) that wraps another may pass them on if it does not need to see
/// the reads and writes.
#[derive(Debug)]
pub struct Extent {
    file: Arc<File>,
    offset: u64,
    alignment: usize,
    /// The block of the image, and the disk as a whole.
    pins: [Option<Held>; 2],
    unsynced: Option<Arc<AtomicBool>>,
}

impl Extent {
    pub(crate) const fn new(file: Arc<File>, offset: u64, alignment: usize) -> Self {
        Self { file, offset, alignment, pins: [None, None], unsynced: None }
    }

    /// Counts it in `place` of `loans`. `None` if it has no room for that, as with a disk that is wrapped twice.
    pub(crate) fn pinned(mut self, loans: &Loans, place: usize) -> Option<Self> {
        *self.pins.iter_mut().find(|pin| pin.is_none())? = Some(loans.hold(place));
        Some(self)
    }

    /// Sets `unsynced` when the I/O has ended. Setting it earlier would let a concurrent flush clear it.
    pub(super) fn marking(mut self, unsynced: &Arc<AtomicBool>) -> Self {
        self.unsynced = Some(unsynced.clone());
        self
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) const fn offset(&self) -> u64 {
        self.offset
    }

    /// What the address of a buffer must be a multiple of; 1 unless the file uses direct I/O.
    pub(crate) const fn alignment(&self) -> usize {
        self.alignment
    }
}

impl Drop for Extent {
    fn drop(&mut self) {
        if let Some(unsynced) = &self.unsynced {
            unsynced.store(true, Ordering::Release);
        }
    }
}
