//! The interface of a virtual disk, addressed by byte offset.

pub(super) mod deferred;

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::io::{self, IoSlice};
use std::num::NonZeroU128;
use std::sync::Arc;

use super::{Access, Extent, VhdLayer};

/// Size, block sizes and capabilities of a virtual disk. They are constant while the disk is open, except in
/// `backend::SwappableDisk`, whose underlying disk can be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Size in bytes, a multiple of `logical_block`.
    pub size: u64,
    /// Logical block size in bytes: 512 or 4096.
    pub logical_block: u32,
    /// Physical block size in bytes: 512 or 4096, at least `logical_block`.
    pub physical_block: u32,
    /// Size in bytes of the unit that [`Disk::write_zeroes`] can deallocate.
    pub allocation_unit: u32,
    /// Whether blocks can be deallocated (thin provisioning).
    pub thin: bool,
    /// Whether writes are refused.
    pub read_only: bool,
}

/// Whether a range of a disk takes up space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockStatus {
    /// Backed by space in an image.
    Mapped,
    /// Not backed; reads as zero.
    Deallocated,
}

/// Why an operation on a disk failed.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A read from the host file failed.
    #[error("cannot read the image: {0}")]
    Read(#[source] io::Error),
    /// A write or sync of the host file failed.
    #[error("cannot write the image: {0}")]
    Write(#[source] io::Error),
    /// The host's file system is full. The disk stays usable.
    #[error("no space left for the image")]
    NoSpace,
    /// The image was opened read-only.
    #[error("the image is read-only")]
    ReadOnly,
    /// An earlier failure to write metadata makes further writes unsafe.
    #[error("an earlier write to the image failed; writes are rejected until it is reopened")]
    Poisoned,
    /// The image's metadata is inconsistent.
    #[error("the image is damaged: {0}")]
    Corrupt(String),
}

impl DiskError {
    /// Classifies a failed write, sync, resize or hole punch as out of space or a write error.
    #[must_use]
    pub fn of_write(error: io::Error) -> Self {
        if is_out_of_space(&error) { Self::NoSpace } else { Self::Write(error) }
    }
}

/// Whether `error` or one of its sources is a full file system or an exceeded quota.
pub fn is_out_of_space(error: &(dyn Error + 'static)) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
        || error.source().is_some_and(is_out_of_space)
}

/// A virtual disk.
///
/// The caller guarantees that every range lies within [`Geometry::size`], and that offsets and lengths are
/// multiples of [`Geometry::logical_block`]. Every method may block and may be called concurrently. After
/// concurrent overlapping writes, each logical block holds the data of one of them.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Returns the disk's size, block sizes and capabilities.
    fn geometry(&self) -> Geometry;

    /// Fills `buf` from `offset`. Unwritten and deallocated blocks read as zero.
    ///
    /// # Errors
    /// [`DiskError::Read`] on an I/O error, [`DiskError::Corrupt`] if the metadata is invalid.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError>;

    /// Like [`Disk::read_at`], but returns `Ok(false)`, leaving `buf` unspecified, if the data is not cached.
    ///
    /// # Errors
    /// As [`Disk::read_at`].
    fn read_cached_at(&self, _buf: &mut [u8], _offset: u64) -> Result<bool, DiskError> {
        Ok(false)
    }

    /// Identifies the host storage that holds this disk. Must not block.
    #[doc(hidden)]
    fn storage(&self) -> super::Storage {
        super::Storage::default()
    }

    /// Whether [`Disk::map`] can succeed at all. Must not block.
    fn has_extents(&self) -> bool {
        false
    }

    /// Maps a range to its location in a host file, if it can be read there (or written, with
    /// `Access::ReadWrite`) without changing metadata. On `None`, use [`Disk::read_at`] or
    /// [`Disk::write_at`]. Must not block.
    fn map(&self, _offset: u64, _len: u64, _access: Access) -> Option<Extent> {
        None
    }

    /// Enables or disables direct I/O, which bypasses the host's page cache. Parent images keep using the
    /// page cache. No other operation may be in progress.
    ///
    /// # Errors
    /// `Unsupported` with the reason, or the I/O error from changing the mode.
    fn set_direct_io(&self, direct: bool) -> io::Result<()> {
        if direct {
            Err(io::Error::new(io::ErrorKind::Unsupported, "this image format does not support direct I/O"))
        } else {
            Ok(())
        }
    }

    /// Changes the size of the open disk. Images in files are closed and resized by
    /// [`Format::resize`](super::Format::resize) instead.
    ///
    /// # Errors
    /// [`DiskError::Write`], of kind `Unsupported` by default.
    fn resize(&self, _size: u64) -> Result<(), DiskError> {
        Err(DiskError::Write(io::Error::new(
            io::ErrorKind::Unsupported,
            "this disk cannot be resized while it is open",
        )))
    }

    /// Lets the server downcast the disk, to reach the backend that it wraps.
    #[doc(hidden)]
    fn as_any(&self) -> Option<&dyn Any> {
        None
    }

    /// Writes all of `bufs` consecutively at `offset`. The data is visible to later reads, and durable after
    /// the next [`Disk::flush`].
    ///
    /// # Errors
    /// [`DiskError::Write`] or [`DiskError::NoSpace`] if the host write fails; [`DiskError::ReadOnly`] or
    /// [`DiskError::Poisoned`] if the disk rejects writes.
    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError>;

    /// Zeroes a range. With `may_deallocate`, whole allocation units may be freed in the image, and smaller
    /// parts in the host file. Otherwise the range stays allocated where the host supports that.
    ///
    /// # Errors
    /// As [`Disk::write_at`].
    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError>;

    /// Deallocates a range where possible. It then reads as zero if [`Disk::discard_zeroes`], and is
    /// undefined otherwise.
    ///
    /// # Errors
    /// As [`Disk::write_at`].
    fn discard(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        self.write_zeroes(offset, len, true)
    }

    /// Whether a range reads as zero after [`Disk::discard`] (LBPRZ). Like the geometry, it does not change
    /// and does not block.
    fn discard_zeroes(&self) -> bool {
        true
    }

    /// Waits until every write, zeroing and discard that completed before the call is on stable storage.
    ///
    /// # Errors
    /// As [`Disk::write_at`].
    fn flush(&self) -> Result<(), DiskError>;

    /// Whether a process crash would lose completed writes, because they exist only in this process's memory
    /// until the next flush.
    fn is_volatile(&self) -> bool {
        false
    }

    /// Returns an ID for the disk's write cache. The ID may stay the same across a process restart only if
    /// both conditions hold: no completed write can have been lost, and a flush by the new process also makes
    /// the old process's writes durable. Must not block.
    fn cache_id(&self) -> Option<NonZeroU128> {
        None
    }

    /// Changes [`Disk::cache_id`], for a simulated power loss.
    fn reset_cache_id(&self) {}

    /// Returns the allocation status at `offset` and the length of that run, which is non-zero and at most
    /// `len`.
    ///
    /// # Errors
    /// As [`Disk::read_at`].
    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError>;

    /// Returns whether this file, rather than a parent, supplies the content at `offset`, and the length of
    /// that run, which is non-zero and at most `len`.
    ///
    /// # Errors
    /// As [`Disk::read_at`].
    fn holds(&self, _offset: u64, len: u64) -> Result<(bool, u64), DiskError> {
        Ok((true, len))
    }

    /// The number of files in the chain, including this one.
    fn chain_depth(&self) -> usize {
        1
    }

    /// The top file of the chain, if it is a VHD.
    #[doc(hidden)]
    fn vhd_layer(&self) -> Option<Arc<VhdLayer>> {
        None
    }

    /// Flushes and shuts the image down cleanly. Later operations fail.
    ///
    /// # Errors
    /// As [`Disk::flush`].
    fn close(&self) -> Result<(), DiskError>;
}
