//! Reading and writing a LUN.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::broadcast;

use super::claim::Held;
use super::partial_blocks::{ByteAccess, WriteLocks};
use super::writers::Writer;
use super::{DiskFile, Error, ErrorKind, Options};
use crate::block::multipath::Multipath;
use crate::block::{Answer, BlockDevice, Cause, Event, ExtentsAnswer, Geometry, Io, IoError, Lun, Refreshed};
use crate::cluster::claim::driver::Claimed;
#[cfg(feature = "nbd")]
use crate::nbd::Remote;

/// An open LUN, which reconnects and resends requests when its connection breaks.
///
/// Offsets and lengths are in bytes, and can have any value within the disk. A request that needs several
/// commands is not atomic. Concurrent requests complete in any order, and dropping a request's future aborts it.
/// [`file`](Self::file) adds a position and tokio's I/O traits.
///
/// A write that begins or ends within a [block](Self::block_size) reads that block and writes it back whole.
/// Clones take turns at this, but other nodes do not, so only one node may write to a block at a time. After a
/// crash, the rest of the block has its old content, unless the storage behind the target tears single blocks.
///
/// Clones share the session, which ends when the last one is dropped. A resent write can overwrite another
/// node's newer write, so use a [`Claim`](super::Claim) if several nodes write to the LUN.
pub struct Disk {
    backend: Backend,
    writer: Arc<Writer>,
    locks: Arc<WriteLocks>,
}

impl Clone for Disk {
    fn clone(&self) -> Self {
        Self { backend: self.backend.clone(), writer: self.writer.child(), locks: self.locks.clone() }
    }
}

#[derive(Clone)]
pub(super) enum Backend {
    Lun(Lun),
    Multipath(Multipath),
    /// One of a claim's disks, by its index.
    Claim(Arc<Held>, usize),
    /// A disk that a successor expects.
    Expected(Claimed),
    /// A disk that the process which has started this one serves over NBD.
    #[cfg(feature = "nbd")]
    Given(Remote),
}

impl Backend {
    fn device(&self) -> &dyn BlockDevice {
        match self {
            Self::Lun(lun) => lun,
            Self::Multipath(paths) => paths,
            Self::Claim(held, index) => &held.set.disks()[*index],
            Self::Expected(disk) => disk,
            #[cfg(feature = "nbd")]
            Self::Given(remote) => remote,
        }
    }

    /// Every request needs this, so it avoids copying the whole geometry where that is possible.
    fn block_len(&self) -> u32 {
        match self {
            Self::Lun(lun) => lun.block_len(),
            Self::Claim(held, index) => held.set.disks()[*index].lun().block_len(),
            _ => self.device().geometry().block_len,
        }
    }

    fn submit(&self, io: Io) -> Answer {
        match self {
            Self::Claim(held, index) => held.submit(*index, io),
            _ => self.device().submit(io),
        }
    }
}

impl Disk {
    pub(super) fn new(backend: Backend) -> Self {
        Self { backend, writer: Arc::default(), locks: Arc::default() }
    }

    /// Opens `iscsi://[user[%password]@]host[:port]/target/lun` with the default [`Options`].
    pub async fn open(url: &str) -> Result<Self, Error> {
        Options::new(url).open().await
    }

    /// The size in bytes. After the LUN has grown, it is updated by the next request or by
    /// [`BlockDevice::refresh`].
    #[must_use]
    pub fn size(&self) -> u64 {
        self.geometry().size
    }

    /// The logical block size in bytes.
    #[must_use]
    pub fn block_size(&self) -> u32 {
        self.backend.block_len()
    }

    /// Returns a clone of this disk with a position, which starts at zero.
    #[must_use]
    pub fn file(&self) -> DiskFile {
        DiskFile::new(self.clone())
    }

    /// Reads `len` bytes.
    pub async fn read(&self, offset: u64, len: u64) -> Result<Bytes, Error> {
        self.bytes().read(offset, len).await.map_err(|error| self.explain(error))
    }

