//! Waiting for operations on the medium that an abort must outlive.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use tokio::sync::oneshot;

use crate::device::TaskId;

/// Tells those who wait that a task left the medium.
#[derive(Debug, Default)]
pub(super) struct Drains {
    waiting: Mutex<Vec<(TaskId, oneshot::Sender<()>)>>,
    /// Whether there is any. Every operation asks that.
    any: AtomicBool,
}

impl Drains {
    /// A receiver that ends when `task` leaves the medium. Call this while the logical unit is locked, so that the task cannot
    /// leave in between.
    pub(super) fn wait_for(&self, task: TaskId) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.push((task, sender));
        self.any.store(true, Ordering::Relaxed);
        receiver
    }

    /// The task left the medium.
    ///
    /// Who waits began to while the task was in the set of its logical unit, and it has been taken out of that under the same lock since: so here it
    /// is seen whether there is any.
    pub(super) fn left(&self, task: TaskId) {
        if !self.any() {
            return;
        }
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        for (_, sender) in waiting.extract_if(.., |(waited, _)| *waited == task) {
            // Nobody waits any more when a time limit passed: that is theirs to report.
            let _ = sender.send(());
        }
        self.any.store(!waiting.is_empty(), Ordering::Relaxed);
    }

    /// Whether anything waits for `task` to leave the medium.
    pub(super) fn awaits(&self, task: TaskId) -> bool {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|(waited, _)| *waited == task)
    }

    /// Whether a drain is pending. One that has just begun may be missed.
    pub(super) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }
}
