//! Delays responses that depend on the reservation record until the record is confirmed to be current. This
//! gateway might have been evicted and missed changes, or the other gateways might not enforce the latest
//! change yet.

use std::sync::Arc;

use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use super::unit::Unit;
use crate::device::{Completion, NexusId, TaskId};

impl Unit {
    /// As [`Unit::complete`], but if `answer` may depend on the reservation record, first confirms that the
    /// record is current.
    pub(crate) fn complete_confirmed(self: &Arc<Self>, nexus: NexusId, task: TaskId, answer: Completion) {
        let is_from_record = matches!(answer.status, Status::Good | Status::ReservationConflict);
        let confirmation = is_from_record.then(|| self.config.reservations.ownership.confirmation());
        let Some(confirmation) = confirmation.flatten() else { return self.complete(nexus, task, answer) };
        let unit = self.clone();
        tokio::spawn(async move {
            let unavailable = Sense::new(SenseKey::NotReady, Asc::TARGET_PORT_IN_UNAVAILABLE_STATE);
            let answer = if confirmation.await { answer } else { unit.lock().check_condition(unavailable) };
            unit.complete(nexus, task, answer);
        });
    }
}
