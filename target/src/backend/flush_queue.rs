//! Group commit: flushes and FUA writes that wait at the same time share one sync, and one thread.
//!
//! A request needs a sync that starts after its arrival, so it joins the next round and never the running
//! one. Rounds do not overlap: Linux reports a writeback error to only one of two concurrent syncs of a
//! descriptor.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::pool::Pool;
use super::request::Completer;
use crate::image::{Disk, DiskError};

#[derive(Debug)]
pub(super) struct FlushQueue {
    pool: Pool,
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
        Arc::new(Self { pool, state: Mutex::default() })
    }

    /// Completes `request` after a flush of `disk`, which is the same for all requests.
    pub(super) fn push(self: &Arc<Self>, disk: Arc<dyn Disk>, request: Completer<()>) {
        let mut state = self.lock();
        state.next_round.get_or_insert(Round { disk, requests: Vec::new() }).requests.push(request);
        if !std::mem::replace(&mut state.running, true) {
            drop(state);
            let queue = self.clone();
            self.pool.spawn(move |thread| queue.run(&thread));
        }
    }

    fn run(&self, thread: &io::Result<()>) {
        while let Some(Round { disk, requests }) = self.take_round() {
            let result = match thread {
                Ok(()) => catch_unwind(AssertUnwindSafe(|| disk.flush())),
                Err(error) => Ok(Err(DiskError::Write(copy_io(error)))),
            };
            drop(disk);
            // After a panic the completers are dropped, which fails their requests.
            let Ok(result) = result else { continue };
            requests.into_iter().for_each(|request| request.complete(result.as_ref().map_err(copy).copied()));
        }
    }

    fn take_round(&self) -> Option<Round> {
        let mut state = self.lock();
        state.running = state.next_round.is_some();
        state.next_round.take()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
