//! The operator's way to remove a reservation whose holder will not return.
//!
//! It has the effect of CLEAR (SPC-4 §5.13.11.2.8) and takes the same steps, but needs no registration. It also
//! ends an SPC-2 reservation, and replaces lost reservation information.

use std::sync::Arc;

use lunkeep_common::name::InitiatorPort;
use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::opcode_table::ReservationRule;
use lunkeep_common::scsi::persistent::{Key, OutAction};

use super::super::nexus::Nexus;
use super::super::reservation::Record;
use super::super::step::{Completion, Step, TaskId};
use super::super::task_set::{GATEWAY, Phase};
use super::super::unit::LogicalUnit;
use super::gate::{Gate, Waiting};
use super::request::{Decided, Origin, Request};
use super::{FenceFailure, failed};

impl LogicalUnit {
    /// Removes the reservation and all registrations. `task` belongs to no session, and `operator` stands for
    /// the sender in the audit trail. Ends with RESERVATION CONFLICT if PRGENERATION is not `generation`.
    pub fn clear_reservations(
        &mut self,
        task: TaskId,
        operator: InitiatorPort,
        generation: Option<u32>,
    ) -> Step {
        let Some(port) = self.ports().first() else { return Step::Aborted };
        let nexus =
            Nexus { initiator: operator, target: port.target.clone(), relative_target_port: port.relative };
        let rule = ReservationRule::Always;
        let origin = Origin { task, id: GATEWAY, nexus: Arc::new(nexus), rule, retries: 0 };
        match self.start(Waiting { origin, request: Request::Clear { generation } }) {
            Ok(step) => step,
            Err(command) => {
                self.tasks.insert(task, GATEWAY, rule, Phase::Queued);
                self.reservations.waiting.push_back(*command);
                Step::Waiting
            }
        }
    }

    pub(super) fn decide_clear(&self, generation: Option<u32>) -> Result<Decided, Completion> {
        let old = self.reservations.record();
        if generation.is_some_and(|generation| generation != old.generation) {
            return Err(Completion::conflict());
        }
        if self.reservations.overdue {
            return Err(failed(FenceFailure::Persist));
        }
        let record = Record {
            generation: old.generation.wrapping_add(1),
            activate_persist: old.activate_persist,
            ..Record::default()
        };
        let mut attentions = Vec::new();
        let mut removed = Vec::new();
        for (nexus, registration) in &old.registrations {
            attentions.push((nexus.clone(), Asc::RESERVATIONS_PREEMPTED));
            removed.push((nexus.clone(), registration.key));
        }
        Ok(Decided {
            persist: Some(record.survivor(self.reservations.persists(&record))),
            next: Gate { record: Arc::new(record), reserved: None },
            attentions,
            abort: Vec::new(),
            action: OutAction::Clear.name(),
            key: Key::default(),
            service_action_key: Key::default(),
            removed,
        })
    }
}
