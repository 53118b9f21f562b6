//! Suspends I/O in the LUN's task as soon as an event may have ended the claim, and then notifies the state
//! machine.
//!
//! Each suspension has a sequence number. I/O is allowed only if the state machine has seen the latest number
//! (see `io_gate`), so a reservation check from before a suspension cannot resume I/O.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lunkeep_common::scsi::Asc;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::block::{IoGate, Policy, PolicyEvent, Reaction};
use crate::cluster::claim::{Permit, Trigger};

/// Why I/O on the claimed LUN was suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SuspendCause {
    Disconnect,
    Session,
    Attention(Asc),
    Conflict,
}

/// A notification that I/O was suspended, with a sequence number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspension {
    pub(super) number: u64,
    pub(super) what: SuspendCause,
}

#[derive(Debug)]
pub(super) struct Suspensions {
    latest: Arc<AtomicU64>,
    notice: UnboundedSender<Suspension>,
}

impl Suspensions {
    pub(super) fn new() -> (Self, UnboundedReceiver<Suspension>) {
        let (notice, received) = unbounded_channel();
        (Self { latest: Arc::default(), notice }, received)
    }

    /// Returns the LUN callback for events that may have ended the claim. It suspends I/O and notifies the
    /// state machine, which alone decides whether the claim is lost.
    pub(super) fn policy(&self) -> Policy {
        let (latest, notice) = (self.latest.clone(), self.notice.clone());
        Box::new(move |occasion| {
            let what = match occasion {
                PolicyEvent::Cut => SuspendCause::Disconnect,
                PolicyEvent::Session => SuspendCause::Session,
                PolicyEvent::Conflict => SuspendCause::Conflict,
                PolicyEvent::Attention(asc) if Trigger::of(asc) == Trigger::None => return Reaction::GoOn,
                PolicyEvent::Attention(asc) => SuspendCause::Attention(asc),
            };
            let number = latest.fetch_add(1, Ordering::AcqRel) + 1;
            // Ignore a send error: the claim's task has exited, and I/O must then stay suspended anyway.
            let _ = notice.send(Suspension { number, what });
            Reaction::Hold
        })
    }

    /// Returns a predicate that says whether I/O may be sent. It is true while `permit` is present and not
    /// revoked, and `last_seen` is still the sequence number of the latest I/O suspension.
    pub(super) fn io_gate(&self, permit: Option<Permit>, last_seen: u64) -> IoGate {
        let latest = self.latest.clone();
        Box::new(move || {
            latest.load(Ordering::Acquire) == last_seen && permit.as_ref().is_some_and(Permit::is_live)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::claim::PermitGate;

    #[test]
    fn io_is_allowed_only_while_the_claim_is_known_to_be_valid() {
        let (suspensions, mut received) = Suspensions::new();
        let mut policy = suspensions.policy();
        let gate = PermitGate::default();
        gate.open(1);
        let permit = gate.permit();
        let first = suspensions.io_gate(permit.clone(), 0);
        assert!(first());
        assert!(matches!(policy(PolicyEvent::Attention(Asc::CAPACITY_DATA_CHANGED)), Reaction::GoOn));
        assert!(first() && received.try_recv().is_err(), "an unrelated unit attention is ignored");
        assert!(matches!(policy(PolicyEvent::Session), Reaction::Hold));
        let notice = received.try_recv().unwrap();
        assert_eq!((notice.number, notice.what), (1, SuspendCause::Session));
        assert!(!first() && suspensions.io_gate(permit, notice.number)());
        assert!(!suspensions.io_gate(None, notice.number)());
    }
}
