//! Keeps the expansion of a compressed image from filling a file system, on which LUNs may be served, and a
//! copy from filling the page cache.

use std::io;
use std::path::{Path, PathBuf};

use lunkeep_common::config::size;
use rustix::fs::statvfs;

use crate::backend::file::HostFile;
use crate::image::DiskError;
use crate::volume::writeback::Writeback;

/// Bytes to leave free. On a small file system the reserve is its size divided by `RESERVE_DIVISOR`.
const RESERVE: u64 = 256 << 20;
const RESERVE_DIVISOR: u64 = 32;

/// Bytes that are written between two checks of the free space.
const STEP: u64 = 1 << 20;

/// Refuses writes that would use up a file system's reserve. The default value allows every write.
#[derive(Default)]
pub struct Space {
    folder: Option<PathBuf>,
    /// Bytes that may be written before the free space is checked again.
    allowed: u64,
    writeback: Writeback,
}

impl Space {
    pub(crate) fn of(folder: &Path) -> Self {
        Self { folder: Some(folder.into()), ..Self::default() }
    }

    /// Also writes `file` back as it is filled, which leaves little for the final sync.
    #[must_use]
    pub fn writing_back(self, file: &HostFile) -> Self {
        Self { writeback: Writeback::start(file), ..self }
    }

    /// Call before writing `bytes` to a disk.
    pub fn take(&mut self, bytes: usize) -> Result<(), DiskError> {
        self.allow(bytes as u64).map_err(DiskError::Write)
    }

    /// Call before writing `bytes` to a file.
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
        // Allow the write if the file system does not report its size.
        let found = self.folder.as_ref().and_then(|folder| statvfs(folder).ok());
        let Some(found) = found.filter(|found| found.f_blocks > 0) else { return Ok(STEP) };
        let reserve = RESERVE.min(found.f_blocks.saturating_mul(found.f_frsize) / RESERVE_DIVISOR);
        let spare = found.f_bavail.saturating_mul(found.f_frsize).saturating_sub(reserve);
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
