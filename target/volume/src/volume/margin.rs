//! Keeps a copy from filling its file system, on which LUNs may be served, and from filling the page cache.

use std::io;
use std::path::{Path, PathBuf};

use lunkeep_common::config::size;
use rustix::fs::statvfs;

use crate::backend::file::HostFile;
use crate::volume::writeback::Writeback;

/// Bytes to leave free. On a small file system the reserve is its size divided by `RESERVE_DIVISOR`.
const RESERVE: u64 = 256 << 20;
const RESERVE_DIVISOR: u64 = 32;

/// Bytes that are written between two checks of the free space.
const STEP: u64 = 1 << 20;

/// Refuses writes that would use up a file system's reserve.
pub(super) struct Space {
    folder: PathBuf,
    /// Bytes that may be written before the free space is checked again.
    allowed: u64,
    writeback: Writeback,
}

impl Space {
    pub(super) fn of(folder: &Path) -> Self {
        Self { folder: folder.into(), allowed: 0, writeback: Writeback::default() }
    }

    /// Also writes `file` back as it is filled, which leaves little for the final sync.
    pub(super) fn writing_back(self, file: &HostFile) -> Self {
        Self { writeback: Writeback::start(file), ..self }
    }

    /// Call before writing `bytes`.
    pub(super) fn allow(&mut self, bytes: u64) -> io::Result<()> {
        if self.allowed < bytes {
            self.allowed = self.spare(bytes)?.min(STEP).max(bytes);
        }
        self.allowed -= bytes;
        self.writeback.wrote(bytes);
        Ok(())
    }

    /// Returns the free space above the reserve. Fails if it is less than `bytes`.
    fn spare(&self, bytes: u64) -> io::Result<u64> {
        let (free, reserve) = free_and_reserve(&self.folder);
        let spare = free.saturating_sub(reserve);
        if spare >= bytes {
            return Ok(spare);
        }
        let reason = format!(
            "no space left, except for {} that are kept for other files; free some, or choose another directory",
            size::display(reserve)
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, reason))
    }
}

/// The bytes that a step may borrow in `folder` in order to free more. It may use half of the reserve.
#[cfg(feature = "cli")]
pub(super) fn to_borrow(folder: &Path) -> u64 {
    let (free, reserve) = free_and_reserve(folder);
    free.saturating_sub(reserve).max(free / 2)
}

/// The free space in `folder` with which [`to_borrow`] allows `bytes`.
#[cfg(feature = "cli")]
pub(super) fn to_lend(folder: &Path, bytes: u64) -> u64 {
    bytes.saturating_add(free_and_reserve(folder).1.min(bytes))
}

/// A file system that does not report its size counts as unlimited.
fn free_and_reserve(folder: &Path) -> (u64, u64) {
    let Some(found) = statvfs(folder).ok().filter(|found| found.f_blocks > 0) else { return (u64::MAX, 0) };
    let reserve = RESERVE.min(found.f_blocks.saturating_mul(found.f_frsize) / RESERVE_DIVISOR);
    (found.f_bavail.saturating_mul(found.f_frsize), reserve)
}
