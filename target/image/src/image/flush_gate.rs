//! Coalesces concurrent flushes. Each caller needs a sync that *starts* after its call, so it cannot use one
//! in progress, but all callers that arrive during a sync share the next one.

use std::io;
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex};

use super::DiskError;

/// Coalesces concurrent flushes, running at most one sync at a time.
#[derive(Debug, Default)]
pub struct FlushGate {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    running: bool,
    /// Holds the result of the next sync for all callers that share it. The first such caller creates it.
    next: Option<Arc<Round>>,
}

#[derive(Debug, Default)]
struct Round {
    outcome: OnceLock<Outcome>,
}

/// The result of a sync, in a form that can be reported to every waiter (`io::Error` cannot be cloned).
#[derive(Debug)]
enum Outcome {
    Done,
    NoSpace,
    ReadOnly,
    Failed(io::ErrorKind, String),
    Poisoned,
}

impl Outcome {
    fn of(result: &Result<(), DiskError>) -> Self {
        match result {
            Ok(()) => Self::Done,
            Err(DiskError::NoSpace) => Self::NoSpace,
            Err(DiskError::ReadOnly) => Self::ReadOnly,
            Err(DiskError::Read(e) | DiskError::Write(e)) => Self::Failed(e.kind(), e.to_string()),
            Err(DiskError::Poisoned | DiskError::Corrupt(_)) => Self::Poisoned,
        }
    }

    fn to_result(&self) -> Result<(), DiskError> {
        match self {
            Self::Done => Ok(()),
            Self::NoSpace => Err(DiskError::NoSpace),
            Self::ReadOnly => Err(DiskError::ReadOnly),
            Self::Failed(kind, text) => Err(DiskError::Write(io::Error::new(*kind, text.clone()))),
            Self::Poisoned => Err(DiskError::Poisoned),
        }
    }
}

/// A guard that marks the running sync as finished even if `sync` panics, so that waiters do not hang.
struct Running<'a> {
    gate: &'a FlushGate,
    round: Arc<Round>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let _ = self.round.outcome.set(Outcome::Poisoned);
        self.gate.state.lock().running = false;
        self.gate.changed.notify_all();
    }
}

impl FlushGate {
    /// Waits for a `sync` that starts after this call, running it unless another caller does.
    ///
    /// # Errors
    /// Returns the error of that `sync`.
    pub fn flush(&self, sync: impl FnOnce() -> Result<(), DiskError>) -> Result<(), DiskError> {
        let mut state = self.state.lock();
        let round = Arc::clone(state.next.get_or_insert_default());
        loop {
            if let Some(outcome) = round.outcome.get() {
                return outcome.to_result();
            }
            if !state.running {
                break;
            }
            self.changed.wait(&mut state);
        }
        state.running = true;
        state.next = None;
        drop(state);
        let running = Running { gate: self, round };
        let result = sync();
        let _ = running.round.outcome.set(Outcome::of(&result));
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::{Barrier, mpsc};
    use std::thread;

    use super::*;

    #[test]
    fn waiting_flushes_share_next_sync() {
        let gate = FlushGate::default();
        let syncs = AtomicU32::new(0);
        let (entered_tx, entered_rx) = mpsc::channel();
        let (go_tx, go_rx) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let (gate, syncs) = (&gate, &syncs);
            scope.spawn(move || {
                gate.flush(|| {
                    entered_tx.send(()).unwrap();
                    go_rx.recv().unwrap();
                    syncs.fetch_add(1, Ordering::SeqCst);
                    Ok(())
                })
            });
            entered_rx.recv().unwrap();
            for _ in 0..8 {
                scope.spawn(move || {
                    gate.flush(|| {
                        syncs.fetch_add(1, Ordering::SeqCst);
                        Ok(())
                    })
                    .unwrap();
                });
            }
            // Wait until all eight threads are queued for the next sync. Each holds a reference to `next`, as
            // does the `FlushGate` itself.
            while gate.state.lock().next.as_ref().map_or(0, Arc::strong_count) < 9 {
                thread::yield_now();
            }
            assert_eq!(
                syncs.load(Ordering::SeqCst),
                0,
                "a second sync started while the first was still running"
            );
            go_tx.send(()).unwrap();
        });
        assert_eq!(syncs.load(Ordering::SeqCst), 2);
    }

    #[test]
    fn failed_sync_fails_all_waiters() {
        let gate = FlushGate::default();
        let barrier = Barrier::new(4);
        let failures = AtomicU32::new(0);
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    barrier.wait();
                    if matches!(gate.flush(|| Err(DiskError::NoSpace)), Err(DiskError::NoSpace)) {
                        failures.fetch_add(1, Ordering::SeqCst);
                    }
                });
            }
        });
        assert_eq!(failures.load(Ordering::SeqCst), 4);
        gate.flush(|| Ok(())).unwrap();
    }
}
