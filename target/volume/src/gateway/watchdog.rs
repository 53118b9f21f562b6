//! Checks the LUNs for a stalled heartbeat or coordinator. They share one timer thread.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

use super::error::{GatewayError, Result};
use super::protocol::{self, PERIOD};
use super::shared::Shared;
use super::sync::{run_blocking, spawn};
use crate::tasks;

/// A check normally takes microseconds. Without a limit, each burst of checks would start threads that never get idle
/// for long enough to end.
const CHECKING_THREADS_MAX: usize = 8;

static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);

/// Returns the runtime of the timer thread, which the first call starts.
pub(super) fn runtime() -> Result<Handle> {
    let mut runtime = RUNTIME.lock();
    if let Some(running) = &*runtime {
        return Ok(running.handle().clone());
    }
    let started = Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(CHECKING_THREADS_MAX)
        .thread_name("gateway-watchdog")
        .enable_time()
        .build()
        .map_err(|error| GatewayError::Refused(format!("cannot start a timer: {error}")))?;
    Ok(runtime.insert(started).handle().clone())
}

/// Checks a LUN periodically, until the gateway has left its group.
pub(super) async fn watch(lun: Weak<Shared>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        // A check may drop the last reference to a RADOS client, which waits for Ceph. That must not delay the
        // checks of other LUNs.
        let lun = lun.clone();
        let checked = tasks::spawn_blocking(move || lun.upgrade().is_some_and(|shared| check(&shared)));
        if !checked.await.unwrap_or(false) {
            return;
        }
    }
}

/// Returns whether the LUN needs further checks.
fn check(shared: &Arc<Shared>) -> bool {
    if let Some(link) = protocol::watchdog_tick(shared) {
        let shared = shared.clone();
        // Ignore a failure to start the thread, which has the same effect as unreachable Ceph monitors.
        drop(spawn("gateway-monitor", move || run_blocking(protocol::ask_monitors(&shared, &link))));
    }
    !shared.local.left.load(Ordering::SeqCst)
}
