//! The backend of a [`Disk`].
//!
//! | request | where it runs |
//! |---|---|
//! | short read that hits the page cache | inline |
//! | read or write of a range that the disk maps to its file | io_uring |
//! | flush, and the second half of a FUA write | flush queue |
//! | everything else | thread pool |

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::buffer::Buffer;
use super::interface::Backend;
use super::request::Request;
use super::ring::{self, Ring};
use super::threads::{Job, Op, QueuedRead, Threads, write};
use crate::image::{BlockStatus, Disk, DiskError, Geometry};

/// Longest read that is tried inline. Copying more would delay the other connections of the thread.
const INLINE_READ_MAX: usize = 1 << 20;

/// How a server reads and writes files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum IoEngine {
    /// io_uring where the host allows it, otherwise threads.
    #[default]
    Auto,
    /// Blocking system calls on a thread pool.
    Threads,
}

impl IoEngine {
    /// Why [`IoEngine::Auto`] uses threads on this host; `None` if it uses io_uring.
    #[must_use]
    pub fn io_uring_error() -> Option<&'static std::io::Error> {
        ring::unavailable()
    }
}

pub(super) struct DiskBackend {
    disk: Arc<dyn Disk>,
    threads: Threads,
    ring: Option<Arc<Ring>>,
    queued_reads: Arc<AtomicUsize>,
}

impl std::fmt::Debug for DiskBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskBackend").field("disk", &self.disk).finish_non_exhaustive()
    }
}

impl DiskBackend {
    pub(super) fn new(disk: Arc<dyn Disk>, engine: IoEngine) -> Self {
        let threads = Threads::new();
        let uses_ring = engine == IoEngine::Auto && ring::unavailable().is_none();
        let ring = uses_ring.then(|| Ring::new(threads.clone()));
        Self { disk, threads, ring, queued_reads: Arc::default() }
    }

    fn ring(&self) -> Option<&Arc<Ring>> {
        self.ring.as_ref().filter(|_| self.disk.has_extents())
    }

    fn submit(&self, offset: u64, op: Op) {
        let job = Job { disk: self.disk.clone(), offset, op };
        match self.ring() {
            Some(ring) => ring.submit(job),
            None => self.threads.run(job),
        }
    }

    fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk) -> Result<T, DiskError> + Send + 'static,
    ) -> Request<T> {
        let disk = self.disk.clone();
        self.threads.pool.run(move || work(&*disk))
    }

    fn read_inline(&self, offset: u64, len: usize) -> Option<Buffer> {
        // While reads are waiting for the device, the next one probably misses too. A miss costs a system
        // call and starts read-ahead, which is best kept off a runtime thread when the device is slow.
        if len > INLINE_READ_MAX || self.queued_reads.load(Ordering::Relaxed) > 0 {
            return None;
        }
        let mut data = Buffer::new(len);
        // Errors are ignored here: the queued read that follows reports them.
        matches!(self.disk.read_cached_at(&mut data, offset), Ok(true)).then_some(data)
    }
}

impl Backend for DiskBackend {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }

    fn engine(&self) -> &'static str {
        if self.ring().is_some_and(|ring| ring.is_working()) { "io_uring" } else { "threads" }
    }

    fn read(&self, offset: u64, len: usize) -> Request<Buffer> {
        if let Some(data) = self.read_inline(offset, len) {
            return Request::ready(Ok(data));
        }
        let (done, request) = Request::pending();
        self.submit(offset, Op::Read { len, done, queued: QueuedRead::new(&self.queued_reads) });
        request
    }

    fn write(&self, offset: u64, data: Vec<Bytes>, fua: bool) -> Request<()> {
        let (done, request) = Request::pending();
        self.submit(offset, Op::Write { data, fua, done });
        request
    }

    fn emulates_fua(&self) -> bool {
        true
    }

    fn flush(&self) -> Request<()> {
        let (completer, request) = Request::pending();
        self.threads.flushes.push(self.disk.clone(), completer);
        request
    }

    fn unmap(&self, offset: u64, len: u64) -> Request<()> {
        self.on_thread(move |disk| disk.discard(offset, len))
    }

    fn unmap_zeroes(&self) -> bool {
        self.disk.discard_zeroes()
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_unmap: bool) -> Request<()> {
        self.on_thread(move |disk| disk.write_zeroes(offset, len, may_unmap))
    }

    fn compare_and_write(
        &self,
        offset: u64,
        expected: Vec<Bytes>,
        data: Vec<Bytes>,
        fua: bool,
    ) -> Request<Option<u64>> {
        self.on_thread(move |disk| {
            let expected = expected.concat();
            let mut found = Buffer::new(expected.len());
            disk.read_at(&mut found, offset)?;
            if let Some(at) = found.iter().zip(&expected).position(|(found, expected)| found != expected) {
                return Ok(Some(at as u64));
            }
            write(disk, offset, &data)?;
            if fua {
                disk.flush()?;
            }
            Ok(None)
        })
    }

    fn block_status(&self, offset: u64, len: u64) -> Request<(BlockStatus, u64)> {
        self.on_thread(move |disk| disk.block_status(offset, len))
    }

    fn resize(&self, size: u64) -> Request<()> {
        self.on_thread(move |disk| disk.resize(size))
    }

    fn is_volatile(&self) -> Request<bool> {
        self.on_thread(|disk| Ok(disk.is_volatile()))
    }
}
