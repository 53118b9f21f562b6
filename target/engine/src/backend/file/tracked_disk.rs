//! A [`Disk`] that reports the cache identifier of its [`HostFile`].
//!
//! `HostFile` keeps its stored record of that identifier up to date for the writes that pass through it. This
//! wrapper handles the events that `HostFile` cannot see: writes to mapped extents, changes that only reach
//! the sidecar file, and the closing of the disk. It also fails reads once the file has been overwritten,
//! since the disk's cached metadata then describes another image.

use std::io::{self, IoSlice};
use std::num::NonZeroU128;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::HostFile;
use crate::image::{Access, BlockStatus, Disk, DiskError, Extent, Geometry, Storage, VhdLayer};
use crate::store::write_cache::WriteCache;

#[derive(Debug)]
#[doc(hidden)]
pub struct TrackedDisk {
    disk: Arc<dyn Disk>,
    file: Arc<HostFile>,
    is_closed: AtomicBool,
}

impl TrackedDisk {
    /// Wraps `disk`, which is stored in `file`. [`HostFile::track_cache`] must have been called before `disk`
    /// was opened.
    pub const fn new(disk: Arc<dyn Disk>, file: Arc<HostFile>) -> Self {
        Self { disk, file, is_closed: AtomicBool::new(false) }
    }

    pub(crate) fn write_cache(&self) -> Option<WriteCache> {
        self.file.write_cache()
    }

    fn unless_overwritten<T>(&self, read: Result<T, DiskError>) -> Result<T, DiskError> {
        self.file.header_status().map_err(DiskError::Read).and(read)
    }

    fn changed(&self, result: Result<(), DiskError>) -> Result<(), DiskError> {
        self.file.renew_cache_record();
        result
    }
}

/// Revokes the cache identifier if the disk was not closed successfully, which happens when the disk has
/// failed or another process has overwritten it.
impl Drop for TrackedDisk {
    fn drop(&mut self) {
        if !*self.is_closed.get_mut() {
            self.file.revoke_cache_id();
        }
    }
}

impl Disk for TrackedDisk {
    fn as_any(&self) -> Option<&dyn std::any::Any> {
        Some(self)
    }

    fn cache_id(&self) -> Option<NonZeroU128> {
        self.file.cache_id()
    }

    fn reset_cache_id(&self) {
        self.file.reset_cache_id();
    }

    /// Returns `None` for a write if the extended attribute that stores the cache identifier must be renewed
    /// first. Renewal can block, so the caller must fall back to [`Disk::write_at`].
    fn map(&self, offset: u64, len: u64, access: Access) -> Option<Extent> {
        self.file.header_status().ok()?;
        if access == Access::ReadWrite && self.file.is_cache_record_due() {
            return None;
        }
        self.disk.map(offset, len, access)
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.changed(self.disk.write_at(bufs, offset))
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        self.changed(self.disk.write_zeroes(offset, len, may_deallocate))
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        self.changed(self.disk.discard(offset, len))
    }

    fn close(&self) -> Result<(), DiskError> {
        self.file.check_header().map_err(DiskError::of_write)?;
        self.disk.close()?;
        self.is_closed.store(true, Ordering::Relaxed);
        self.file.close_cache_record();
        Ok(())
    }

    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        self.unless_overwritten(self.disk.read_at(buf, offset))
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        self.unless_overwritten(self.disk.read_cached_at(buf, offset))
    }

    fn storage(&self) -> Storage {
        self.disk.storage()
    }

    fn has_extents(&self) -> bool {
        self.disk.has_extents()
    }

    fn set_direct_io(&self, direct: bool) -> io::Result<()> {
        self.disk.set_direct_io(direct)
    }

    fn resize(&self, size: u64) -> Result<(), DiskError> {
        self.disk.resize(size)
    }

    fn discard_zeroes(&self) -> bool {
        self.disk.discard_zeroes()
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.file.extend_cache_record();
        self.disk.flush()
    }

    fn is_volatile(&self) -> bool {
        self.disk.is_volatile()
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.disk.block_status(offset, len)
    }

    fn holds(&self, offset: u64, len: u64) -> Result<(bool, u64), DiskError> {
        self.disk.holds(offset, len)
    }

    fn vhd_layer(&self) -> Option<Arc<VhdLayer>> {
        self.disk.vhd_layer()
    }

    fn chain_depth(&self) -> usize {
        self.disk.chain_depth()
    }
}
