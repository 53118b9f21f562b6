//! The answers to an operator's requests to clear a unit's reservations, which have no session to go to.

use std::collections::HashMap;

use lunkeep_common::scsi::Status;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::device::TaskId;

/// The requests that wait for their status.
#[derive(Debug, Default)]
pub(super) struct OperatorRequests(Mutex<HashMap<TaskId, oneshot::Sender<Status>>>);

impl OperatorRequests {
    pub(super) fn add(&self, task: TaskId) -> oneshot::Receiver<Status> {
        let (answer, answered) = oneshot::channel();
        self.0.lock().insert(task, answer);
        answered
    }

    /// Answers `task`, if it is one of them.
    pub(super) fn answer(&self, task: TaskId, status: Status) {
        if let Some(answer) = self.0.lock().remove(&task) {
            // The operator may have stopped waiting.
            let _ = answer.send(status);
        }
    }
}
