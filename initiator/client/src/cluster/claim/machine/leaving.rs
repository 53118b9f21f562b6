//! Gives up a claim. Flushes the LUN, and then either marks the reservation key as unused (parks it) or moves
//! the reservation to the next owner.

use lunkeep_common::scsi::persistent::Key;

use super::command::{Answer, Command};
use super::event::{Event, Loss};
use super::state::{Machine, Phase, Step};
use crate::cluster::keys::{ClaimKey, KeyKind};

impl Machine {
    pub(super) fn leaving(&mut self, step: Step, answer: Answer) {
        match (step, answer) {
            (_, Answer::InformationLost) => self.lose(Loss::ReservationGone),
            (_, Answer::Conflict) => self.lose(Loss::Preempted { by: None }),
            (Step::Flush, Answer::Good) => self.park_or_move(),
            (Step::Park | Step::Move, Answer::Good) => self.left(),
            (Step::Move, Answer::NotSupported | Answer::Failed(_)) => {
                self.successor = None;
                self.park_or_move();
            }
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
            (step, answer) => self.park_failed(format!("{step:?} was answered with {answer:?}")),
        }
    }

    /// The reservation key that marks the LUN as given up (parked) and free for the next owner.
    fn parked_key(&self) -> Option<Key> {
        let node = self.successor.as_ref().map_or(self.config.node, |successor| successor.node);
        let cluster = self.config.cluster;
        self.key.map(|_| {
            ClaimKey { cluster, node, kind: KeyKind::Parked, epoch: self.epoch }.key_with(self.flags)
        })
    }

    fn park_or_move(&mut self) {
        let (Some(own), Some(new)) = (self.key, self.parked_key()) else { return };
        match self.successor.clone() {
            Some(to) => {
                let (to, relative_target_port) = (to.port, to.relative_target_port);
                self.send(Step::Move, Command::RegisterAndMove { own, new, to, relative_target_port });
            }
            None => self.send(Step::Park, Command::ChangeKey { own, new }),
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
