//! Adapts a [`Backend`] to the blocking [`Disk`] interface.

use std::any::Any;
use std::io::{self, IoSlice};
use std::num::NonZeroU128;
use std::sync::Arc;

use super::buffer::Buffer;
use super::interface::Backend;
use super::request::{BackendError, Request};
use crate::image::{BlockStatus, Disk, DiskError, Geometry};

/// Wraps a backend for everything that takes a [`Disk`].
///
/// A server whose LUN is configured with the result submits its requests to `backend` directly. Other users,
/// such as the image tools, get blocking calls, which must not be made from an asynchronous task.
#[must_use]
pub fn into_disk(backend: Arc<dyn Backend>) -> Arc<dyn Disk> {
    Arc::new(BlockingDisk(backend))
}

/// The backend that [`into_disk`] wrapped.
pub(super) fn backend_of(disk: &dyn Disk) -> Option<Arc<dyn Backend>> {
    disk.as_any()?.downcast_ref::<BlockingDisk<dyn Backend>>().map(|disk| disk.0.clone())
}

#[derive(Debug)]
pub(super) struct BlockingDisk<B: ?Sized>(pub(super) Arc<B>);

fn wait<T>(request: Request<T>, failed: fn(io::Error) -> DiskError) -> Result<T, DiskError> {
    request.wait().map_err(|error| match error {
        BackendError::Storage(error) => error,
        BackendError::Abandoned => failed(io::Error::other(error)),
    })
}

impl<B: Backend + ?Sized + 'static> Disk for BlockingDisk<B> {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        let data = wait(self.0.read(offset, buf.len()), DiskError::Read)?;
        if data.len() != buf.len() {
            return Err(DiskError::Read(io::ErrorKind::UnexpectedEof.into()));
        }
        buf.copy_from_slice(&data);
        Ok(())
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        wait(self.0.write(offset, vec![Buffer::gather(bufs, 1).freeze(())], false), DiskError::Write)
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        wait(self.0.write_zeroes(offset, len, may_deallocate), DiskError::Write)
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        wait(self.0.unmap(offset, len), DiskError::Write)
    }

    fn discard_zeroes(&self) -> bool {
        self.0.unmap_zeroes()
    }

    fn flush(&self) -> Result<(), DiskError> {
        wait(self.0.flush(), DiskError::Write)
    }

    fn is_volatile(&self) -> bool {
        self.0.is_volatile().wait().unwrap_or(true)
    }

    fn cache_id(&self) -> Option<NonZeroU128> {
        self.0.cache_id()
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        wait(self.0.block_status(offset, len), DiskError::Read)
    }

    fn resize(&self, size: u64) -> Result<(), DiskError> {
        wait(self.0.resize(size), DiskError::Write)
    }

    fn chain_depth(&self) -> usize {
        self.0.chain_depth()
    }

    fn close(&self) -> Result<(), DiskError> {
        wait(self.0.close(), DiskError::Write)
    }

    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }
}
