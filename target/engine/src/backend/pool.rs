//! The process's threads for blocking calls. Each LUN submits to a queue of its own, and the
//! [`Scheduler`] limits how many threads hung storage can take.
//!
//! Threads start on demand and exit when idle, except for those that a server has reserved. If none can be
//! started, jobs wait.
//!
//! Only one thread is woken at a time. If more jobs are waiting after it has taken one, it wakes another
//! thread. Short jobs therefore need few threads, and a blocked job never delays the jobs queued behind it.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::Wake;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::runtime::Handle;

use super::batch;
use super::request::Request;
use super::scheduler::{Class, Group, SPARE_MAX, Scheduler};
use crate::image::{DiskError, Storage};
use crate::limits::TASKS_NEEDED;

const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Number of threads kept alive while a server runs: enough for two jobs on one storage device, plus the
/// threads that the scheduler keeps free for more urgent jobs.
const RESERVED_THREADS: usize = SPARE_MAX + 2;

/// After a thread has failed to start, the pool shrinks by this much for [`SHORTAGE_TIME`], so that the rest
/// of the process can start threads.
const SHORTAGE_THREADS: usize = 8;
const SHORTAGE_TIME: Duration = Duration::from_secs(2);
const SHORTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

static WORKERS: LazyLock<Arc<Workers>> = LazyLock::new(Arc::default);

/// A job, and the tokio runtime that the thread enters to run it, since a `Disk` may use the runtime.
type Job = (Box<dyn FnOnce() + Send>, Option<Handle>);

/// A handle to one job queue of the shared thread pool.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Queue>);

#[derive(Debug)]
struct Queue {
    id: u64,
    class: Class,
    storage: AtomicU64,
    runtime: Option<Handle>,
}

impl Default for Pool {
    fn default() -> Self {
        Self::new()
    }
}

impl Pool {
    /// Creates a queue for data I/O. Until [`Pool::set_storage`] is called, the queue is scheduled as if it
    /// had a storage device to itself.
    pub fn new() -> Self {
        Self::of_class(Class::Data, Storage::default())
    }

    /// A queue for accessing the persistent state of a LUN on `storage`. Its jobs run even when data I/O has
    /// reached its thread limit.
    pub fn for_state(storage: Storage) -> Self {
        Self::of_class(Class::State, storage)
    }

    /// A queue for status queries about a LUN on `storage`, so that they do not take threads from its I/O or
    /// state.
    pub fn for_status(storage: Storage) -> Self {
        Self::of_class(Class::Status, storage)
    }

    fn of_class(class: Class, storage: Storage) -> Self {
        // These IDs count down from the maximum, so that they do not collide with device numbers.
        static NEXT_ID: AtomicU64 = AtomicU64::new(u64::MAX);
        let id = NEXT_ID.fetch_sub(1, Ordering::Relaxed);
        let storage = storage.id.map_or(id, u64::from).into();
        Self(Arc::new(Queue { id, class, storage, runtime: Handle::try_current().ok() }))
    }

    /// Makes this queue share a thread limit with the other queues for `storage`. Does nothing if `storage`
    /// has no ID.
    pub(super) fn set_storage(&self, storage: Storage) {
        if let Some(id) = storage.id.map(u64::from).filter(|id| *id != self.storage()) {
            self.0.storage.store(id, Ordering::Relaxed);
        }
    }

    pub(super) fn storage(&self) -> u64 {
        self.0.storage.load(Ordering::Relaxed)
    }

    /// Runs `work` on a thread of the pool.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
    ) -> Request<T> {
        let (completer, request) = Request::pending();
        self.spawn(|| completer.complete(work()));
        request
    }

    /// Like [`Pool::run`], for work that has no storage error. Returns `None` if it panicked.
    pub(crate) async fn call<T: Send + Unpin + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.run(|| Ok(work())).await.ok()
    }

    /// Like [`Pool::run`], without a result.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        let group = Group { class: self.0.class, storage: self.storage() };
        let job: Job = (Box::new(job), self.0.runtime.clone());
        let mut state = WORKERS.state.lock();
        state.scheduler.push(self.0.id, group, job);
        if !std::mem::replace(&mut state.waking, true) {
            drop(state);
            batch::wake(WORKERS.clone().into());
        }
    }
}

