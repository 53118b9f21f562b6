//! Reads and writes of a [`Disk`], and the choice of the thread that performs them.

pub(crate) mod cached;

use std::io::IoSlice;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::backoff::{Backoff, Skips};
use super::buffer::Buffer;
use super::direct_reads::DirectReads;
use super::flush_queue::FlushQueue;
use super::pool::Pool;
use super::request::Completer;
use super::ring::{self, RingJob};
use super::uring::Transfer;
use crate::image::{Access, Disk, DiskError, Extent};
use crate::reactor::{self, Call};

/// Maximum length of a read or write that may run directly on an event loop.
pub(super) const INLINE_MAX: usize = 1 << 20;

/// The longest cached write that runs on the event loop. Longer writes go to a thread, so that the loop can
/// keep receiving requests.
const CACHED_WRITE_MAX: usize = 32 << 10;

/// Copying a read of this length costs about as much as sending it, so threads share that work with the loop.
const LONG_READ: usize = 512 << 10;

/// How many of a LUN's long reads are left to threads. With more, the loop waits for them.
const LONG_READ_THREADS: usize = 2;

/// After a cache miss, this many reads go straight to a thread. Trying the cache first would probably miss
/// again, and would start read-ahead.
pub(super) const SKIPS_AFTER_MISS: u32 = 64;

/// A cached write that takes longer than this is assumed to have waited for a device.
const CACHED_WRITE_TIME: Duration = Duration::from_micros(200);

/// The usual block size of a host file system.
const HOST_BLOCK: u64 = 4096;

/// The queues and dispatch heuristics shared by the jobs of one LUN.
#[derive(Debug)]
pub(super) struct Queues {
    pub(super) pool: Pool,
    pub(super) flushes: Arc<FlushQueue>,
    pub(super) uses_ring: bool,
    cached_reads: Skips,
    direct_reads: DirectReads,
    long_reads: Arc<Semaphore>,
    cached_writes: Backoff,
    lone_transfers: Backoff,
}

impl Queues {
    pub(super) fn new(pool: Pool, uses_ring: bool) -> Arc<Self> {
        Arc::new(Self {
            flushes: FlushQueue::new(pool.clone()),
            pool,
            uses_ring,
            cached_reads: Skips::default(),
            direct_reads: DirectReads::new(),
            long_reads: Arc::new(Semaphore::new(LONG_READ_THREADS)),
            cached_writes: Backoff::new(CACHED_WRITE_TIME),
            lone_transfers: Backoff::new(reactor::TICK),
        })
    }

    /// Fills `data` from the page cache, or returns false. The queued read that follows reports any error.
    fn read_cached(&self, disk: &dyn Disk, data: &mut [u8], offset: u64) -> bool {
        let is_hit = matches!(disk.read_cached_at(data, offset), Ok(true));
        if !is_hit {
            self.cached_reads.set(SKIPS_AFTER_MISS);
        }
        is_hit
    }
}

/// A submitted read or write.
///
/// Only jobs refer to the disk, not threads, and a job drops its reference before it completes. The disk and
/// its file lock are therefore released as soon as the last user drops it.
#[derive(Debug)]
pub(super) struct Job {
    disk: Arc<dyn Disk>,
    queues: Arc<Queues>,
    offset: u64,
    len: usize,
    is_direct: bool,
    /// Whether this is a direct read of an image that uses the page cache.
    is_redirected: bool,
    op: Op,
}

#[derive(Debug)]
pub(super) enum Op {
    Read { done: Completer<Buffer> },
    Write { data: Vec<Bytes>, fua: bool, done: Completer<()> },
}

impl Job {
    pub(super) fn submit(disk: Arc<dyn Disk>, queues: Arc<Queues>, offset: u64, len: usize, op: Op) {
        let storage = disk.storage();
        queues.pool.set_storage(storage);
        let is_miss =
            matches!(op, Op::Read { .. }) && (queues.cached_reads.take() | queues.direct_reads.expects(len));
        let is_direct = storage.is_direct;
        let job = Box::new(Self { disk, queues, offset, len, is_direct, is_redirected: false, op });
        if len <= INLINE_MAX && !is_miss { reactor::defer(job) } else { job.hand_over() }
    }

