//! The rules by which an owner passes a LUN to a named successor, with no other owner in between.
//!
//! 1. The successor notes the owner's key, and registers an [`Announcement`].
//! 2. The owner admits it: it changes its reservation to Write Exclusive, so that the successor can read.
//! 3. The owner drains, flushes, and changes its key to a [`KeyKind::Handed`] key, which has the successor's node
//!    number and the owner's epoch. Other nodes treat that key like an owner's whose heartbeats have stopped.
//! 4. The successor preempts exactly that key, and goes on as in any claim.
//!
//! Every claim changes the epoch and removes all other registrations. A successor that finds another key, or
//! misses its announcement, therefore knows that the disk may have changed, and gives up.
//!
//! An owner that parks removes the announcements first. Release 0.2.0 does not, and cannot hand over either, so a
//! successor also accepts the owner's parked key while its announcement is still there.
//!
//! `tests/model/src/handover.rs` is the model.

use lunkeep_common::claim_format::Announcement;
use lunkeep_common::scsi::persistent::{Key, ReservationType};

use super::command::Command;
use super::state::{Machine, Phase, Step};
use super::view::{Holder, View};
use crate::cluster::keys::{ClaimKey, KeyKind};

/// What an owner does about the nodes that have announced themselves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Nothing.
    #[default]
    Ignore,
    /// Let them read the LUN.
    Admit,
    /// Remove their announcements, and block reads again. Then ignore them.
    Dismiss,
}

/// A successor's expectation for one LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Expectation {
    /// The key of the owner that it is to succeed.
    pub(crate) owner: Key,
    pub(crate) announcement: Announcement,
}

/// Where a successor stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The owner still has the LUN.
    Waiting,
    /// The owner has left the LUN to this node.
    Handed,
    /// The LUN will never come to this node as the owner had it.
    PassedOver,
}

impl Expectation {
    /// `own` is the key that has replaced the announcement, once this node has begun to claim the LUN.
    pub(crate) fn standing(self, view: &View, own: Option<Key>) -> Standing {
        let is_registered =
            self.announcement.find(&view.keys).is_some() || own.is_some_and(|own| view.has(own));
        let holder = view.holder_key().and_then(|key| view.claim(key));
        let Some(owner) = ClaimKey::of(self.owner).filter(|_| is_registered) else {
            return Standing::PassedOver;
        };
        let handed = ClaimKey { kind: KeyKind::Handed, node: self.announcement.node, ..owner };
        let parked = ClaimKey { kind: KeyKind::Parked, ..owner };
        if holder == Some(owner) {
            Standing::Waiting
        } else if holder == Some(handed) || holder == Some(parked) {
            Standing::Handed
        } else {
            Standing::PassedOver
        }
    }
}

impl Machine {
    /// Restricts the claim attempt just started to a LUN that the expected owner has handed to this node.
    pub(crate) const fn succeed(&mut self, expectation: Expectation) {
        self.attempt.succeeds = Some(expectation);
    }

    /// Sets what the owner does about successors, from its next check of the reservation on.
    pub(crate) fn set_admission(&mut self, admission: Admission) {
        self.admission = admission;
        self.watch();
    }

    /// Whether the owner has admitted successors, and should look out for their requests.
    pub(crate) fn admits(&self) -> bool {
        self.admission == Admission::Admit && self.phase == Phase::Owned
    }

    /// The successors that the owner's last check of the reservation has found.
    pub(crate) fn announcements(&self) -> &[Announcement] {
        &self.announcements
    }

    /// Takes the next step that [`Admission`] asks for, after a check that has confirmed the claim.
    pub(super) fn tend_successors(&mut self, view: &View) {
        self.announcements = self.announcements_in(view);
        let command = match self.admission {
            Admission::Ignore => None,
            Admission::Admit => self.change_type(view, ReservationType::WriteExclusive),
            Admission::Dismiss => self.dismissal(view),
        };
        match command {
            Some(command) => {
                self.has_admitted |= self.admission == Admission::Admit;
                self.send(Step::TendSuccessors, command);
            }
            None if self.admission == Admission::Dismiss => self.admission = Admission::Ignore,
            None => {}
        }
    }

    /// The next command that dismisses successors, or `None` if nothing of them is left.
    pub(super) fn dismissal(&self, view: &View) -> Option<Command> {
        let kind = self.config.mode.kind();
        match self.announcements_in(view).first() {
            Some(announcement) => Some(Command::Preempt { own: self.key?, victim: announcement.key(), kind }),
            None => self.change_type(view, kind),
        }
    }

    /// A holder changes the type of its reservation by preempting its own key (SPC-4 §5.13.11.2.3).
    fn change_type(&self, view: &View, kind: ReservationType) -> Option<Command> {
        let Holder::One { key, kind: held } = view.holder else { return None };
        (held != kind).then_some(Command::Preempt { own: key, victim: key, kind })
    }

    fn announcements_in(&self, view: &View) -> Vec<Announcement> {
        let announcements = view.keys.iter().copied().filter_map(Announcement::of);
        announcements.filter(|announcement| announcement.cluster == self.config.cluster).collect()
    }
}
