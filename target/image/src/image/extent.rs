//! Where a range of a disk lies in a host file, for I/O that bypasses the [`Disk`](super::Disk).

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::pins::{PinCounts, PinGuard};

/// A second descriptor of a cached file, for direct reads, and the alignment that they need. It is opened on first
/// use, and `None` if that has failed.
#[doc(hidden)]
pub type DirectFile = Arc<OnceLock<Option<(Arc<File>, usize)>>>;

/// The location of a contiguous range in a host file. The range is pinned there until the extent is dropped,
/// which must not happen before the I/O has ended.
///
/// Only this crate's files and formats create and use extents. A wrapping [`Disk`](super::Disk) may return
/// the inner disk's extents if it does not need to see the reads and writes.
#[derive(Debug)]
pub struct Extent {
    file: Arc<File>,
    device: u64,
    offset: u64,
    alignment: usize,
    /// Up to two pins: the image format pins the block, and `SwappableDisk` pins the whole disk.
    pins: [Option<PinGuard>; 2],
    unsynced: Option<Arc<AtomicBool>>,
    /// Set if a read may bypass the page cache.
    #[doc(hidden)]
    pub direct: Option<DirectFile>,
}

impl Extent {
    #[doc(hidden)]
    pub const fn new(file: Arc<File>, device: u64, offset: u64, alignment: usize) -> Self {
        Self { file, device, offset, alignment, pins: [None, None], unsynced: None, direct: None }
    }

    /// Uses another descriptor of the same file.
    #[doc(hidden)]
    pub fn set_file(&mut self, file: Arc<File>, alignment: usize) {
        (self.file, self.alignment) = (file, alignment);
    }

    /// Increments the pin counter at index `place` in `pins`; dropping the extent decrements it. Returns
    /// `None` if the extent already holds the maximum of two pins, as with a disk that is wrapped twice.
    #[doc(hidden)]
    pub fn pinned(mut self, pins: &PinCounts, place: usize) -> Option<Self> {
        *self.pins.iter_mut().find(|pin| pin.is_none())? = Some(pins.hold(place));
        Some(self)
    }

    /// Registers the disk's `unsynced` flag, which is set when this extent is dropped after the write. If the
    /// flag were set earlier, a concurrent flush could clear it without covering the write.
    pub(super) fn marking(mut self, unsynced: &Arc<AtomicBool>) -> Self {
        self.unsynced = Some(unsynced.clone());
        self
    }

    #[doc(hidden)]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The device number of the file system.
    #[doc(hidden)]
    pub const fn device(&self) -> u64 {
        self.device
    }

    #[doc(hidden)]
    pub const fn offset(&self) -> u64 {
        self.offset
    }

    /// The required buffer alignment: 1 unless the file uses direct I/O.
    #[doc(hidden)]
    pub const fn alignment(&self) -> usize {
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
