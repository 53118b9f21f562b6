//! Writes that outlive their session.
//!
//! An initiator may log in again while a write from its previous session hangs, and then assumes that the
//! write has ended. So its new commands and aborts for that LUN wait for the write. Its other LUNs are not
//! affected.

use std::sync::Arc;

use super::LogicalUnit;
use crate::device::fence::Resumed;
use crate::device::nexus::Nexus;
use crate::device::step::{NexusId, TaskId};

#[derive(Debug, Default)]
pub(in crate::device) struct Orphans {
    /// The writes with their session and nexus. Entries of writes that have ended are removed lazily.
    writes: Vec<(TaskId, NexusId, Arc<Nexus>)>,
    /// The commands that wait for `writes` to end, in order of arrival. Their tasks are dormant.
    delayed: Vec<(TaskId, NexusId)>,
}

impl Orphans {
    pub(super) fn adopt(&mut self, task: TaskId, id: NexusId, nexus: Arc<Nexus>) {
        self.writes.push((task, id, nexus));
    }

    pub(super) fn delay(&mut self, task: TaskId, id: NexusId) {
        self.delayed.push((task, id));
    }

    pub(super) const fn has_delayed(&self) -> bool {
        !self.delayed.is_empty()
    }

    /// The sessions that ended with writes still in flight, with their nexuses.
    pub(in crate::device) fn sessions(&self) -> impl Iterator<Item = (&NexusId, &Arc<Nexus>)> {
        self.writes.iter().map(|(_, id, nexus)| (id, nexus))
    }
}

impl LogicalUnit {
    /// The writes of earlier sessions of this nexus that are still in flight.
    pub(super) fn orphans_of(&mut self, id: NexusId) -> Vec<TaskId> {
        self.orphans.writes.retain(|(task, ..)| self.tasks.contains(*task));
        let own = || self.nexuses.get(&id).map(|attached| &attached.nexus);
        self.orphans
            .writes
            .iter()
            .filter(|(.., nexus)| Some(nexus) == own())
            .map(|(task, ..)| *task)
            .collect()
    }

    /// Whether a new command of this nexus must wait, either for an earlier session's writes or behind
    /// commands that are already waiting for them.
    pub(super) fn awaits_orphans(&mut self, id: NexusId) -> bool {
        !self.orphans_of(id).is_empty() || self.orphans.delayed.iter().any(|(_, owner)| *owner == id)
    }

    /// Starts the delayed commands of each nexus whose earlier sessions have no more writes in flight.
    pub(super) fn resume_delayed(&mut self) -> Vec<Resumed> {
        let mut delayed = std::mem::take(&mut self.orphans.delayed);
        delayed.retain(|(task, _)| self.tasks.contains(*task));
        let (due, waiting) =
            delayed.into_iter().partition::<Vec<_>, _>(|(_, id)| self.orphans_of(*id).is_empty());
        self.orphans.delayed = waiting;
        due.into_iter()
            .filter_map(|(task, _)| self.wake_dormant(task, |unit, _, command| unit.begin(command)))
            .collect()
    }
}
