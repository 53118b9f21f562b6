//! A LUN's io_uring and the thread that drives it.
//!
//! Each LUN has its own thread because the kernel's workers belong to the submitting thread: with a shared
//! one, writes that hang on one file would hold up others (io-wq serialises buffered writes whose inodes hash
//! alike). The thread starts with the first request and exits when idle.
//!
//! A request that has no [`Extent`](crate::image::Extent), is transferred only in part or is rejected by
//! io_uring itself is retried on the thread pool.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::task::Wake;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;

use super::batch::{self, Batch};
use super::buffer::Buffer;
use super::threads::{Job, Op, Threads};
use super::uring::{self, Finished, Transfer, Uring};
use crate::image::{Access, DiskError};

const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum requests and bytes per submission. The kernel copies cached data and starts device reads during
/// the call, which delays completions.
const SUBMIT_REQUESTS: usize = 8;
const SUBMIT_BYTES: usize = 512 << 10;

/// How long to use the thread pool after a ring failed to start for lack of threads, descriptors or memory.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// Pause after the kernel refused a submission, usually for lack of memory.
const SUBMIT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The thread makes no deep calls.
const STACK_SIZE: usize = 256 << 10;

/// Why this host offers no io_uring; `None` if it does.
pub(super) fn unavailable() -> Option<&'static io::Error> {
    static PROBE: LazyLock<Option<io::Error>> = LazyLock::new(|| uring::setup().err());
    PROBE.as_ref()
}

pub(super) struct Ring {
    threads: Threads,
    state: Mutex<State>,
    /// The last start failed.
    failed: AtomicBool,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    /// The eventfd that wakes the thread, while it is running.
    doorbell: Option<Arc<OwnedFd>>,
    /// The thread will check the queue without another wake-up.
    notified: bool,
    failed_at: Option<Instant>,
}

impl Ring {
    pub(super) fn new(threads: Threads) -> Arc<Self> {
        Arc::new(Self { threads, state: Mutex::default(), failed: AtomicBool::new(false) })
    }

    /// False while the thread pool runs every job, because the ring could not be started.
    pub(super) fn is_working(&self) -> bool {
        !self.failed.load(Ordering::Relaxed)
    }

    pub(super) fn submit(self: &Arc<Self>, job: Job) {
        let mut state = self.lock();
        if state.failed_at.is_some_and(|at| at.elapsed() < RESTART_DELAY) {
            drop(state);
            return self.threads.run(job);
        }
        state.queue.push_back(job);
        if !std::mem::replace(&mut state.notified, true) {
            drop(state);
            batch::wake(self.clone().into());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let doorbell = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let (ring, own) = (self.clone(), doorbell.clone());
        let thread = std::thread::Builder::new().name("lun-uring".into()).stack_size(STACK_SIZE);
        thread.spawn(move || match Uring::new(own) {
            Ok(uring) => ring.drive(uring),
            Err(error) => ring.failed_to_start(&error),
        })?;
        (state.doorbell, state.failed_at) = (Some(doorbell), None);
        Ok(())
    }

    fn failed_to_start(&self, error: &io::Error) {
        if !self.failed.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error, "cannot set up io_uring for a LUN; it uses threads meanwhile");
        }
        let mut state = self.lock();
        (state.doorbell, state.notified, state.failed_at) = (None, false, Some(Instant::now()));
        let queue = std::mem::take(&mut state.queue);
        drop(state);
        queue.into_iter().for_each(|job| self.threads.run(job));
    }

    fn drive(&self, mut uring: Uring<Job>) {
        self.failed.store(false, Ordering::Relaxed);
        let (mut backlog, mut finished) = (VecDeque::new(), Vec::new());
        let mut timed_out = false;
        loop {
            {
                let mut state = self.lock();
                if timed_out && state.queue.is_empty() {
                    (state.doorbell, state.notified) = (None, false);
                    return;
                }
                backlog.append(&mut state.queue);
                state.notified = false;
            }
            self.queue_batch(&mut uring, &mut backlog);
            let timeout = if !backlog.is_empty() && uring.has_room() {
                Some(Duration::ZERO)
            } else {
                (uring.in_flight() == 0).then_some(IDLE_TIMEOUT)
            };
            timed_out = match uring.wait(timeout) {
                Ok(woken) => !woken && timeout == Some(IDLE_TIMEOUT),
                Err(error) => {
                    tracing::debug!(%error, "io_uring submission failed; retrying");
                    std::thread::sleep(SUBMIT_RETRY_DELAY);
                    false
                }
            };
            uring.reap(&mut finished);
            let _batch = Batch::begin();
            finished.drain(..).for_each(|finished| self.finish(finished));
        }
    }

    fn queue_batch(&self, uring: &mut Uring<Job>, backlog: &mut VecDeque<Job>) {
        let _batch = Batch::begin();
        let (mut requests, mut bytes) = (0, 0);
        while requests < SUBMIT_REQUESTS
            && bytes < SUBMIT_BYTES
            && uring.has_room()
            && let Some(job) = backlog.pop_front()
        {
            (requests, bytes) = (requests + 1, bytes + len_of(&job));
            // A panic drops the job, which fails its request.
            drop(catch_unwind(AssertUnwindSafe(|| self.queue(uring, job))));
        }
    }

    fn queue(&self, uring: &mut Uring<Job>, job: Job) {
        let access = if matches!(job.op, Op::Read { .. }) { Access::ReadOnly } else { Access::ReadWrite };
        let Some(extent) = job.disk.map(job.offset, len_of(&job) as u64, access) else {
            return self.threads.run(job);
        };
        let transfer = match (&job.op, extent.alignment()) {
            (Op::Read { len, .. }, alignment) => Transfer::Read(Buffer::aligned(*len, alignment)),
            (Op::Write { data, .. }, 1) => Transfer::Write(data.iter().cloned().collect()),
            (Op::Write { data, .. }, alignment) => {
                Transfer::Write([Buffer::gather(data, alignment).freeze(())].into_iter().collect())
            }
        };
        if let Err(job) = uring.push(extent, transfer, job) {
            self.threads.run(job);
        }
    }

    fn finish(&self, Finished { read, result, context: job }: Finished<Job>) {
        let is_transient = |error: &io::Error| {
            let transient = [Errno::AGAIN, Errno::INTR, Errno::CANCELED, Errno::INVAL, Errno::OPNOTSUPP];
            Errno::from_io_error(error).is_some_and(|errno| transient.contains(&errno))
        };
        match result {
            Ok(transferred) if transferred == len_of(&job) => self.threads.complete(job, Ok(read)),
            // Do not retry: some file systems report an earlier failure only once, and a retry would hide it.
            Err(error) if !is_transient(&error) => {
                let error = if read.is_some() { DiskError::Read(error) } else { DiskError::of_write(error) };
                self.threads.complete(job, Err(error));
            }
            _ => self.threads.run(job),
        }
    }
}

impl Wake for Ring {
    /// Wakes or starts the thread to check the queue.
    fn wake(self: Arc<Self>) {
        let mut state = self.lock();
        if let Some(doorbell) = state.doorbell.clone() {
            drop(state);
            // The write fails only if the eventfd counter overflows, after 2^64 calls.
            let _ = rustix::io::write(&*doorbell, &1_u64.to_ne_bytes());
        } else if !state.queue.is_empty()
            && let Err(error) = self.start(&mut state)
        {
            drop(state);
            self.failed_to_start(&error);
        }
    }
}

fn len_of(job: &Job) -> usize {
    match &job.op {
        Op::Read { len, .. } => *len,
        Op::Write { data, .. } => data.iter().map(Bytes::len).sum(),
    }
}