    /// Transfers the data with blocking calls. Returns the buffer of a read.
    fn transfer(&self) -> Result<Option<Buffer>, DiskError> {
        match &self.op {
            Op::Read { .. } => {
                let mut data = Buffer::new(self.len);
                self.disk.read_at(&mut data, self.offset).map(|()| Some(data))
            }
            Op::Write { data, .. } => write(&*self.disk, self.offset, data).map(|()| None),
        }
    }

    /// Before a buffered write, reads any partly overwritten file system blocks into the page cache.
    /// Otherwise the kernel would read them while holding the inode's lock, which serialises such reads.
    fn cache_partial_blocks(&self) {
        if self.is_direct || matches!(self.op, Op::Read { .. }) {
            return;
        }
        let Some(extent) = self.disk.map(self.offset, self.len as u64, Access::ReadWrite) else { return };
        for edge in [extent.offset(), extent.offset() + self.len as u64] {
            if !edge.is_multiple_of(HOST_BLOCK) {
                // Ignore read errors: if the block is unreadable, the write that follows fails too.
                let _ = extent.file().read_at(&mut [0], edge - 1);
            }
        }
    }

    /// Transfers the data now if that is unlikely to wait for a device.
    fn transfer_cached(&self) -> Option<Result<Option<Buffer>, DiskError>> {
        match self.op {
            _ if self.is_direct => None,
            Op::Read { .. } if self.queues.cached_reads.take() => None,
            Op::Read { .. } => {
                let mut data = Buffer::new(self.len);
                self.queues.read_cached(&*self.disk, &mut data, self.offset).then_some(Ok(Some(data)))
            }
            Op::Write { .. } if self.len > CACHED_WRITE_MAX => None,
            Op::Write { .. } => self.queues.cached_writes.attempt(|| self.transfer()),
        }
    }

    /// Returns a permit if this is a long buffered read, and a thread may take it.
    fn long_read_permit(&self) -> Option<OwnedSemaphorePermit> {
        let is_long_read = matches!(self.op, Op::Read { .. }) && self.len >= LONG_READ && !self.is_direct;
        is_long_read.then(|| self.queues.long_reads.clone().try_acquire_owned().ok()).flatten()
    }

    /// Runs the job on the pool, and holds `permit` during the transfer.
    fn spawn(self: Box<Self>, permit: Option<OwnedSemaphorePermit>) {
        self.queues.pool.clone().spawn(move || {
            self.cache_partial_blocks();
            let result = self.transfer();
            drop(permit);
            self.complete(result);
        });
    }
}

impl Call for Job {
    fn storage(&self) -> u64 {
        self.queues.pool.storage()
    }

    fn run(self: Box<Self>, is_alone: bool) {
        if !is_alone && let Some(permit) = self.long_read_permit() {
            return self.spawn(Some(permit));
        }
        let lone = is_alone.then(|| self.queues.lone_transfers.attempt(|| self.transfer())).flatten();
        match lone.or_else(|| self.transfer_cached()) {
            Some(result) => self.complete(result),
            None => self.hand_over(),
        }
    }

    fn hand_over(self: Box<Self>) {
        let access = match self.op {
            Op::Read { .. } => Some(Access::ReadOnly),
            // Use io_uring only for direct writes. It would just hand a buffered write to a kernel thread.
            Op::Write { .. } => self.is_direct.then_some(Access::ReadWrite),
        };
        let access = access.filter(|_| self.queues.uses_ring);
        match access.and_then(|access| self.disk.map(self.offset, self.len as u64, access)) {
            Some(extent) => ring::submit(extent, self),
            None => self.run_on_pool(),
        }
    }
}

impl RingJob for Job {
    fn len(&self) -> usize {
        self.len
    }

