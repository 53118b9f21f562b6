//! What puts a claim in doubt stops the requests at once, in the task of the LUN; the machine hears of it afterwards.
//!
//! Doubts are numbered. A leave to go on says up to which doubt the machine had heard when it gave it, and is void as soon as there is a newer
//! one: so an answer that is older than a doubt never ends it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lunkeep_common::scsi::Asc;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::block::{Leave, Occasion, Policy, Reaction};
use crate::cluster::claim::{Permit, Trigger};

/// What the machine is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum What {
    Cut,
    Session,
    Attention(Asc),
    Conflict,
}

/// A doubt, and its number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Told {
    pub(super) number: u64,
    pub(super) what: What,
}

#[derive(Debug)]
pub(super) struct Doubts {
    latest: Arc<AtomicU64>,
    told: UnboundedSender<Told>,
}

impl Doubts {
    pub(super) fn new() -> (Self, UnboundedReceiver<Told>) {
        let (told, heard) = unbounded_channel();
        (Self { latest: Arc::default(), told }, heard)
    }

    /// Stops the requests and tells the machine, which alone decides whether the claim is lost.
    pub(super) fn policy(&self) -> Policy {
        let (latest, told) = (self.latest.clone(), self.told.clone());
        Box::new(move |occasion| {
            let what = match occasion {
                Occasion::Cut => What::Cut,
                Occasion::Session => What::Session,
                Occasion::Conflict => What::Conflict,
                Occasion::Attention(asc) if Trigger::of(asc) == Trigger::None => return Reaction::GoOn,
                Occasion::Attention(asc) => What::Attention(asc),
            };
            let number = latest.fetch_add(1, Ordering::AcqRel) + 1;
            // Nobody hears it when the claim's task is gone, and then nothing may be sent either.
            let _ = told.send(Told { number, what });
            Reaction::Hold
        })
    }

    /// Leave to send for as long as `permit` lives and there is no doubt after the one with the number `heard`.
    pub(super) fn leave(&self, permit: Option<Permit>, heard: u64) -> Leave {
        let latest = self.latest.clone();
        Box::new(move || {
            latest.load(Ordering::Acquire) == heard && permit.as_ref().is_some_and(Permit::is_live)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::claim::PermitGate;

    #[test]
    fn a_leave_is_void_after_the_next_doubt_and_without_a_permit() {
        let (doubts, mut heard) = Doubts::new();
        let mut policy = doubts.policy();
        let gate = PermitGate::default();
        gate.open(1);
        let permit = gate.permit();
        let first = doubts.leave(permit.clone(), 0);
        assert!(first());
        assert!(matches!(policy(Occasion::Attention(Asc::CAPACITY_DATA_CHANGED)), Reaction::GoOn));
        assert!(first() && heard.try_recv().is_err(), "what is no business of a claim is none here");
        assert!(matches!(policy(Occasion::Session), Reaction::Hold));
        let told = heard.try_recv().unwrap();
        assert_eq!((told.number, told.what), (1, What::Session));
        assert!(!first() && doubts.leave(permit, told.number)());
        assert!(!doubts.leave(None, told.number)());
    }
}