    /// Writes data, which becomes durable with the next [`flush`](Self::flush).
    pub async fn write(&self, offset: u64, data: impl Into<Bytes>) -> Result<(), Error> {
        self.bytes().write(offset, data.into(), false).await.map_err(|error| self.explain(error))
    }

    /// Writes data and waits until it is on stable storage (FUA).
    pub async fn write_durable(&self, offset: u64, data: impl Into<Bytes>) -> Result<(), Error> {
        self.bytes().write(offset, data.into(), true).await.map_err(|error| self.explain(error))
    }

    /// Makes all completed writes durable, or fails with [`WritesLost`](super::ErrorKind::WritesLost).
    ///
    /// If the target may have lost writes, the next flush fails, and so does the next flush of every clone
    /// that had unflushed writes. An exclusive claim rewrites lost data itself; see
    /// [`Options::replay_buffer`].
    pub async fn flush(&self) -> Result<(), Error> {
        self.submit(Io::Flush).await.map(drop).map_err(|error| self.explain(error))
    }

    /// Zeroes `len` bytes, deallocating them where possible.
    pub async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), Error> {
        self.bytes().write_zeroes(offset, len).await.map_err(|error| self.explain(error))
    }

    /// Atomically and durably replaces `expected` with `data`, or fails with
    /// [`Miscompare`](super::ErrorKind::Miscompare). Both must be whole blocks.
    ///
    /// If the response is lost, the blocks are read back to find out whether the write happened. For that to
    /// be reliable, write values that never repeat, such as counters.
    pub async fn compare_and_write(
        &self,
        offset: u64,
        expected: impl Into<Bytes>,
        data: impl Into<Bytes>,
    ) -> Result<(), Error> {
        let data = data.into();
        let len = data.len() as u64;
        let io = Io::CompareAndWrite { offset, expected: expected.into(), data };
        self.bytes().change_blocks(offset, len, io).await.map_err(|error| self.explain(error))
    }

    /// Waits for outstanding requests and logs out, without flushing. This ends a claim for all its disks,
    /// which stay reserved for this node.
    pub async fn close(&self) {
        match &self.backend {
            Backend::Lun(lun) => lun.close().await,
            Backend::Multipath(paths) => paths.close().await,
            Backend::Claim(held, _) => held.close().await,
            Backend::Expected(disk) => disk.close().await,
            // The session belongs to the process that serves the disk.
            #[cfg(feature = "nbd")]
            Backend::Given(_) => {}
        }
    }

    fn bytes(&self) -> ByteAccess<'_, Self> {
        ByteAccess { device: self, block_len: self.block_size().max(1).into(), locks: &self.locks }
    }

    fn explain(&self, error: IoError) -> Error {
        match (&self.backend, &error.cause) {
            // RESERVATION CONFLICT always means that this node has lost its claim. Report that now, even if
            // the claim's background task has not yet processed the conflict.
            (Backend::Claim(..), Cause::ReservationConflict) => Error::new(ErrorKind::ClaimLost, error),
            // The request has waited for the whole path timeout. The claim's own timer may be a moment behind,
            // but the service must find the claim lost when it sees this error.
            (Backend::Claim(held, _), Cause::Lost(_))
                if Error::from(error.clone()).kind() == ErrorKind::Unreachable =>
            {
                held.give_up(error.cause.to_string());
                Error::new(ErrorKind::ClaimLost, error)
            }
            _ => error.into(),
        }
    }
}

impl BlockDevice for Disk {
    fn geometry(&self) -> Geometry {
        self.backend.device().geometry()
    }

    fn refresh(&self) -> Refreshed {
        self.backend.device().refresh()
    }

    fn submit(&self, io: Io) -> Answer {
        if matches!(io, Io::Flush) {
            let backend = self.backend.clone();
            self.writer.flush(move || backend.submit(io))
        } else if io.changes_data() && !io.is_durable() {
            self.writer.write(|| self.backend.submit(io))
        } else {
            self.backend.submit(io)
        }
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.backend.device().extents(range)
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.backend.device().events()
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Geometry { identity, size, .. } = self.geometry();
        f.debug_struct("Disk").field("identity", &identity).field("size", &size).finish_non_exhaustive()
    }
}
