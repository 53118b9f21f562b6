//! The threads of an event loop: the leader runs it, and the standby takes it over when a call hangs.
//!
//! While it makes a call, the leader parks the event loop in a shared slot. If the standby finds the same
//! call there on two ticks, it takes the loop and becomes the leader. The old leader becomes the standby when
//! its call returns. Without a standby every call is passed to another thread, so nothing depends on starting
//! a thread.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::event_loop::{Call, EventLoop};
use crate::tasks;

/// How often the standby thread checks whether the leader thread is stuck in a call. A call delays the loop
/// by at most two ticks.
pub(crate) const TICK: Duration = Duration::from_millis(2);

/// How long a blocking call must hang before a new standby thread is started.
const REPLACE_AFTER: Duration = Duration::from_millis(500);

/// Once this many calls are hung, no further standby thread is started.
const HUNG_MAX: usize = 4;

/// The loop polls its tasks again after this many calls or after `SLICE_TIME`, so that responses are sent
/// while later requests are still being processed.
const SLICE_CALLS: usize = 16;
const SLICE_TIME: Duration = Duration::from_micros(150);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standby {
    MissingSince(Instant),
    /// The standby thread saw no blocking call for a whole tick, and sleeps until the leader wakes it.
    Sleeping,
    Watching,
}

struct State {
    /// Holds the event loop while the leader thread is in a blocking call, so that the standby thread can
    /// take the loop over. The number identifies the storage that the call accesses.
    slot: Option<(Box<EventLoop>, u64)>,
    /// A counter that advances with every blocking call and takeover, so that the standby can detect a stuck
    /// leader.
    sequence: u64,
    standby: Standby,
    /// The storage ID of each call that is still running after the standby took over the loop.
    hung: Vec<u64>,
    has_ended: bool,
}

struct Watchdog {
    state: Mutex<State>,
    woken: Condvar,
}

/// Starts the threads of a loop. It fails only if the leader cannot be started.
pub(super) fn start(event_loop: Box<EventLoop>) -> io::Result<()> {
    let standby = Standby::MissingSince(Instant::now());
    let state = State { slot: None, sequence: 0, standby, hung: Vec::new(), has_ended: false };
    let watchdog = Arc::new(Watchdog { state: Mutex::new(state), woken: Condvar::new() });
    watchdog.spawn(Some(event_loop))?;
    watchdog.start_standby(&mut watchdog.state.lock());
    Ok(())
}

impl Watchdog {
    /// Spawns a leader thread to run `event_loop`, or a standby thread if `event_loop` is `None`.
    fn spawn(self: &Arc<Self>, mut event_loop: Option<Box<EventLoop>>) -> io::Result<()> {
        let watchdog = self.clone();
        let work = move || {
            while let Some(own) = event_loop.take().or_else(|| watchdog.watch()) {
                if !watchdog.lead(own) {
                    return;
                }
            }
        };
        tasks::spawn_thread("reactor", work).map(drop)
    }

    fn start_standby(self: &Arc<Self>, state: &mut State) {
        let missing = |_| Standby::MissingSince(Instant::now());
        state.standby = self.spawn(None).map_or_else(missing, |()| Standby::Watching);
    }

    /// Runs the event loop until it ends or the standby thread takes it over. Returns whether this thread is
    /// the new standby.
    fn lead(self: &Arc<Self>, mut event_loop: Box<EventLoop>) -> bool {
        let runtime = event_loop.shared.runtime.clone();
        let _context = runtime.enter();
        while event_loop.turn() {
            let is_alone = event_loop.calls.len() == 1 && event_loop.shared.sockets.is_serial();
            let start = Instant::now();
            for _ in 0..SLICE_CALLS {
                let Some(call) = event_loop.calls.pop_front() else { break };
                event_loop = match self.call(event_loop, call, is_alone) {
                    Ok(event_loop) => event_loop,
                    Err(is_standby) => return is_standby,
                };
                if start.elapsed() > SLICE_TIME {
                    break;
                }
            }
        }
        self.state.lock().has_ended = true;
        self.woken.notify_all();
        false
    }

    /// Runs one blocking call and returns the event loop. If the standby took over the loop meanwhile,
    /// returns `Err(is_standby)`, which says whether this thread is the new standby.
    fn call(
        self: &Arc<Self>,
        event_loop: Box<EventLoop>,
        call: Box<dyn Call>,
        is_alone: bool,
    ) -> Result<Box<EventLoop>, bool> {
        let storage = call.storage();
        let mut state = self.state.lock();
        if let Standby::MissingSince(since) = state.standby
            && state.hung.len() < HUNG_MAX
            && since.elapsed() > REPLACE_AFTER
        {
            self.start_standby(&mut state);
        }
        if matches!(state.standby, Standby::MissingSince(_)) || state.hung.contains(&storage) {
            drop(state);
            drop(catch_unwind(AssertUnwindSafe(|| call.hand_over())));
            return Ok(event_loop);
        }
        let was_sleeping = std::mem::replace(&mut state.standby, Standby::Watching) == Standby::Sleeping;
        state.sequence += 1;
        state.slot = Some((event_loop, storage));
        let sequence = state.sequence;
        drop(state);
        if was_sleeping {
            self.woken.notify_one();
        }
        // Ignore a panic in the call. Unwinding drops the call's completion handle, which fails the I/O
        // request.
        drop(catch_unwind(AssertUnwindSafe(|| call.run(is_alone))));
        let mut state = self.state.lock();
        if state.sequence == sequence
            && let Some((event_loop, _)) = state.slot.take()
        {
            return Ok(event_loop);
        }
        state.hung.retain(|hung| *hung != storage);
        let is_standby = matches!(state.standby, Standby::MissingSince(_));
        if is_standby {
            state.standby = Standby::Watching;
        }
        Err(is_standby)
    }

    /// Waits until the leader thread hangs in a call, then takes over its event loop. Returns `None` when the
    /// loop has ended.
    fn watch(&self) -> Option<Box<EventLoop>> {
        let mut state = self.state.lock();
        loop {
            let sequence = state.sequence;
            self.woken.wait_while_for(&mut state, |state| !state.has_ended, TICK);
            if state.has_ended {
                return None;
            }
            if state.sequence != sequence {
                continue;
            }
            if let Some((event_loop, storage)) = state.slot.take() {
                state.sequence += 1;
                state.standby = Standby::MissingSince(Instant::now());
                state.hung.push(storage);
                return Some(event_loop);
            }
            state.standby = Standby::Sleeping;
            let sleeps = |state: &mut State| state.standby == Standby::Sleeping && !state.has_ended;
            self.woken.wait_while(&mut state, sleeps);
        }
    }
}
