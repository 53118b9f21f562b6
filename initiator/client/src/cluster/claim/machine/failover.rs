//! Moves a claim to the nexus of a new session at another target port.
//!
//! The machine reads the registrations, takes one step, and reads again:
//!
//! | The claim's key is registered | Step |
//! |---|---|
//! | on a verified nexus, but not on this one | REGISTER the same key here |
//! | on a verified nexus, this one and others | PREEMPT AND ABORT that key, to take over and fence them |
//! | on this nexus alone, verified | done |
//! | on no verified nexus | unregister here; the claim is lost |
//!
//! A registration on the new nexus is *unverified* until a single READ FULL STATUS shows it together with a
//! verified registration. The node may have been fenced before the REGISTER arrived, and under type 7 the new
//! registration would let it back in. `tests/model/src/failover.rs` is the model.

use lunkeep_common::scsi::persistent::Key;

use super::command::{Answer, Command};
use super::state::{Machine, Step};
use super::view::{Registrations, View};
use crate::limits::CLAIM_ROUNDS_MAX;

/// The target ports that a claim has used.
#[derive(Debug, Default)]
pub(super) struct Path {
    /// Relative target port of the session.
    pub(super) port: Option<u16>,
    /// The target port has changed, and the key may still be registered at an earlier port.
    pub(super) moving: bool,
    /// The target port has changed at least once.
    moved: bool,
    /// Target ports at which our registration cannot be trusted yet, because this node may have been fenced
    /// just before it registered there. See the module documentation.
    unverified: Vec<u16>,
    steps: u32,
}

impl Path {
    /// Clears the failover state for a new claim, which has no registration to move.
    pub(super) fn reset(&mut self) {
        self.moving = false;
        self.unverified.clear();
    }

    /// Whether this node may itself have caused a REGISTRATIONS PREEMPTED unit attention. A path failover
    /// preempts our old I_T nexus, which receives the unit attention when it is next used.
    pub(super) const fn may_be_self_preempted(&self, connected: bool) -> bool {
        self.moved || self.port.is_some() && !connected
    }
}

impl Machine {
    /// Sets the relative target port (VPD page 83h) of the session. Call it at the start, and before each
    /// [`Machine::connected`]. If the port changes, the claim moves to the new nexus before permits are
    /// issued again. The move also aborts the old nexus's commands. Requires [`Machine::at`].
    ///
    /// The caller must send each command only through the port that was set when it was polled.
    pub fn set_target_port(&mut self, port: u16) {
        let changed = self.path.port.replace(port).is_some_and(|before| before != port);
        self.path.moving |= changed;
        self.path.moved |= changed;
    }

    /// The relative target port last passed to [`Machine::set_target_port`].
    #[must_use]
    pub const fn target_port(&self) -> Option<u16> {
        self.path.port
    }

    /// Whether a path failover is pending: the claim has not yet moved to the current session's I_T nexus.
    #[must_use]
    pub const fn is_failing_over(&self) -> bool {
        self.path.moving
    }

    pub(super) fn fail_over(&mut self) {
        self.path.steps = 0;
        self.send(Step::FailoverLook, Command::ReadFullStatus);
    }

    /// Handles `answer` if `step` belongs to a path failover. Returns `None` if it was handled,
    /// `Answer::Failed` if the failover cannot continue, and otherwise `answer` itself.
    pub(super) fn failing_over(&mut self, step: Step, answer: Answer) -> Option<Answer> {
        let failed = |reason: &str| Some(Answer::Failed(format!("path failover failed: {reason}")));
        match (step, answer) {
            (Step::FailoverLook, Answer::Status(Registrations::All { .. })) => {
                return failed("READ FULL STATUS cannot list all registrations");
            }
            (Step::FailoverLook, Answer::Status(_)) if self.path.steps > CLAIM_ROUNDS_MAX => {
                return failed("the registrations keep changing");
            }
            (Step::FailoverLook, Answer::Status(status)) => match self.next_step(&self.view(&status)) {
                Some(command) => {
                    self.path.steps += 1;
                    self.send(Step::Failover, command);
                }
                None => {
                    self.path.moving = false;
                    self.resume_on_session();
                }
            },
            // Read the registrations again, even after a conflict, to decide on the next step.
            (Step::Failover, Answer::Good | Answer::Conflict) => {
                self.send(Step::FailoverLook, Command::ReadFullStatus);
            }
            (_, answer) => return Some(answer),
        }
        None
    }

    fn next_step(&mut self, view: &View) -> Option<Command> {
        let (key, port) = (self.key?, self.path.port?);
        let here = view.key_here();
        let unverified = &mut self.path.unverified;
        let mut elsewhere = view.elsewhere().filter(|&(_, other)| other == key).map(|(at, _)| at).peekable();
        let is_elsewhere = elsewhere.peek().is_some();
        // Trust this nexus's registration only if it cannot have been made after this node was fenced. Being
        // the sole reservation holder proves that too, since REGISTER alone cannot take the reservation.
        let verified_here = here == Some(key)
            && (!unverified.contains(&port) || view.is_ours() && view.holder_key() == Some(key));
        let alive = verified_here || elsewhere.any(|at| !unverified.contains(&at));
        let step = match (alive, here == Some(key)) {
            // This node was fenced, so remove the new registration. Unregistering cannot release an
            // all-registrants (type 7) reservation here, because the node that fenced us is still registered.
            (false, true) => return Some(Command::ChangeKey { own: key, new: Key(0) }),
            (false, false) => None,
            (true, false) => {
                if !unverified.contains(&port) {
                    unverified.push(port);
                }
                return Some(Command::ChangeKey { own: here.unwrap_or(Key(0)), new: key });
            }
            (true, true) => is_elsewhere.then(|| Command::PreemptAndAbort {
                own: key,
                victim: key,
                kind: self.config.mode.kind(),
            }),
        };
        unverified.retain(|&at| at != port);
        step
    }
}
