//! Defers the recovery of an image until its file system has the space for it.
//!
//! Recovery can need space: the pages that it writes may be holes, or the file system may copy on write.
//! Meanwhile reads come from a recovery in memory, and each write first tries the real one again. Recovery
//! can be interrupted and repeated, and does not change what the disk reads as.

use std::fmt;
use std::io::{self, IoSlice};
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;

use super::is_out_of_space;
use crate::image::block_file::overlay::Overlay;
use crate::image::{
    Access, BlockFile, BlockStatus, Disk, DiskError, Extent, Geometry, OpenError, Storage, VhdLayer,
};

type Open = dyn Fn(Arc<dyn BlockFile>) -> Result<Arc<dyn Disk>, OpenError> + Send + Sync;

/// Calls `recover`, which opens `file` for writing, now or once there is space. `has_unflushed` returns
/// whether some acknowledged writes become durable only through the recovery.
pub(in crate::image) fn open(
    file: Arc<dyn BlockFile>,
    recover: Box<Open>,
    has_unflushed: impl Fn(&Arc<dyn BlockFile>) -> Result<bool, OpenError>,
) -> Result<Arc<dyn Disk>, OpenError> {
    let error = match recover(Arc::clone(&file)) {
        Err(error) if is_out_of_space(&error) => error,
        opened => return opened,
    };
    let Some(view) = Overlay::of(&file).ok().and_then(|overlay| recover(overlay).ok()) else {
        return Err(error);
    };
    tracing::warn!(%error, "an image that was not closed can be read, but writes fail until there is space");
    Ok(Arc::new(DeferredDisk {
        has_unflushed: has_unflushed(&file)?,
        file,
        view,
        recover: RwLock::new(Some(recover)),
        recovered: OnceLock::new(),
    }))
}

struct DeferredDisk {
    file: Arc<dyn BlockFile>,
    /// The disk as recovered in memory. It gets no writes until it is closed, and then rejects them.
    view: Arc<dyn Disk>,
    /// `None` once the disk is recovered or closed. Readers of `view` share the lock.
    recover: RwLock<Option<Box<Open>>>,
    recovered: OnceLock<Arc<dyn Disk>>,
    has_unflushed: bool,
}

impl fmt::Debug for DeferredDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DeferredDisk").field(&self.current()).finish()
    }
}

impl DeferredDisk {
    fn current(&self) -> &dyn Disk {
        &**self.recovered.get().unwrap_or(&self.view)
    }

    fn read<T>(&self, read: impl FnOnce(&dyn Disk) -> T) -> T {
        let is_deferred = self.recovered.get().is_none();
        let _shared = is_deferred.then(|| self.recover.read());
        read(self.current())
    }

    fn writable(&self) -> Result<&dyn Disk, DiskError> {
        if self.recovered.get().is_none() {
            let mut pending = self.recover.write();
            if let Some(recover) = &*pending {
                let disk =
                    recover(Arc::clone(&self.file)).map_err(|error| match is_out_of_space(&error) {
                        true => DiskError::NoSpace,
                        false => DiskError::Write(io::Error::other(error)),
                    })?;
                self.recovered.get_or_init(|| disk);
                *pending = None;
            }
        }
        Ok(self.current())
    }

    /// Like [`Self::writable`], but settles for a sync if the file itself has all acknowledged writes.
    fn flushable(&self) -> Result<&dyn Disk, DiskError> {
        match self.writable() {
            Err(DiskError::NoSpace) if !self.has_unflushed => {
                self.file.sync_data().map(|()| &*self.view).map_err(DiskError::Write)
            }
            disk => disk,
        }
    }
}

impl Disk for DeferredDisk {
    fn geometry(&self) -> Geometry {
        self.current().geometry()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        self.read(|disk| disk.read_at(buf, offset))
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        self.recovered.get().map_or(Ok(false), |disk| disk.read_cached_at(buf, offset))
    }

    fn storage(&self) -> Storage {
        self.current().storage()
    }

    fn has_extents(&self) -> bool {
        self.file.has_extents()
    }

    fn map(&self, offset: u64, len: u64, access: Access) -> Option<Extent> {
        self.recovered.get()?.map(offset, len, access)
    }

    fn set_direct_io(&self, direct: bool) -> io::Result<()> {
        self.current().set_direct_io(direct)
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.writable()?.write_at(bufs, offset)
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        self.writable()?.write_zeroes(offset, len, may_deallocate)
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.flushable()?.flush()
    }

    fn is_volatile(&self) -> bool {
        self.current().is_volatile()
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.read(|disk| disk.block_status(offset, len))
    }

    fn holds(&self, offset: u64, len: u64) -> Result<(bool, u64), DiskError> {
        self.read(|disk| disk.holds(offset, len))
    }

    fn chain_depth(&self) -> usize {
        self.current().chain_depth()
    }

    fn vhd_layer(&self) -> Option<Arc<VhdLayer>> {
        self.recovered.get()?.vhd_layer()
    }

    fn close(&self) -> Result<(), DiskError> {
        let flushed = self.flushable().map(drop);
        let mut pending = self.recover.write();
        *pending = None;
        flushed.and(self.current().close())
    }
}
