//! Drains: waiting for a task's I/O in flight to end, as aborts and fences must.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::device::TaskId;

/// Notifies waiters when a task's I/O has ended.
#[derive(Debug, Default)]
pub(super) struct Drains {
    waiting: Mutex<Vec<(TaskId, oneshot::Sender<()>)>>,
    /// Whether `waiting` is non-empty. An atomic, because every I/O operation checks it.
    any: AtomicBool,
}

impl Drains {
    /// Returns a receiver that resolves when the I/O of `task` ends. Call this with the logical unit locked,
    /// so that the task cannot end before the waiter is registered.
    pub(super) fn wait_for(&self, task: TaskId) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        waiting.push((task, sender));
        self.any.store(true, Ordering::Relaxed);
        receiver
    }

    /// Notifies the waiters that the I/O of `task` has ended.
    ///
    /// A waiter registers under the logical unit's lock while the task is in the task set, and the task has
    /// since been removed under the same lock. The relaxed check therefore cannot miss a waiter.
    pub(super) fn left(&self, task: TaskId) {
        if !self.any() {
            return;
        }
        let mut waiting = self.waiting.lock();
        for (_, sender) in waiting.extract_if(.., |(waited, _)| *waited == task) {
            // Ignore a dropped receiver: a waiter that timed out reports the timeout itself.
            let _ = sender.send(());
        }
        self.any.store(!waiting.is_empty(), Ordering::Relaxed);
    }

    /// Whether a drain is waiting for `task`.
    pub(super) fn awaits(&self, task: TaskId) -> bool {
        self.waiting.lock().iter().any(|(waited, _)| *waited == task)
    }

    /// Whether a drain is pending. May miss a drain that has just begun.
    pub(super) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }
}
