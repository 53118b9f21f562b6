//! Hooks that let the LUN's owner suspend or fail I/O when it may have lost its persistent reservation.

use std::fmt;
use std::time::Instant;

use lunkeep_common::scsi::Asc;

use super::RetryQueue;
use crate::block::io::Cause;

/// An event that is passed to the `Policy` callback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyEvent {
    /// The session was lost. Nothing is sent until there is a new one.
    Cut,
    /// A new session was established. The callback runs before any request is sent on the session.
    Session,
    /// The device reported a unit attention.
    Attention(Asc),
    /// A command ended with RESERVATION CONFLICT.
    Conflict,
}

/// The `Policy` callback's decision on whether I/O continues.
#[derive(Clone, Debug)]
pub enum Reaction {
    /// Continue with the default handling.
    GoOn,
    /// Send nothing until [`RetryQueue::resume`](super::RetryQueue::resume) is called.
    Hold,
    /// Fail all requests with this cause until [`RetryQueue::resume`](super::RetryQueue::resume) is called.
    /// Commands in flight are aborted.
    Fail(Cause),
}

/// A callback that decides whether I/O continues after an event such as a reconnect. A LUN's owner uses it to
/// suspend I/O while it checks that it still holds the reservation.
pub type Policy = Box<dyn FnMut(PolicyEvent) -> Reaction + Send + Sync>;

/// A callback that runs before each command is sent, and suspends I/O while it returns false. The callback
/// must not block.
pub type IoGate = Box<dyn Fn() -> bool + Send + Sync>;

/// Whether the retry queue sends its requests, suspends them or fails them.
pub(super) enum Mode {
    Open(Option<IoGate>),
    Held,
    Failing(Cause),
}

impl fmt::Debug for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open(_) => f.write_str("Open"),
            Self::Held => f.write_str("Held"),
            Self::Failing(cause) => write!(f, "Failing({cause})"),
        }
    }
}

impl RetryQueue {
    /// Stops sending commands.
    pub fn hold(&mut self) {
        if !matches!(self.mode, Mode::Failing(_)) {
            self.mode = Mode::Held;
        }
    }

    /// Fails all current and future requests with `cause`. In-flight requests complete once they are aborted.
    pub fn fail(&mut self, cause: Cause, now: Instant) {
        self.stop_replay();
        let mut ids: Vec<_> = self.jobs.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.fail(cause.clone(), false);
            }
            self.abort_job(id, now);
            self.complete_if_failed(id);
        }
        self.mode = Mode::Failing(cause);
    }

    /// Resumes I/O after [`RetryQueue::hold`] or [`RetryQueue::fail`]. If the callback `leave` is given,
    /// commands are sent only while it returns true.
    pub fn resume(&mut self, leave: Option<IoGate>) {
        self.mode = Mode::Open(leave);
        self.queue_all();
    }

    /// Lets the requests submitted so far finish, and keeps later requests queued until [`RetryQueue::admit`]
    /// is called.
    pub fn drain(&mut self) {
        self.admitted = self.admitted.min(self.next_number);
    }

    pub(super) const fn is_draining(&self) -> bool {
        self.admitted != u64::MAX
    }

    /// Whether all requests submitted before [`RetryQueue::drain`] have completed, and all writes in the
    /// replay buffer have been flushed.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.jobs.values().all(|job| job.number > self.admitted) && !self.has_unflushed_entries()
    }

    /// Resumes the requests that [`RetryQueue::drain`] held back.
    pub fn admit(&mut self) {
        self.admitted = u64::MAX;
        self.queue_all();
    }

    pub(super) fn consult_policy(&mut self, occasion: PolicyEvent, now: Instant) {
        let reaction = self.policy.as_mut().map_or(Reaction::GoOn, |policy| policy(occasion));
        match reaction {
            Reaction::GoOn => {}
            Reaction::Hold => self.hold(),
            Reaction::Fail(cause) => self.fail(cause, now),
        }
    }
}
