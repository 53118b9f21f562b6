//! The io_uring of one host file system, and the thread that drives it.
//!
//! Rings are not shared between file systems, because a submission can block and the kernel's workers belong
//! to the submitting thread. The thread starts with the first request and exits when idle.
//!
//! A request that is transferred only in part, or that io_uring itself rejects, is retried on the thread pool.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::Wake;
use std::time::{Duration, Instant};

use lunkeep_host::descriptors;
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;

use super::batch::{self, Batch};
use super::buffer::Buffer;
use super::uring::{self, Finished, Transfer, Uring};
use crate::image::{DiskError, Extent};

const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum requests and bytes per submission. The kernel copies cached data and starts device reads during
/// the call, which delays completions.
const SUBMIT_REQUESTS: usize = 8;
const SUBMIT_BYTES: usize = 512 << 10;

/// How long to use the thread pool after a ring failed to start for lack of threads, descriptors or memory.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// Pause after the kernel refused a submission, usually for lack of memory.
const SUBMIT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A small stack is enough, because the ring's thread has no deep call chains.
const STACK_SIZE: usize = 256 << 10;

/// Why this host offers no io_uring; `None` if it does.
pub(super) fn unavailable() -> Option<&'static io::Error> {
    static PROBE: LazyLock<Option<io::Error>> = LazyLock::new(|| uring::setup().err());
    PROBE.as_ref()
}

/// The rings by device number.
static RINGS: LazyLock<RwLock<FxHashMap<u64, Arc<Ring>>>> = LazyLock::new(RwLock::default);

/// Whether the most recent attempt to start a ring failed.
static FAILED: AtomicBool = AtomicBool::new(false);

/// A read or write that can be run on an io_uring.
pub(super) trait RingJob: Send {
    fn len(&self) -> usize;

    /// Returns the buffer to read into, or the data to write. May change the descriptor of `extent`, and block.
    fn prepare(&mut self, extent: &mut Extent) -> Transfer;

    /// Completes the job. For a successful read, `result` contains the filled buffer.
    fn complete(self: Box<Self>, result: Result<Option<Buffer>, DiskError>);

    fn run_on_pool(self: Box<Self>);
}

type Job = Box<dyn RingJob>;

/// Returns false if the last attempt to start a ring failed, in which case jobs fall back to the thread pool.
pub(super) fn is_working() -> bool {
    !FAILED.load(Ordering::Relaxed)
}

/// Queues a job for the ring of the file system that holds `extent`.
pub(super) fn submit(extent: Extent, job: Job) {
    let known = RINGS.read().get(&extent.device()).cloned();
    let ring = known.unwrap_or_else(|| RINGS.write().entry(extent.device()).or_default().clone());
    let mut state = ring.state.lock();
    if state.failed_at.is_some_and(|at| at.elapsed() < RESTART_DELAY) {
        drop((state, extent));
        return job.run_on_pool();
    }
    state.queue.push_back((extent, job));
    if !std::mem::replace(&mut state.notified, true) {
        drop(state);
        batch::wake(ring.into());
    }
}

#[derive(Default)]
struct Ring {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<(Extent, Job)>,
    /// The eventfd that wakes the thread, while it is running.
    doorbell: Option<Arc<OwnedFd>>,
    /// The ring's thread is already going to check the queue, so it needs no further wake-up.
    notified: bool,
    failed_at: Option<Instant>,
}

impl Ring {
    fn start(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let doorbell = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        if descriptors::is_scarce(&*doorbell) {
            return Err(Errno::MFILE.into());
        }
        let (ring, own) = (self.clone(), doorbell.clone());
        let thread = std::thread::Builder::new().name("io-uring".into()).stack_size(STACK_SIZE);
        thread.spawn(move || match Uring::new(own) {
            Ok(uring) => ring.drive(uring),
            Err(error) => ring.failed_to_start(&error),
        })?;
        (state.doorbell, state.failed_at) = (Some(doorbell), None);
        Ok(())
    }

    fn failed_to_start(&self, error: &io::Error) {
        if !FAILED.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error, "cannot set up io_uring; using threads meanwhile");
        }
        let mut state = self.state.lock();
        (state.doorbell, state.notified, state.failed_at) = (None, false, Some(Instant::now()));
        let queue = std::mem::take(&mut state.queue);
        drop(state);
        for (extent, job) in queue {
            drop(extent);
            job.run_on_pool();
        }
    }

    fn drive(&self, mut uring: Uring<Job>) {
        FAILED.store(false, Ordering::Relaxed);
        let (mut backlog, mut finished) = (VecDeque::new(), Vec::new());
        let mut timed_out = false;
        loop {
            {
                let mut state = self.state.lock();
                if timed_out && state.queue.is_empty() {
                    (state.doorbell, state.notified) = (None, false);
                    return;
                }
                backlog.append(&mut state.queue);
                state.notified = false;
            }
            queue_batch(&mut uring, &mut backlog);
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
            finished.drain(..).for_each(finish);
        }
    }
}

fn queue_batch(uring: &mut Uring<Job>, backlog: &mut VecDeque<(Extent, Job)>) {
    let (mut requests, mut bytes) = (0, 0);
    while requests < SUBMIT_REQUESTS
        && bytes < SUBMIT_BYTES
        && uring.has_room()
        && let Some((mut extent, mut job)) = backlog.pop_front()
    {
        (requests, bytes) = (requests + 1, bytes + job.len());
        let transfer = job.prepare(&mut extent);
        if let Err(job) = uring.push(extent, transfer, job) {
            job.run_on_pool();
        }
    }
}

fn finish(Finished { read, result, context: job }: Finished<Job>) {
    let is_transient = |error: &io::Error| {
        let transient = [Errno::AGAIN, Errno::INTR, Errno::CANCELED, Errno::INVAL, Errno::OPNOTSUPP];
        Errno::from_io_error(error).is_some_and(|errno| transient.contains(&errno))
    };
    match result {
        Ok(transferred) if transferred == job.len() => job.complete(Ok(read)),
        // Do not retry: some file systems report an earlier failure only once, and a retry would hide it.
        Err(error) if !is_transient(&error) => {
            job.complete(Err(if read.is_some() {
                DiskError::Read(error)
            } else {
                DiskError::of_write(error)
            }));
        }
        _ => job.run_on_pool(),
    }
}

impl Wake for Ring {
    /// Wakes or starts the thread to check the queue.
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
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
