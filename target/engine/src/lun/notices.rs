//! The queue of other gateways' reservation changes that this gateway has yet to apply and acknowledge, in
//! version order.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::device::TaskId;
use crate::device::reservation::Record;
use crate::store::{Confirm, Version};

/// After losing a compare-and-swap to another gateway, how long a command waits for that gateway's
/// reservation record to arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Pending {
    /// The internal task that applies the reservation record to the logical unit.
    pub(super) task: TaskId,
    pub(super) ticket: Version,
    pub(super) record: Arc<Record>,
    /// Callbacks that acknowledge this reservation record once it is applied. Includes the callbacks of older
    /// records that arrived out of order.
    pub(super) confirms: Vec<Confirm>,
}

#[derive(Default)]
pub(super) struct Notices {
    pending: Mutex<VecDeque<Pending>>,
    pub(super) arrived: Condvar,
}

impl fmt::Debug for Notices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Notices")
    }
}

impl Notices {
    /// Locks the queue. Lock order: this queue, then the SCSI state machine.
    pub(super) fn lock(&self) -> MutexGuard<'_, VecDeque<Pending>> {
        self.pending.lock()
    }

    /// The reservation record from another gateway that `task` is applying, or `None` if `task` is an
    /// initiator's command.
    pub(super) fn of(&self, task: TaskId) -> Option<(Version, Arc<Record>)> {
        self.lock().iter().find(|own| own.task == task).map(|own| (own.ticket, own.record.clone()))
    }

    pub(super) fn take(&self, task: TaskId) -> Option<Pending> {
        let mut pending = self.lock();
        let at = pending.iter().position(|own| own.task == task)?;
        pending.remove(at)
    }

    /// Blocks for up to [`ARRIVAL_TIMEOUT`], until a reservation record newer than version `ticket` has
    /// arrived.
    pub(super) fn await_newer(&self, ticket: Version) {
        let is_missing =
            |pending: &mut VecDeque<Pending>| pending.back().is_none_or(|last| last.ticket.0 <= ticket.0);
        self.arrived.wait_while_for(&mut self.lock(), is_missing, ARRIVAL_TIMEOUT);
    }
}
