//! Tracks whether a disk still accepts reads and writes.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Access, DiskError};

/// The states that restrict a disk's use: read-only, poisoned and closed.
#[derive(Debug)]
pub struct Health {
    access: Access,
    poisoned: AtomicBool,
    closed: AtomicBool,
}

impl Health {
    /// The state of a newly opened disk.
    #[must_use]
    pub fn new(access: Access) -> Self {
        Self { access, poisoned: AtomicBool::new(false), closed: AtomicBool::new(false) }
    }

    /// Checks that the disk may be read.
    ///
    /// # Errors
    /// [`DiskError::Read`] if it is closed.
    pub fn readable(&self) -> Result<(), DiskError> {
        if self.closed.load(Ordering::Acquire) { Err(DiskError::Read(closed())) } else { Ok(()) }
    }

    /// Checks that the disk may be written or flushed.
    ///
    /// # Errors
    /// [`DiskError::Write`] if it is closed, otherwise [`DiskError::ReadOnly`] or [`DiskError::Poisoned`].
    pub fn writable(&self) -> Result<(), DiskError> {
        if self.closed.load(Ordering::Acquire) {
            Err(DiskError::Write(closed()))
        } else if self.access == Access::ReadOnly {
            Err(DiskError::ReadOnly)
        } else if self.poisoned.load(Ordering::Acquire) {
            Err(DiskError::Poisoned)
        } else {
            Ok(())
        }
    }

    /// Whether the disk may be read, or with `Access::ReadWrite` changed.
    pub(super) fn allows(&self, access: Access) -> bool {
        if access == Access::ReadWrite { self.writable().is_ok() } else { self.readable().is_ok() }
    }

    /// The mode in which the disk was opened.
    #[must_use]
    pub fn access(&self) -> Access {
        self.access
    }

    /// Whether writes are rejected because a metadata write or sync failed.
    #[must_use]
    pub fn is_poisoned(&self) -> bool {
        self.poisoned.load(Ordering::Acquire)
    }

    /// Rejects all further writes, because the on-disk state is unknown after a failed metadata write or
    /// sync.
    pub fn poison(&self) {
        self.poisoned.store(true, Ordering::Release);
    }

    /// Rejects all further I/O. Returns whether the disk was open.
    pub fn close(&self) -> bool {
        !self.closed.swap(true, Ordering::AcqRel)
    }
}

fn closed() -> io::Error {
    io::Error::other("the image is closed")
}