/// A guard that keeps a minimum number of pool threads alive, so that jobs run even if no new thread can be
/// started.
#[derive(Debug)]
pub(crate) struct ReservedThreads(());

impl ReservedThreads {
    pub(crate) fn start() -> io::Result<Self> {
        WORKERS.state.lock().reservations += 1;
        let reserved = Self(());
        loop {
            let state = WORKERS.state.lock();
            if state.threads >= RESERVED_THREADS {
                return Ok(reserved);
            }
            WORKERS.start_thread(state)?;
        }
    }
}

impl Drop for ReservedThreads {
    fn drop(&mut self) {
        WORKERS.state.lock().reservations -= 1;
        WORKERS.work.notify_all();
    }
}

#[derive(Default)]
struct Workers {
    state: Mutex<State>,
    work: Condvar,
}

#[derive(Default)]
struct State {
    scheduler: Scheduler<Job>,
    threads: usize,
    idle: usize,
    /// Whether a thread is already being woken or started to check the queues.
    waking: bool,
    /// Number of live [`ReservedThreads`] guards.
    reservations: usize,
    /// The time of the last failure to start a thread, and the reduced pool size that applies afterwards.
    shortage: Option<(Instant, usize)>,
    logged_at: Option<Instant>,
}

impl State {
    fn threads_max(&self) -> usize {
        self.shortage.filter(|(at, _)| at.elapsed() < SHORTAGE_TIME).map_or(usize::MAX, |(_, most)| most)
    }

    fn may_exit(&self) -> bool {
        let running = self.scheduler.running();
        let kept = if self.reservations > 0 { RESERVED_THREADS } else { 0 };
        self.threads > kept && (running == 0 || self.threads > running + SPARE_MAX)
    }
}

impl Wake for Workers {
    /// Wakes or starts one more thread to check the queues. The caller has set `waking`.
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        if state.idle > 0 && state.scheduler.is_ready(state.threads) {
            drop(state);
            self.work.notify_one();
            return;
        }
        if state.threads >= state.threads_max().max(1) || !state.scheduler.is_ready(usize::MAX) {
            // Start no new thread. The running threads take the queued jobs after their current ones.
            state.waking = false;
            return;
        }
        if let Err(error) = self.start_thread(state) {
            self.failed_to_start(&error);
        }
    }
}

impl Workers {
    fn start_thread(self: &Arc<Self>, mut state: MutexGuard<'_, State>) -> io::Result<()> {
        state.threads += 1;
        drop(state);
        let workers = self.clone();
        let thread = std::thread::Builder::new().name("io-worker".into());
        thread
            .spawn(move || workers.work(IDLE_TIMEOUT))
            .map(drop)
            .inspect_err(|_| self.state.lock().threads -= 1)
    }

