//! The lock of a state directory.

use std::fs::File;
use std::ops::Deref;

/// A locked file, which is unlocked when it is dropped.
///
/// Closing it would not be enough. A child process that another thread is starting has a copy of the descriptor
/// until its `execve`, and the lock lasts until all copies are closed (flock(2)).
#[derive(Debug)]
pub(super) struct FolderLock(pub(super) File);

impl Deref for FolderLock {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for FolderLock {
    fn drop(&mut self) {
        // If this fails, closing the file releases the lock.
        drop(self.0.unlock());
    }
}
