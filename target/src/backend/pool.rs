//! A LUN's threads for blocking calls.
//!
//! Every pool may run [`UNIT_THREADS`] threads whatever happens elsewhere, so hung LUNs cannot stall a
//! healthy one. Further threads count against a process-wide limit. Threads start on demand and exit when
//! idle.
//!
//! Only one thread is woken at a time. It wakes the next if it finds more than its own job, so a queue of
//! short jobs is served by few threads, while a job that blocks never holds up the ones behind it.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::Wake;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::batch;
use super::request::Request;
use crate::image::DiskError;
use crate::limits::{SHARED_THREADS, UNIT_OPERATIONS_MAX, UNIT_THREADS};

const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Permits for threads beyond each pool's guaranteed number.
static SHARED: Semaphore = Semaphore::const_new(SHARED_THREADS);

/// A queued job. If no thread can be started, it is called with the error and must not block.
type Job = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A handle of a pool.
#[derive(Clone)]
pub(crate) struct Pool(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    work: Condvar,
    /// The threads enter this runtime, because a `Disk` may use it.
    runtime: Option<Handle>,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    threads: usize,
    idle: usize,
    /// A thread is about to check the queue.
    waking: bool,
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}

impl Pool {
    pub(crate) fn new() -> Self {
        let runtime = Handle::try_current().ok();
        Self(Arc::new(Inner { state: Mutex::default(), work: Condvar::new(), runtime }))
    }

    /// Runs `work` on a thread of the pool.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
    ) -> Request<T> {
        let (completer, request) = Request::pending();
        self.spawn(|thread| completer.complete(thread.map_err(DiskError::Write).and_then(|()| work())));
        request
    }

    /// Queues a [`Job`].
    pub(super) fn spawn(&self, job: impl FnOnce(io::Result<()>) + Send + 'static) {
        let mut state = self.0.lock();
        state.jobs.push_back(Box::new(job));
        if !std::mem::replace(&mut state.waking, true) {
            drop(state);
            batch::wake(self.0.clone().into());
        }
    }
}

impl Wake for Inner {
    /// Wakes or starts one more thread to check the queue. The caller has set `waking`.
    fn wake(self: Arc<Self>) {
        let mut state = self.lock();
        if state.jobs.is_empty() {
            state.waking = false;
            return;
        }
        if state.idle > 0 {
            drop(state);
            return self.work.notify_one();
        }
        let may_start = state.threads < UNIT_THREADS
            || state.threads < UNIT_OPERATIONS_MAX
                && SHARED.try_acquire().map(|permit| permit.forget()).is_ok();
        if !may_start {
            // The running threads take the jobs when they are done.
            state.waking = false;
            return;
        }
        state.threads += 1;
        drop(state);
        let pool = self.clone();
        if let Err(error) = std::thread::Builder::new().name("lun-worker".into()).spawn(move || pool.work()) {
            self.failed_to_start(&error);
        }
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failed_to_start(self: Arc<Self>, error: &io::Error) {
        let mut state = self.lock();
        state.thread_ended();
        if state.idle > 0 {
            return self.work.notify_one();
        }
        state.waking = false;
        let stranded = if state.threads == 0 { std::mem::take(&mut state.jobs) } else { VecDeque::new() };
        drop(state);
        for job in stranded {
            job(Err(io::Error::other(format!("cannot start an I/O thread: {error}"))));
        }
    }

    fn work(self: Arc<Self>) {
        let _runtime = self.runtime.as_ref().map(Handle::enter);
        let mut state = self.lock();
        state.waking = false;
        loop {
            if let Some(job) = state.jobs.pop_front() {
                let wake_next = !state.jobs.is_empty() && !std::mem::replace(&mut state.waking, true);
                drop(state);
                if wake_next {
                    self.clone().wake();
                }
                // A panic drops the job's completer, which fails its request.
                drop(catch_unwind(AssertUnwindSafe(|| job(Ok(())))));
                state = self.lock();
                continue;
            }
            state.idle += 1;
            let (guard, wait) =
                self.work.wait_timeout(state, IDLE_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
            state = guard;
            state.idle -= 1;
            state.waking = false;
            if wait.timed_out() && state.jobs.is_empty() {
                return state.thread_ended();
            }
        }
    }
}

impl State {
    fn thread_ended(&mut self) {
        if self.threads > UNIT_THREADS {
            SHARED.add_permits(1);
        }
        self.threads -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, RwLock};

    use super::*;
    use crate::backend::request::BackendError;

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

    #[test]
    fn hung_pools_do_not_stall_another() {
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write().unwrap();
        let mut hung = Vec::new();
        for pool in (0..2 * SHARED_THREADS / UNIT_OPERATIONS_MAX).map(|_| Pool::new()) {
            for gate in std::iter::repeat_n(gate.clone(), UNIT_OPERATIONS_MAX) {
                hung.push(pool.run(move || Ok(gate.read().is_ok())));
            }
        }
        assert!((0..30_000).any(|_| {
            std::thread::sleep(Duration::from_millis(1));
            SHARED.available_permits() == 0
        }));
        assert_eq!(Pool::new().run(|| Ok(7)).wait().unwrap(), 7);
        drop(closed);
        assert!(hung.into_iter().all(|request| request.wait().unwrap()));
    }

    #[test]
    fn panic_fails_only_its_request() {
        let pool = Pool::new();
        let panicked = pool.run::<()>(|| panic!("a defect")).wait();
        assert!(matches!(panicked, Err(BackendError::Abandoned)));
        assert_eq!(pool.run(|| Ok(1)).wait().unwrap(), 1);
    }
}
