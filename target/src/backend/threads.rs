//! Read and write jobs, and their execution on a thread pool, which works with any disk on any host.

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use smallvec::SmallVec;

use super::buffer::Buffer;
use super::flush_queue::FlushQueue;
use super::pool::Pool;
use super::request::Completer;
use crate::image::{Disk, DiskError};

/// A submitted read or write.
///
/// Only jobs refer to the disk, not threads, and a job drops its reference before it completes. The disk and
/// its file lock are therefore released as soon as the last user drops it.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) offset: u64,
    pub(super) op: Op,
}

#[derive(Debug)]
pub(super) enum Op {
    Read { len: usize, done: Completer<Buffer>, queued: QueuedRead },
    Write { data: Vec<Bytes>, fua: bool, done: Completer<()> },
}

/// Counts a read that did not complete inline, until it is dropped.
#[derive(Debug)]
pub(super) struct QueuedRead(Arc<AtomicUsize>);

impl QueuedRead {
    pub(super) fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count.clone())
    }
}

impl Drop for QueuedRead {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The thread pool of a LUN with its flush queue.
#[derive(Clone, Debug)]
pub(super) struct Threads {
    pub(super) pool: Pool,
    pub(super) flushes: Arc<FlushQueue>,
}

impl Threads {
    pub(super) fn new() -> Self {
        let pool = Pool::new();
        Self { flushes: FlushQueue::new(pool.clone()), pool }
    }

    /// Runs a job with blocking calls.
    pub(super) fn run(&self, job: Job) {
        let threads = self.clone();
        self.pool.spawn(move |thread| {
            let mut read = None;
            let result = match &job.op {
                Op::Read { len, .. } => thread
                    .map_err(DiskError::Read)
                    .and_then(|()| job.disk.read_at(read.insert(Buffer::new(*len)), job.offset)),
                Op::Write { data, .. } => {
                    thread.map_err(DiskError::Write).and_then(|()| write(&*job.disk, job.offset, data))
                }
            };
            threads.complete(job, result.map(|()| read));
        });
    }

    /// Completes a job whose data has been transferred. `result` holds the buffer of a read. A FUA write
    /// moves on to the flush queue.
    pub(super) fn complete(&self, Job { disk, op, .. }: Job, result: Result<Option<Buffer>, DiskError>) {
        match op {
            Op::Read { done, queued, .. } => {
                drop((disk, queued));
                let missing = || DiskError::Read(std::io::ErrorKind::UnexpectedEof.into());
                done.complete(result.and_then(|data| data.ok_or_else(missing)));
            }
            Op::Write { fua: true, done, .. } if result.is_ok() => self.flushes.push(disk, done),
            Op::Write { data, done, .. } => {
                drop((disk, data));
                done.complete(result.map(drop));
            }
        }
    }
}

pub(super) fn write(disk: &dyn Disk, offset: u64, data: &[Bytes]) -> Result<(), DiskError> {
    let slices: SmallVec<[_; 4]> = data.iter().map(|part| IoSlice::new(part)).collect();
    disk.write_at(&slices, offset)
}
