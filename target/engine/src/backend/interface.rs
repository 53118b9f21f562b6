//! The interface that every kind of storage implements.

use std::fmt::Debug;
use std::num::NonZeroU128;

use bytes::Bytes;

use super::buffer::Buffer;
use super::job::cached::CachedIo;
use super::request::Request;
use crate::image::{BlockStatus, Geometry};

/// Block storage with an asynchronous interface.
///
/// Each method submits a request and returns without blocking. The [`Request`] is complete already, or
/// completes later. Dropping it cancels nothing: the backend owns the buffers and runs every submitted
/// request to its end. A write must not complete, not even with an error, while it can still change the
/// storage, because fences wait for that completion.
///
/// The caller keeps ranges within [`Geometry::size`] and aligned to [`Geometry::logical_block`]. It never has
/// a write in flight together with another read or write of the same blocks.
pub trait Backend: Send + Sync + Debug {
    /// Size and block sizes.
    fn geometry(&self) -> Geometry;

    /// How I/O is performed, for status output: `io_uring`, `threads`, or a name of the backend's own.
    fn engine(&self) -> &'static str;

    /// Reads `len` bytes. Deallocated blocks read as zero.
    fn read(&self, offset: u64, len: usize) -> Request<Buffer>;

    /// Writes the parts of `data` one after another. With `fua` they are on stable storage at completion,
    /// otherwise after the next flush.
    fn write(&self, offset: u64, data: Vec<Bytes>, fua: bool) -> Request<()>;

    /// Access for batches of short reads and writes, if the backend uses the host's page cache.
    #[doc(hidden)]
    fn cached_io(&self) -> Option<CachedIo> {
        None
    }

    /// Whether the backend implements `fua` as a plain write followed by a flush. If so, the server issues
    /// the flush itself, so that the blocks are not locked during the flush.
    fn emulates_fua(&self) -> bool {
        false
    }

    /// Makes all changes that completed before this call durable.
    fn flush(&self) -> Request<()>;

    /// Releases the space of a range where possible. It never allocates any.
    fn unmap(&self, offset: u64, len: u64) -> Request<()>;

    /// Whether a range reads as zero after [`Backend::unmap`].
    fn unmap_zeroes(&self) -> bool {
        true
    }

    /// Makes a range read as zero. With `may_unmap` its space may be released, otherwise it is kept where
    /// possible.
    fn write_zeroes(&self, offset: u64, len: u64, may_unmap: bool) -> Request<()>;

    /// Writes `data` if the range holds `expected`, which has the same length. Otherwise the result is the
    /// position of the first byte that differs.
    fn compare_and_write(
        &self,
        offset: u64,
        expected: Vec<Bytes>,
        data: Vec<Bytes>,
        fua: bool,
    ) -> Request<Option<u64>>;

    /// The allocation status at `offset`, and the length in bytes of the run with that status: at least one
    /// block, at most `len`.
    fn block_status(&self, offset: u64, len: u64) -> Request<(BlockStatus, u64)>;

    /// Changes the size. [`Backend::geometry`] reports it after completion.
    fn resize(&self, size: u64) -> Request<()>;

    /// Whether completed writes would be lost if this process were killed. The server then flushes in the
    /// background.
    fn is_volatile(&self) -> Request<bool> {
        Request::ready(Ok(false))
    }

    /// See [`Disk::cache_id`](crate::image::Disk::cache_id). Storage on which every completed write is
    /// durable can return a constant.
    fn cache_id(&self) -> Option<NonZeroU128> {
        None
    }

    /// See [`Disk::chain_depth`](crate::image::Disk::chain_depth).
    fn chain_depth(&self) -> usize {
        1
    }

    /// Flushes the storage. The backend may also close its files or connections now, or leave that until it
    /// is dropped.
    fn close(&self) -> Request<()> {
        self.flush()
    }
}