    fn failed_to_start(self: &Arc<Self>, error: &io::Error) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let most = state.threads.saturating_sub(SHORTAGE_THREADS).max(state.threads.min(RESERVED_THREADS));
        state.shortage = Some((now, most));
        if state.logged_at.is_none_or(|at| now - at >= SHORTAGE_LOG_INTERVAL) {
            state.logged_at = Some(now);
            tracing::warn!(
                %error, threads = state.threads,
                "cannot start another I/O thread, so requests wait longer; \
                 raise the task limit (TasksMax, --pids-limit, ulimit -u) by {TASKS_NEEDED}"
            );
        }
        state.waking = false;
        if state.threads > 0 {
            self.work.notify_one();
            return;
        }
        // The pool has no threads, so run the jobs on the calling thread. A server always reserves threads,
        // so the caller must be an offline tool, which may block.
        state.threads += 1;
        drop(state);
        self.work(Duration::ZERO);
    }

    fn work(self: &Arc<Self>, idle_timeout: Duration) {
        let mut state = self.state.lock();
        state.waking = false;
        let mut timed_out = false;
        loop {
            if state.threads > state.threads_max() && state.may_exit() {
                state.threads -= 1;
                // This exiting thread may have been woken for a job, so pass the wake-up on.
                self.work.notify_one();
                return;
            }
            let threads = state.threads;
            let next = state.scheduler.pop(threads);
            let has_more = state.scheduler.is_ready(usize::MAX);
            let wake_next = has_more && !std::mem::replace(&mut state.waking, true);
            if next.is_some() || wake_next {
                drop(state);
                if wake_next {
                    self.clone().wake();
                }
                let queue = next.map(|(queue, (job, runtime))| {
                    let _runtime = runtime.as_ref().map(Handle::enter);
                    // A panic drops the job's completer, which fails its request.
                    drop(catch_unwind(AssertUnwindSafe(job)));
                    queue
                });
                state = self.state.lock();
                queue.into_iter().for_each(|queue| state.scheduler.finish(queue));
                if queue.is_some() || state.scheduler.is_ready(state.threads) {
                    timed_out = false;
                    continue;
                }
            }
            if timed_out && !has_more && state.may_exit() {
                state.threads -= 1;
                return;
            }
            let is_reserved = state.reservations > 0 && state.threads <= RESERVED_THREADS;
            state.idle += 1;
            timed_out = if is_reserved && !has_more {
                self.work.wait(&mut state);
                false
            } else {
                self.work.wait_for(&mut state, idle_timeout).timed_out()
            };
            state.idle -= 1;
            state.waking = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::RwLock;
    use std::sync::Barrier;

    use super::*;
    use crate::backend::request::BackendError;
    use crate::limits::{SHARED_THREADS, UNIT_OPERATIONS_MAX, UNIT_THREADS};

    #[test]
    fn blocking_jobs_run_concurrently() {
        let (pool, all) = (Pool::new(), Arc::new(Barrier::new(UNIT_THREADS)));
        for _ in 0..200 {
            let meet = |all: Arc<Barrier>| pool.run(move || Ok(all.wait().is_leader()));
            let requests: Vec<_> = (0..UNIT_THREADS).map(|_| meet(all.clone())).collect();
            let leaders = requests.into_iter().map(|request| request.wait().unwrap());
            assert_eq!(leaders.filter(|leader| *leader).count(), 1);
        }
    }

    /// The hung queues occupy all `SHARED_THREADS`.
    #[test]
    fn healthy_queue_makes_progress_while_many_queues_hang() {
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write();
        let mut hung = Vec::new();
        for pool in (0..2 * SHARED_THREADS / UNIT_OPERATIONS_MAX).map(|_| Pool::new()) {
            for gate in std::iter::repeat_n(gate.clone(), UNIT_OPERATIONS_MAX) {
                hung.push(pool.run(move || {
                    drop(gate.read());
                    Ok(true)
                }));
            }
        }
        assert!((0..30_000).any(|_| {
            std::thread::sleep(Duration::from_millis(1));
            WORKERS.state.lock().scheduler.running() >= SHARED_THREADS
        }));
        assert_eq!(Pool::new().run(|| Ok(7)).wait().unwrap(), 7);
        drop(closed);
        assert!(hung.into_iter().all(|request| request.wait().unwrap()));
    }

    #[test]
    fn panicking_job_fails_and_pool_stays_usable() {
        let pool = Pool::new();
        let panicked = pool.run::<()>(|| panic!("a defect")).wait();
        assert!(matches!(panicked, Err(BackendError::Abandoned)));
        assert_eq!(pool.run(|| Ok(1)).wait().unwrap(), 1);
    }
}
