//! Who may stop requests, and what is asked of them: a claim has more at stake than each of its requests.

use std::fmt;
use std::time::Instant;

use lunkeep_common::scsi::Asc;

use super::Delivery;
use crate::block::io::Cause;

/// What a policy is asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The session is lost. Nothing is sent before there is another one.
    Cut,
    /// There is a session again. Asked before anything is sent over it.
    Session,
    /// The device reported a unit attention.
    Attention(Asc),
    /// A command ended with RESERVATION CONFLICT.
    Conflict,
}

/// What a policy wants.
#[derive(Clone, Debug)]
pub enum Reaction {
    /// Nothing but what is always done.
    GoOn,
    /// Send nothing until [`Delivery::go_on`](super::Delivery::go_on) is called.
    Hold,
    /// Answer everything with this until [`Delivery::go_on`](super::Delivery::go_on) is called; what is at the target is aborted.
    Fail(Cause),
}

/// Decides for whoever has more at stake than the requests: a claim.
pub type Policy = Box<dyn FnMut(Occasion) -> Reaction + Send + Sync>;

/// Asked before each command is sent, and must be quick. While it says no nothing is sent.
pub type Leave = Box<dyn Fn() -> bool + Send + Sync>;

/// Whether something is sent.
pub(super) enum Mode {
    Open(Option<Leave>),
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

impl Delivery {
    /// Sends nothing from now on.
    pub fn hold(&mut self) {
        if !matches!(self.mode, Mode::Failing(_)) {
            self.mode = Mode::Held;
        }
    }

    /// Answers everything with `cause` from now on. What is at the target is aborted, and answered when that is done.
    pub fn fail(&mut self, cause: Cause, now: Instant) {
        self.stop_replay();
        let mut ids: Vec<_> = self.jobs.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.fail(cause.clone(), false);
            }
            self.abort_job(id, now);
            self.finish_if_over(id);
        }
        self.mode = Mode::Failing(cause);
    }

    /// Ends [`Delivery::hold`] and [`Delivery::fail`]. Commands are sent while `leave` says so.
    pub fn go_on(&mut self, leave: Option<Leave>) {
        self.mode = Mode::Open(leave);
        self.queue_all();
    }

    /// What was submitted is to be done; what comes from now on waits for [`Delivery::admit`].
    pub fn drain(&mut self) {
        self.admitted = self.admitted.min(self.next_number);
    }

    pub(super) const fn is_draining(&self) -> bool {
        self.admitted != u64::MAX
    }

    /// Whether everything that [`Delivery::drain`] let through has ended, and what a claim has kept for replay
    /// is flushed.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.jobs.values().all(|job| job.number > self.admitted) && !self.has_unflushed_entries()
    }

    /// Ends [`Delivery::drain`].
    pub fn admit(&mut self) {
        self.admitted = u64::MAX;
        self.queue_all();
    }

    pub(super) fn ask(&mut self, occasion: Occasion, now: Instant) {
        let reaction = self.policy.as_mut().map_or(Reaction::GoOn, |policy| policy(occasion));
        match reaction {
            Reaction::GoOn => {}
            Reaction::Hold => self.hold(),
            Reaction::Fail(cause) => self.fail(cause, now),
        }
    }
}
