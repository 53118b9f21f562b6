//! One event loop: it polls the tasks, runs the blocking calls that they defer, and waits for the sockets.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, Timespec, epoll, eventfd};
use tokio::runtime::Handle;

use super::readiness::Sockets;

/// The longest time for which a busy loop does not check its sockets.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Events taken per system call.
const EVENTS_MAX: usize = 256;

/// The token of the eventfd. No socket has it.
const DOORBELL: u64 = 0;

/// Values of `Shared::state`.
const RUNNING: u8 = 0;
const NOTIFIED: u8 = 1;
const SLEEPING: u8 = 2;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Blocking work that may run directly on an event loop's thread.
pub(crate) trait Call: Send {
    /// Identifies the storage that this call accesses. While a call hangs, the loop passes further calls for
    /// the same storage to other threads.
    fn storage(&self) -> u64;

    /// Does the work, or passes it to another thread if it is likely to be slow. `is_alone` means that the
    /// loop has no other work waiting or expected, so the call may block on a device.
    fn run(self: Box<Self>, is_alone: bool);

    /// Passes the work to another thread. Must not block.
    fn hand_over(self: Box<Self>);
}

thread_local! {
    /// `Some` while this thread polls the tasks of a loop.
    static DEFERRED: RefCell<Option<VecDeque<Box<dyn Call>>>> = const { RefCell::new(None) };
}

/// Queues `call` on the event loop that is polling the current task. Outside an event loop, passes `call` to
/// another thread.
pub(crate) fn defer(call: Box<dyn Call>) {
    let refused = DEFERRED.with_borrow_mut(|deferred| match deferred {
        Some(calls) => {
            calls.push_back(call);
            None
        }
        None => Some(call),
    });
    refused.into_iter().for_each(Call::hand_over);
}

/// The part of a loop that other threads use.
pub(super) struct Shared {
    pub(super) runtime: Handle,
    pub(super) epoll: OwnedFd,
    pub(super) sockets: Sockets,
    doorbell: OwnedFd,
    state: AtomicU8,
    incoming: Mutex<Vec<Task>>,
    is_stopped: AtomicBool,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

impl Shared {
    pub(super) fn new(runtime: Handle) -> io::Result<Arc<Self>> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let doorbell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        // Register the eventfd as edge-triggered, so that it never has to be read.
        let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&epoll, &doorbell, epoll::EventData::new_u64(DOORBELL), flags)?;
        let (sockets, incoming, is_stopped) = Default::default();
        Ok(Arc::new(Self { runtime, epoll, sockets, doorbell, state: NOTIFIED.into(), incoming, is_stopped }))
    }

    pub(super) fn spawn(self: &Arc<Self>, task: Task) {
        self.incoming.lock().push(task);
        self.wake_by_ref();
    }

    /// Makes the loop exit once no tasks or deferred calls remain.
    pub(super) fn stop(self: &Arc<Self>) {
        self.is_stopped.store(true, Ordering::Release);
        self.wake_by_ref();
    }
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(NOTIFIED, Ordering::AcqRel) == SLEEPING {
            // The write fails only if the eventfd counter overflows, after 2^64 calls.
            let _ = rustix::io::write(&self.doorbell, &1_u64.to_ne_bytes());
        }
    }
}

/// The event loop state that is accessed only by the thread currently running the loop.
pub(super) struct EventLoop {
    pub(super) shared: Arc<Shared>,
    pub(super) calls: VecDeque<Box<dyn Call>>,
    waker: Waker,
    tasks: FuturesUnordered<Task>,
    polled_at: Instant,
}

impl EventLoop {
    pub(super) fn new(shared: Arc<Shared>) -> Box<Self> {
        Box::new(Self {
            waker: shared.clone().into(),
            shared,
            calls: VecDeque::new(),
            tasks: FuturesUnordered::new(),
            polled_at: Instant::now(),
        })
    }

    /// Runs one iteration: waits for events if idle, then polls the woken tasks. Returns false when the loop
    /// has ended.
    pub(super) fn turn(&mut self) -> bool {
        self.poll_sockets();
        if self.shared.state.swap(RUNNING, Ordering::AcqRel) == NOTIFIED {
            let is_stopped = self.shared.is_stopped.load(Ordering::Acquire);
            self.poll_tasks();
            if is_stopped && self.tasks.is_empty() {
                self.calls.drain(..).for_each(Call::hand_over);
                return false;
            }
        }
        true
    }

    fn poll_sockets(&mut self) {
        let Shared { state, epoll, sockets, .. } = &*self.shared;
        let sleeps = self.calls.is_empty()
            && state.compare_exchange(RUNNING, SLEEPING, Ordering::AcqRel, Ordering::Acquire).is_ok();
        if !sleeps && self.polled_at.elapsed() < POLL_INTERVAL {
            return;
        }
        let timeout = (!sleeps).then(Timespec::default);
        let mut events = [MaybeUninit::uninit(); EVENTS_MAX];
        // Treat an error as no events: with valid arguments, the only possible error is `EINTR`.
        let events =
            epoll::wait(epoll, &mut events, timeout.as_ref()).map(|(events, _)| events).unwrap_or_default();
        if sleeps {
            state.store(NOTIFIED, Ordering::Release);
        }
        sockets.dispatch(events);
        self.polled_at = Instant::now();
    }

    fn poll_tasks(&mut self) {
        self.tasks.extend(self.shared.incoming.lock().drain(..));
        DEFERRED.set(Some(std::mem::take(&mut self.calls)));
        let context = &mut Context::from_waker(&self.waker);
        // Keep polling after a panic: `FuturesUnordered` drops the task that panicked and stays usable.
        while !matches!(
            catch_unwind(AssertUnwindSafe(|| self.tasks.poll_next_unpin(context))),
            Ok(Poll::Pending | Poll::Ready(None))
        ) {}
        self.calls = DEFERRED.take().unwrap_or_default();
    }
}
