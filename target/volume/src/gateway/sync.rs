//! Thread and synchronization helpers for the gateway code.

use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::error::{GatewayError, Result};
use crate::tasks;

pub(super) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    let spawned = tasks::spawn_thread(name, work);
    spawned.map(drop).map_err(|error| GatewayError::Refused(format!("cannot start a thread: {error}")))
}

/// Runs `work` with a timeout, on a thread that is detached if Ceph hangs.
pub fn bounded<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, result) = tasks::channel();
    spawn("gateway-request", move || sender.send(work()))?;
    result.recv_timeout(limit).unwrap_or(Err(GatewayError::Timeout))
}

/// Runs a future from the `protocol` module on this thread. The first poll completes it, because the calls
/// that it makes into `driver` block instead of yielding.
pub(super) fn run_blocking<T>(activity: impl Future<Output = T>) -> T {
    let mut activity = std::pin::pin!(activity);
    loop {
        if let Poll::Ready(result) = activity.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

/// The monotonic clock for the gateway protocol: the time since the first call.
pub(super) fn now() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

/// Wakes one thread. A wake-up that comes before the wait is not lost.
#[derive(Debug, Default)]
pub(super) struct Wakeup(Mutex<bool>, Condvar);

impl Wakeup {
    pub(super) fn wake(&self) {
        *self.0.lock() = true;
        self.1.notify_one();
    }

    pub(super) fn wait(&self, limit: Duration) {
        let mut woken = self.0.lock();
        self.1.wait_while_for(&mut woken, |woken| !*woken, limit);
        *woken = false;
    }
}

/// Polls `holds` until it returns true. Returns false if `limit` elapses first.
pub(super) fn wait_until(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !holds() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    true
}
