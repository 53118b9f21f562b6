//! Gives up a claim. Flushes the LUN, and then changes the reservation key, either to a parked key that any node
//! may take, or to one that names the successor.

use lunkeep_common::scsi::persistent::Key;

use super::command::{Answer, Command};
use super::event::{Event, Loss};
use super::state::{Machine, Phase, Step};
use super::view::View;
use crate::cluster::keys::{ClaimKey, KeyKind};
use crate::limits::CLAIM_TIDIED_MAX;

impl Machine {
    pub(super) fn leaving(&mut self, step: Step, answer: Answer) {
        match (step, answer) {
            (_, Answer::InformationLost) => self.lose(Loss::ReservationGone),
            // A conflict may only mean that the successor has changed its key meanwhile.
            (Step::Dismiss, Answer::Good | Answer::Conflict) => self.look_for_successors(),
            (_, Answer::Conflict) => self.lose(Loss::Preempted { by: None }),
            (Step::Flush, Answer::Good) if self.successor.is_some() || self.is_shared() => self.leave_key(),
            (Step::Flush, Answer::Good) => self.look_for_successors(),
            (Step::DismissLook, Answer::Status(status)) => self.dismiss_or_park(&self.view(&status)),
            (Step::Park, Answer::Good) => self.left(),
            (Step::ParkLook, Answer::Status(status)) => {
                let view = self.view(&status);
                // Test for our active key before its unused (parked) form, because both can be registered. A
                // delayed key change on another path affects only that path's registration.
                if self.holds(&view) {
                    self.send(Step::Flush, Command::Flush);
                } else if self.parked_key().is_some_and(|key| view.has(key)) {
                    self.left();
                } else {
                    self.lose_to(&view);
                }
            }
            (_, Answer::Failed(reason)) => self.park_failed(reason),
            (_, answer) => self.park_failed(format!("a claim command ended with {answer}")),
        }
    }

    fn look_for_successors(&mut self) {
        self.send(Step::DismissLook, Command::ReadFullStatus);
    }

    /// A successor that is still announced would take the parked LUN for handed over.
    fn dismiss_or_park(&mut self, view: &View) {
        if !self.holds(view) {
            return self.lose_to(view);
        }
        let Some(command) = self.dismissal(view) else { return self.leave_key() };
        self.dismissals += 1;
        if self.dismissals > CLAIM_TIDIED_MAX {
            self.park_failed("other nodes keep announcing themselves as successors".into());
        } else {
            self.send(Step::Dismiss, command);
        }
    }

    /// The reservation key that the owner leaves on the LUN.
    fn parked_key(&self) -> Option<Key> {
        let (node, kind) = match self.successor {
            Some(successor) => (successor, KeyKind::Handed),
            None => (self.config.node, KeyKind::Parked),
        };
        let cluster = self.config.cluster;
        self.key.map(|_| ClaimKey { cluster, node, kind, epoch: self.epoch }.key_with(self.flags))
    }

    fn leave_key(&mut self) {
        if let (Some(own), Some(new)) = (self.key, self.parked_key()) {
            self.send(Step::Park, Command::ChangeKey { own, new });
        }
    }

    fn left(&mut self) {
        let Some(key) = self.parked_key() else { return };
        self.phase = Phase::Idle;
        self.step = Step::Rest;
        self.key = None;
        self.emit(Event::Parked { key });
    }
}
