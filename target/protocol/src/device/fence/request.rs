//! Reservation commands and the result of evaluating them.

use std::sync::Arc;

use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::opcode_table::ReservationRule;
use lunkeep_common::scsi::persistent::Key;

use super::super::nexus::Nexus;
use super::super::reservation::{PrOut, Record};
use super::super::step::{NexusId, TaskId};
use super::gate::Gate;
use super::{RemoteChange, ReservationEvent};

/// A command that may change the reservations.
#[derive(Debug)]
pub(in super::super) enum Request {
    /// PERSISTENT RESERVE OUT.
    Out(PrOut),
    /// RESERVE of SPC-2.
    Reserve,
    /// RELEASE of SPC-2.
    Release,
    /// A change from another gateway.
    Follow(Box<RemoteChange>),
    /// The operator removes all reservations, if PRGENERATION is still `generation`.
    Clear { generation: Option<u32> },
}

impl Request {
    pub(super) const fn is_follow(&self) -> bool {
        matches!(self, Self::Follow(_))
    }
}

/// The task and sender of a reservation command.
#[derive(Clone, Debug)]
pub(super) struct Origin {
    pub(super) task: TaskId,
    pub(super) id: NexusId,
    pub(super) nexus: Arc<Nexus>,
    pub(super) rule: ReservationRule,
    /// Number of times the command was retried because another gateway changed the reservation record first.
    pub(super) retries: u32,
}

/// The effects of a reservation command.
#[derive(Debug)]
pub(super) struct Decided {
    pub(super) next: Gate,
    pub(super) attentions: Vec<(Nexus, Asc)>,
    /// The nexuses whose commands are aborted.
    pub(super) abort: Vec<Nexus>,
    /// The reservation state to write to stable storage, if any.
    pub(super) persist: Option<Record>,
    pub(super) action: &'static str,
    pub(super) key: Key,
    pub(super) service_action_key: Key,
    pub(super) removed: Vec<(Nexus, Key)>,
}

impl Decided {
    /// RESERVE of SPC-2.
    pub(super) fn reserve(record: Arc<Record>, holder: NexusId) -> Self {
        Self {
            next: Gate { record, reserved: Some(holder) },
            attentions: Vec::new(),
            abort: Vec::new(),
            persist: None,
            action: "RESERVE of SPC-2",
            key: Key::default(),
            service_action_key: Key::default(),
            removed: Vec::new(),
        }
    }

    /// The effects of another gateway's reservation change. That gateway has already persisted the record.
    pub(super) fn follow(followed: &RemoteChange) -> Self {
        let RemoteChange { event, attentions, abort } = followed.clone();
        Self {
            // Drop any SPC-2 reservation, because it cannot coexist with registrations.
            next: Gate { record: event.record, reserved: None },
            attentions,
            abort,
            persist: None,
            action: event.action,
            key: event.key,
            service_action_key: event.service_action_key,
            removed: event.removed,
        }
    }

    /// Describes the change for the audit log.
    pub(super) fn event(&self, origin: &Origin, aborted: usize) -> ReservationEvent {
        ReservationEvent {
            action: self.action,
            nexus: Nexus::clone(&origin.nexus),
            key: self.key,
            service_action_key: self.service_action_key,
            removed: self.removed.clone(),
            aborted,
            record: self.next.record.clone(),
        }
    }
}
