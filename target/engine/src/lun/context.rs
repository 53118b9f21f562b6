//! State shared by all logical units of a server.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use crate::backend::IoEngine;
use crate::backend::pool::ReservedThreads;
use crate::device::TaskId;
use crate::limits::COPIES_MAX;
use crate::reactor::Reactors;
use crate::telemetry::counters::Counters;
use crate::telemetry::events::Events;

#[derive(Debug)]
pub(crate) struct Context {
    /// Background tasks that shutdown waits for.
    pub(crate) tasks: TaskTracker,
    pub(crate) drain_timeout: Duration,
    pub(crate) io_engine: IoEngine,
    pub(crate) counters: Arc<Counters>,
    pub(crate) events: Arc<Events>,
    /// One permit for each third-party copy that may run at a time.
    pub(super) copies: Arc<Semaphore>,
    next_task: AtomicU64,
    /// Whether ejected images are checked for overwrites. Only a manager can load such an image again.
    pub(crate) tracks_ejected: AtomicBool,
    pub(crate) reactors: Arc<Reactors>,
    _threads: ReservedThreads,
}

impl Context {
    /// Starts the threads without which the server cannot run.
    pub(crate) fn new(
        drain_timeout: Duration,
        io_engine: IoEngine,
        tracks_ejected: bool,
    ) -> io::Result<Self> {
        Ok(Self {
            tasks: TaskTracker::new(),
            drain_timeout,
            io_engine,
            counters: Arc::default(),
            events: Arc::default(),
            copies: Arc::new(Semaphore::new(COPIES_MAX.into())),
            next_task: AtomicU64::new(1 << 63),
            tracks_ejected: tracks_ejected.into(),
            reactors: Arc::new(Reactors::start()?),
            _threads: ReservedThreads::start()?,
        })
    }

    /// Allocates an ID for an internal task. These start at 2^63, which the transport's IDs never reach.
    pub(super) fn internal_task(&self) -> TaskId {
        TaskId(self.next_task.fetch_add(1, Ordering::Relaxed))
    }
}

/// Milliseconds since 1970; zero if the host's clock is earlier.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_secs() * 1000 + u64::from(since.subsec_millis())
}
