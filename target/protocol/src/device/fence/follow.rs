//! Reservation changes when several gateways share the record.
//!
//! Other gateways can see a record as soon as it is written, so it takes effect here at once. Only the
//! command's response waits for their confirmation. Meanwhile this gateway keeps applying remote changes.
//! Otherwise, while it waits for one gateway, another would fence it for not confirming a change.

use std::sync::Arc;

use lunkeep_common::scsi::opcode_table::ReservationRule;

use super::super::step::{Step, TaskId};
use super::super::task_set::{GATEWAY, Phase};
use super::super::unit::LogicalUnit;
use super::gate::Waiting;
use super::request::{Origin, Request};
use super::{FenceFailure, RemoteChange, Resumed};

/// How often a reservation command is retried when another gateway updates the shared reservations first.
/// After the last retry, the command ends with BUSY.
const RETRIES_MAX: u32 = 16;

impl LogicalUnit {
    /// Applies another gateway's reservation change, draining I/O as for a local command. The change runs
    /// after earlier remote changes and before queued local commands. `task` belongs to no session.
    pub fn follow(&mut self, task: TaskId, followed: RemoteChange) -> Step {
        let nexus = Arc::new(followed.event.nexus.clone());
        let origin = Origin { task, id: GATEWAY, nexus, rule: ReservationRule::Always, retries: 0 };
        let command = Waiting { origin, request: Request::Follow(Box::new(followed)) };
        let started = if self.reservations.is_behind() { Err(command.into()) } else { self.start(command) };
        started.unwrap_or_else(|command| {
            self.queue_first(*command);
            Step::Waiting
        })
    }

    /// Activates the reservation change of `task`, which has been written to the shared store. Call
    /// [`Self::recorded`] once the other gateways have confirmed the change.
    pub fn committed(&mut self, task: TaskId) -> Vec<Resumed> {
        let Some(mut recording) = self.take_recording(task) else { return Vec::new() };
        self.reservations.publishing.push((task, recording.command.origin.id));
        self.tasks.set_changing(task, false);
        let cleared = std::mem::take(&mut recording.cleared);
        self.activate(recording);
        self.notify_cleared_slots(&cleared);
        let steps = self.reevaluate_fence().into_iter().collect();
        self.run_queue(steps)
    }

    /// Completes a [committed](Self::committed) reservation command once the wait for the other gateways has
    /// ended.
    pub(super) fn published(&mut self, task: TaskId, outcome: Result<(), FenceFailure>) -> Vec<Resumed> {
        let publishing = &mut self.reservations.publishing;
        let Some((_, nexus)) = publishing.extract_if(.., |(own, _)| *own == task).next() else {
            return Vec::new();
        };
        // After a failure, make the next reservation command store the reservations even if they are
        // unchanged. Otherwise a retry of this command would succeed without waiting for the other gateways.
        self.reservations.suspect |= outcome.is_err();
        let alive = self.tasks.end_medium(task).is_some_and(|aborted| !aborted);
        let step = self.answer(alive, outcome);
        self.run_queue(vec![Resumed { nexus, task, step }])
    }

    /// Whether to retry a command that lost the race to store the reservation record. True if the other
    /// gateway's change has been received and the command has retries left.
    pub(super) fn may_retry(&self, command: &Waiting) -> bool {
        self.reservations.is_behind() && command.origin.retries < RETRIES_MAX
    }

    /// Requeues a reservation command, to run after the pending changes from other gateways.
    pub(super) fn retry(&mut self, mut command: Waiting) -> Vec<Resumed> {
        command.origin.retries += 1;
        self.queue_first(command);
        self.run_queue(Vec::new())
    }

    fn queue_first(&mut self, command: Waiting) {
        let Origin { task, id, rule, .. } = command.origin;
        self.tasks.insert(task, id, rule, Phase::Queued);
        self.reservations.queue_first(command);
    }
}