    fn prepare(&mut self, extent: &mut Extent) -> Transfer {
        // The backend and each of its jobs have one reference.
        let depth = Arc::strong_count(&self.queues) - 1;
        // Only reads use the ring unless the whole image is direct.
        self.is_redirected =
            !self.is_direct && self.queues.direct_reads.redirect(extent, self.offset, self.len, depth);
        let alignment = extent.alignment();
        match &self.op {
            Op::Read { .. } => Transfer::Read(Buffer::aligned(self.len, alignment)),
            Op::Write { data, .. } => Transfer::Write(Buffer::gather(data, alignment)),
        }
    }

    /// Completes the request. A successful FUA write instead joins the flush queue, which completes it.
    fn complete(mut self: Box<Self>, result: Result<Option<Buffer>, DiskError>) {
        // A direct read also fails for an earlier writeback of other blocks (`filemap_check_errors` in Linux).
        if std::mem::take(&mut self.is_redirected) && result.is_err() {
            return self.run_on_pool();
        }
        let Self { disk, queues, op, .. } = *self;
        match op {
            Op::Read { done } => {
                drop(disk);
                let missing = || DiskError::Read(std::io::ErrorKind::UnexpectedEof.into());
                done.complete(result.and_then(|data| data.ok_or_else(missing)));
            }
            Op::Write { fua: true, done, .. } if result.is_ok() => queues.flushes.push(disk, done),
            Op::Write { data, done, .. } => {
                drop((disk, data));
                done.complete(result.map(drop));
            }
        }
    }

    fn run_on_pool(self: Box<Self>) {
        self.spawn(None);
    }
}

pub(super) fn write(disk: &dyn Disk, offset: u64, data: &[Bytes]) -> Result<(), DiskError> {
    let slices: SmallVec<_, 4> = data.iter().map(|part| IoSlice::new(part)).collect();
    disk.write_at(&slices, offset)
}

#[cfg(test)]
mod tests {
    use parking_lot::RwLock;

    use super::*;
    use crate::backend::Request;
    use crate::image::{BlockStatus, Geometry};

    const FROM_CACHE: u8 = 1;
    const FROM_THREAD: u8 = 2;

    /// A fully cached disk whose data shows how it was read. Blocking reads wait for the lock.
    #[derive(Debug, Default)]
    struct Cached(RwLock<()>);

    impl Disk for Cached {
        fn read_at(&self, buf: &mut [u8], _: u64) -> Result<(), DiskError> {
            drop(self.0.read());
            buf.fill(FROM_THREAD);
            Ok(())
        }
        fn read_cached_at(&self, buf: &mut [u8], _: u64) -> Result<bool, DiskError> {
            buf.fill(FROM_CACHE);
            Ok(true)
        }
        fn geometry(&self) -> Geometry {
            unreachable!()
        }
        fn write_at(&self, _: &[IoSlice<'_>], _: u64) -> Result<(), DiskError> {
            unreachable!()
        }
        fn write_zeroes(&self, _: u64, _: u64, _: bool) -> Result<(), DiskError> {
            unreachable!()
        }
        fn flush(&self) -> Result<(), DiskError> {
            unreachable!()
        }
        fn block_status(&self, _: u64, _: u64) -> Result<(BlockStatus, u64), DiskError> {
            unreachable!()
        }
        fn close(&self) -> Result<(), DiskError> {
            unreachable!()
        }
    }

    #[test]
    fn two_long_cached_reads_at_a_time_go_to_threads() {
        let (disk, queues) = (Arc::new(Cached::default()), Queues::new(Pool::new(), false));
        let read = |len| {
            let (done, request) = Request::pending();
            let (disk, queues, op) = (disk.clone(), queues.clone(), Op::Read { done });
            Box::new(Job { disk, queues, offset: 0, len, is_direct: false, is_redirected: false, op })
                .run(false);
            request
        };
        // The second round needs the permits of the first.
        for _ in 0..2 {
            let gate = disk.0.write();
            let reads = [LONG_READ - 512, LONG_READ, INLINE_MAX, LONG_READ].map(read);
            drop(gate);
            let sources = reads.map(|read| read.wait().unwrap()[0]);
            assert_eq!(sources, [FROM_CACHE, FROM_THREAD, FROM_THREAD, FROM_CACHE]);
        }
    }
}
