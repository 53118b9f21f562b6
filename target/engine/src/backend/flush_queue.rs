//! Group commit: flushes and FUA writes that wait at the same time share one sync, and one thread.
//!
//! Each sync serves one batch of requests, called a round. A request needs a sync that starts after it
//! arrives, so it always joins the next round. Rounds do not overlap, because Linux reports a writeback error
//! to only one of two concurrent syncs of a descriptor.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;

use super::backoff::Backoff;
use super::pool::Pool;
use super::request::Completer;
use crate::image::{Disk, DiskError};
use crate::reactor::{self, Call};

#[derive(Debug)]
pub(super) struct FlushQueue {
    pool: Pool,
    lone_syncs: Backoff,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    running: bool,
    next_round: Option<Round>,
}

#[derive(Debug)]
struct Round {
    disk: Arc<dyn Disk>,
    requests: Vec<Completer<()>>,
}

impl FlushQueue {
    pub(super) fn new(pool: Pool) -> Arc<Self> {
        Arc::new(Self { pool, lone_syncs: Backoff::new(reactor::TICK), state: Mutex::default() })
    }

    /// Completes `request` after the next flush of `disk`. All calls must pass the same disk.
    pub(super) fn push(self: &Arc<Self>, disk: Arc<dyn Disk>, request: Completer<()>) {
        let mut state = self.state.lock();
        state.next_round.get_or_insert(Round { disk, requests: Vec::new() }).requests.push(request);
        if !std::mem::replace(&mut state.running, true) {
            drop(state);
            reactor::defer(Box::new(Next(self.clone())));
        }
    }

    /// Flushes once for all waiting requests. If more requests arrive meanwhile, their flush is queued as a
    /// new job, so that a busy LUN does not monopolise the thread.
    fn run(self: Arc<Self>) {
        let round = self.state.lock().next_round.take();
        let Some(Round { disk, requests }) = round else { return };
        let result = catch_unwind(AssertUnwindSafe(|| disk.flush()));
        drop(disk);
        let mut state = self.state.lock();
        state.running = state.next_round.is_some();
        let has_next = state.running;
        drop(state);
        // After a panic the completers are dropped, which fails their requests.
        if let Ok(result) = result {
            requests.into_iter().for_each(|request| request.complete(result.as_ref().map_err(copy).copied()));
        }
        if has_next {
            Box::new(Next(self)).hand_over();
        }
    }
}

/// A deferred call that runs the queue's next flush.
struct Next(Arc<FlushQueue>);

impl Call for Next {
    fn storage(&self) -> u64 {
        self.0.pool.storage()
    }

    fn run(self: Box<Self>, is_alone: bool) {
        if !is_alone || self.0.lone_syncs.attempt(|| self.0.clone().run()).is_none() {
            self.hand_over();
        }
    }

    fn hand_over(self: Box<Self>) {
        self.0.pool.clone().spawn(move || self.0.run());
    }
}

fn copy(error: &DiskError) -> DiskError {
    match error {
        DiskError::Read(error) => DiskError::Read(copy_io(error)),
        DiskError::Write(error) => DiskError::Write(copy_io(error)),
        DiskError::NoSpace => DiskError::NoSpace,
        DiskError::ReadOnly => DiskError::ReadOnly,
        DiskError::Poisoned => DiskError::Poisoned,
        DiskError::Corrupt(what) => DiskError::Corrupt(what.clone()),
    }
}

fn copy_io(error: &io::Error) -> io::Error {
    let described = || io::Error::new(error.kind(), error.to_string());
    error.raw_os_error().map_or_else(described, io::Error::from_raw_os_error)
}
