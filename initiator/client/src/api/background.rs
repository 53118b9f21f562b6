//! A runtime with a thread of its own, for tasks that must go on whatever the program's threads do.
//!
//! Passing a request to another thread and back takes longer than a nearby target needs to answer it. So a thread
//! that waits for a result runs the runtime itself, and the background thread only fills the gaps: it steps aside
//! when a caller arrives, and returns once no call has begun for a [`NAP`]. Tokio's current-thread runtime lets
//! whichever thread is in `block_on` run its tasks, and passes that job on when the thread leaves.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

/// After the last call, tasks wait for at most three of these. That is short beside the heartbeat interval.
const NAP: Duration = Duration::from_millis(5);

/// How long the sessions get to log out once the runtime has no more users.
const LOGOUT_TIME: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Background {
    /// Dropped before `_alive`, so the background thread drops the runtime. An asynchronous caller must not.
    runtime: Arc<Runtime>,
    callers: Arc<Callers>,
    _alive: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
struct Callers {
    /// How many calls have begun to run the runtime.
    count: AtomicU64,
    arrived: Notify,
}

impl Background {
    pub(super) fn start() -> io::Result<Self> {
        let (report, started) = std::sync::mpsc::channel();
        let (alive, dropped) = oneshot::channel();
        let callers = Arc::new(Callers::default());
        let thread_callers = callers.clone();
        thread::Builder::new().name("lunkeep".into()).spawn(move || {
            match Builder::new_current_thread().enable_all().build().map(Arc::new) {
                Ok(runtime) => {
                    drop(report.send(Ok(runtime.clone())));
                    run_between_calls(&runtime, &thread_callers, dropped);
                    runtime.block_on(finish_tasks());
                }
                Err(error) => drop(report.send(Err(error))),
            }
        })?;
        let runtime = started.recv().map_err(io::Error::other)??;
        Ok(Self { runtime, callers, _alive: alive })
    }

    /// The runtime that the whole process shares, for work that takes next to no time.
    pub(super) fn shared() -> io::Result<Handle> {
        static SHARED: Mutex<Option<Background>> = Mutex::new(None);
        let mut shared = SHARED.lock();
        let background = match &*shared {
            Some(background) => background,
            None => shared.insert(Self::start()?),
        };
        Ok(background.handle().clone())
    }

    pub(super) fn handle(&self) -> &Handle {
        self.runtime.handle()
    }

    /// Blocks the calling thread until `future` is done.
    pub(super) fn block_on<F: Future>(&self, future: F) -> F::Output {
        if Handle::try_current().is_ok() {
            // Tokio does not let a thread run two runtimes.
            return self.wait_for(future);
        }
        let mut future = pin!(future);
        // A call that is done at once runs no task, so it must not keep the background thread away.
        let first_poll = {
            let _context = self.runtime.enter();
            future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        };
        if let Poll::Ready(output) = first_poll {
            return output;
        }
        self.callers.count.fetch_add(1, Ordering::Relaxed);
        self.callers.arrived.notify_one();
        self.runtime.block_on(future)
    }

    /// Like [`Self::block_on`], but leaves running the runtime to other threads.
    pub(super) fn wait_for<F: Future>(&self, future: F) -> F::Output {
        let _context = self.runtime.enter();
        // If the caller is a task, it cannot yield from here, and must therefore not run out of its budget.
        pollster::block_on(tokio::task::coop::unconstrained(future))
    }
}

/// Runs the tasks whenever no caller does, until the [`Background`] is dropped.
fn run_between_calls(runtime: &Runtime, callers: &Callers, mut dropped: oneshot::Receiver<()>) {
    loop {
        let is_dropped = runtime.block_on(async {
            tokio::select! {
                _ = &mut dropped => true,
                () = callers.arrived.notified() => false,
            }
        });
        if is_dropped {
            return;
        }
        loop {
            let calls = callers.count.load(Ordering::Relaxed);
            thread::sleep(NAP);
            if callers.count.load(Ordering::Relaxed) == calls {
                break;
            }
        }
    }
}

async fn finish_tasks() {
    let finished = async {
        while Handle::current().metrics().num_alive_tasks() > 0 {
            sleep(NAP).await;
        }
    };
    // Dropping the runtime ends whatever is left.
    drop(timeout(LOGOUT_TIME, finished).await);
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Instant;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    /// Starts a task that needs the runtime's timers, and returns where it reports its end.
    fn start_timer(background: &Background) -> mpsc::Receiver<()> {
        let (report, ended) = mpsc::channel();
        background.handle().spawn(async move {
            sleep(10 * NAP).await;
            report.send(()).unwrap();
        });
        ended
    }

    #[test]
    fn tasks_go_on_after_the_last_call() {
        let background = Background::start().unwrap();
        background.block_on(async { sleep(NAP).await });
        start_timer(&background).recv_timeout(LIMIT).unwrap();
    }

    #[test]
    fn tasks_go_on_during_calls_that_never_wait() {
        let background = Background::start().unwrap();
        background.block_on(async { sleep(NAP).await });
        let ended = start_timer(&background);
        let start = Instant::now();
        while ended.try_recv().is_err() {
            assert!(start.elapsed() < LIMIT, "the task has not run");
            background.block_on(async {});
        }
    }

    #[tokio::test]
    async fn task_of_another_runtime_can_call_beyond_its_budget() {
        let background = Background::start().unwrap();
        for number in 0..1000 {
            let answer = background.block_on(async { tokio::spawn(async move { number }).await });
            assert_eq!(answer.unwrap(), number);
        }
    }
}
