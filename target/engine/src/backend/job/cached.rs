//! Several short reads and writes of the page cache in one call on the event loop.
//!
//! The call only tries: what it skips, the caller submits as ordinary requests. If a transfer hangs, the
//! caller gets the outcomes of the others as soon as the standby thread has taken over the loop.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::super::buffer::Buffer;
use super::super::request::{Completer, Request};
use super::{CACHED_WRITE_MAX, Queues, write};
use crate::image::{Disk, DiskError};
use crate::reactor::{self, Call};

/// The longest transfer in a batch. Copying a longer one costs more than a request of its own.
pub(crate) const BATCHED_LEN_MAX: usize = CACHED_WRITE_MAX;

/// A read, or a write without FUA.
#[derive(Debug)]
pub(crate) enum Transfer {
    Read { offset: u64, len: u32 },
    Write { offset: u64, data: Vec<Bytes> },
}

/// What became of a [`Transfer`].
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The data is the next `len` bytes of [`Outcomes::data`].
    Read {
        offset: u64,
        len: u32,
    },
    Written(Result<(), DiskError>),
    /// It would have waited, and has had no effect.
    Skipped(Transfer),
    /// It is still running. The request ends with `Written` or `Skipped`.
    Running(Box<Request<Self>>),
}

impl Outcome {
    /// The outcome if the batch's buffer cannot be delivered: a read must be repeated.
    fn without_data(self) -> Self {
        match self {
            Self::Read { offset, len } => Self::Skipped(Transfer::Read { offset, len }),
            other => other,
        }
    }
}

/// The result of a batch.
#[derive(Debug)]
pub(crate) struct Outcomes {
    /// In the order of the transfers.
    pub(crate) each: Vec<Outcome>,
    /// The data of all successful reads.
    pub(crate) data: Buffer,
}

/// Access to a disk that uses the host's page cache.
#[derive(Debug)]
pub struct CachedIo {
    disk: Arc<dyn Disk>,
    queues: Arc<Queues>,
}

impl CachedIo {
    /// Returns `None` if the disk bypasses the page cache.
    pub(in super::super) fn new(disk: &Arc<dyn Disk>, queues: &Arc<Queues>) -> Option<Self> {
        let storage = disk.storage();
        queues.pool.set_storage(storage);
        (!storage.is_direct).then(|| Self { disk: disk.clone(), queues: queues.clone() })
    }

    /// Whether a read of `len` bytes is worth trying.
    pub(crate) fn takes_read(&self, len: usize) -> bool {
        len <= BATCHED_LEN_MAX && !self.queues.cached_reads.any()
    }

    /// Whether a write of `len` bytes is worth trying.
    pub(crate) fn takes_write(&self, len: usize) -> bool {
        len <= BATCHED_LEN_MAX && !self.queues.cached_writes.is_skipping()
    }

    /// Tries the transfers one after another. No write may overlap another of them.
    pub(crate) async fn submit(self, transfers: impl Iterator<Item = Transfer>) -> Outcomes {
        let mut read_len = 0;
        let each = transfers
            .inspect(|transfer| read_len += if let Transfer::Read { len, .. } = transfer { *len } else { 0 })
            .map(|transfer| Some(Outcome::Skipped(transfer)))
            .collect();
        let (done, request) = Request::pending();
        let progress = Arc::new(Mutex::new(Progress { each, done: Some(done), late: None }));
        let storage = self.queues.pool.storage();
        let reporter = || Reporter { progress: progress.clone(), storage };
        reactor::defer(Box::new(Transfers { io: self, read_len: read_len as usize, reporter: reporter() }));
        // The loop gets to this second call even if the first one hangs.
        reactor::defer(Box::new(reporter()));
        drop(progress);
        // A `Reporter` completes the request at the latest when it is dropped.
        request.await.unwrap_or_else(|_| Outcomes { each: Vec::new(), data: Vec::new().into() })
    }

    fn attempt(&self, transfer: Transfer, unfilled: &mut &mut [u8]) -> Outcome {
        let Self { disk, queues } = self;
        match transfer {
            Transfer::Read { offset, len } => {
                let is_read = self.takes_read(len as usize)
                    && queues.read_cached(&**disk, &mut unfilled[..len as usize], offset);
                if is_read {
                    *unfilled = &mut std::mem::take(unfilled)[len as usize..];
                    return Outcome::Read { offset, len };
                }
            }
            Transfer::Write { offset, ref data } => {
                if let Some(result) = queues.cached_writes.attempt(|| write(&**disk, offset, data)) {
                    return Outcome::Written(result);
                }
            }
        }
        Outcome::Skipped(transfer)
    }
}

struct Progress {
    /// `None` for the transfer that is running. Empty once the outcomes have been reported.
    each: Vec<Option<Outcome>>,
    done: Option<Completer<Outcomes>>,
    /// Completes the transfer that was reported as [`Outcome::Running`].
    late: Option<Completer<Outcome>>,
}

/// Reports the outcomes so far when it is dropped, unless they have been reported.
struct Reporter {
    progress: Arc<Mutex<Progress>>,
    storage: u64,
}

impl Reporter {
    fn report(&self, data: Option<Buffer>) {
        let mut progress = self.progress.lock();
        let Some(done) = progress.done.take() else { return };
        let each = std::mem::take(&mut progress.each).into_iter().map(|outcome| match outcome {
            Some(outcome) if data.is_some() => outcome,
            Some(outcome) => outcome.without_data(),
            None => {
                let (late, request) = Request::pending();
                progress.late = Some(late);
                Outcome::Running(Box::new(request))
            }
        });
        let each = each.collect();
        drop(progress);
        done.complete(Ok(Outcomes { each, data: data.unwrap_or_else(|| Vec::new().into()) }));
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.report(None);
    }
}

impl Call for Reporter {
    fn storage(&self) -> u64 {
        self.storage
    }

    fn run(self: Box<Self>, _: bool) {}

    fn hand_over(self: Box<Self>) {}
}

/// The call that makes the transfers. Like a job, it releases the disk before it reports.
struct Transfers {
    io: CachedIo,
    read_len: usize,
    reporter: Reporter,
}

impl Call for Transfers {
    fn storage(&self) -> u64 {
        self.reporter.storage
    }

    fn run(self: Box<Self>, _: bool) {
        let Self { io, read_len, reporter } = *self;
        let mut data = Buffer::new(read_len);
        let mut unfilled = &mut data[..];
        let mut progress = reporter.progress.lock();
        for at in 0..progress.each.len() {
            let Some(Outcome::Skipped(transfer)) = progress.each[at].take() else { break };
            drop(progress);
            let outcome = io.attempt(transfer, &mut unfilled);
            progress = reporter.progress.lock();
            if let Some(late) = progress.late.take() {
                drop((progress, io));
                return late.complete(Ok(outcome.without_data()));
            }
            progress.each[at] = Some(outcome);
        }
        drop((progress, io));
        let filled = read_len - unfilled.len();
        // Free the room of skipped reads, whose share of the memory budget goes to their own buffers.
        reporter.report(Some(if filled < read_len { data[..filled].to_vec().into() } else { data }));
    }

    fn hand_over(self: Box<Self>) {}
}
