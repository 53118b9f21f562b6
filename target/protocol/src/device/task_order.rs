//! Task ordering by attribute: SIMPLE, ORDERED and HEAD OF QUEUE (SAM-5 §8.6).
//!
//! There is one task set for all nexuses (TST 000b of the control mode page):
//!
//! * a SIMPLE task waits for every HEAD OF QUEUE task, and for ORDERED tasks that are older;
//! * an ORDERED task waits for every HEAD OF QUEUE task, and for every task that is older;
//! * a HEAD OF QUEUE task waits for none.
//!
//! A waiting task is dormant: its CDB is not parsed until it is enabled. SIMPLE tasks may be reordered among
//! themselves (QUEUE ALGORITHM MODIFIER 1).
//!
//! There is one deliberate deviation. A task that waits for its initiator, or is queued behind such a task of
//! the same nexus, blocks only that nexus. Otherwise an initiator that never sends the data of an ORDERED
//! write, or never reads its responses, would stall the LUN for all others. The order within its nexus is
//! kept.
//!
//! Executing and aborting tasks is handled elsewhere.

use std::collections::HashSet;

use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::scsi::opcode_table::{OpcodeSet, Operation};
use rustc_hash::{FxHashMap, FxHashSet};

use super::step::{NexusId, TaskId};

/// Whether a command is subject to task ordering. The exceptions are:
///
/// * INQUIRY, REPORT LUNS and REQUEST SENSE, which are implicitly HEAD OF QUEUE (SAM-5 §8.2).
/// * Reservation commands, so that a takeover never waits for a hung node's task. They have their own queue
///   in [`fence`](super::fence).
/// * SANITIZE, which is implicitly HEAD OF QUEUE (SBC-4). While it runs, other commands are rejected rather
///   than queued (SBC-3 §4.11.2).
/// * Tasks with the ACA attribute, which are rejected at once.
pub(super) fn obeys_ordering(opcode: u8, attribute: TaskAttribute) -> bool {
    attribute != TaskAttribute::Aca
        && !IMPLICIT_HEAD_OF_QUEUE.contains(opcode)
        && !RESERVATION_COMMANDS.contains(opcode)
}

const IMPLICIT_HEAD_OF_QUEUE: OpcodeSet = OpcodeSet::of(&[
    Operation::Inquiry,
    Operation::ReportLuns,
    Operation::RequestSense,
    Operation::SanitizeBlockErase,
]);

/// The reservation commands.
pub(super) const RESERVATION_COMMANDS: OpcodeSet = OpcodeSet::of(&[
    Operation::PersistentReserveInReadKeys,
    Operation::PersistentReserveOutRegister,
    Operation::Reserve6,
    Operation::Reserve10,
    Operation::Release6,
    Operation::Release10,
]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaskState {
    /// Blocked by other tasks.
    Dormant,
    /// Enabled, but waiting for the initiator to send data or to read earlier responses.
    AwaitsInitiator,
    /// Running.
    Enabled,
}

#[derive(Clone, Copy, Debug)]
struct Member {
    nexus: NexusId,
    attribute: TaskAttribute,
    state: TaskState,
    /// Links of the list in arrival order.
    before: Option<TaskId>,
    after: Option<TaskId>,
}

/// The tasks subject to ordering, in arrival order. A linked list is used because every task is inserted and
/// removed, while traversals are rare.
#[derive(Debug, Default)]
pub(super) struct TaskOrder {
    members: FxHashMap<TaskId, Member>,
    first: Option<TaskId>,
    last: Option<TaskId>,
    dormant: usize,
    /// Number of ORDERED tasks.
    ordered: usize,
    /// The HEAD OF QUEUE tasks.
    heads: FxHashSet<TaskId>,
}

/// Summary of the tasks that precede a position in the list.
#[derive(Default)]
struct Predecessors {
    /// Whether a preceding task blocks later ORDERED tasks of every nexus.
    any: bool,
    /// Whether a preceding ORDERED task blocks later tasks of every nexus.
    ordered: bool,
    /// The nexuses that have a preceding task stalled by its initiator. Such a task blocks only its own
    /// nexus. `stalled_ordered` is the subset whose stalled task is ORDERED.
    stalled: HashSet<NexusId>,
    stalled_ordered: HashSet<NexusId>,
}

impl Predecessors {
    fn blocks(&self, member: &Member) -> bool {
        match member.attribute {
            TaskAttribute::HeadOfQueue => false,
            TaskAttribute::Ordered => self.any || self.stalled.contains(&member.nexus),
            _ => self.ordered || self.stalled_ordered.contains(&member.nexus),
        }
    }

    /// Whether `member` is queued behind a task of the same nexus that is waiting for the initiator.
    fn stalls(&self, member: &Member) -> bool {
        match member.attribute {
            TaskAttribute::HeadOfQueue => false,
            TaskAttribute::Ordered => self.stalled.contains(&member.nexus),
            _ => self.stalled_ordered.contains(&member.nexus),
        }
    }

    fn add(&mut self, member: &Member, stalled: bool) {
        let ordered = member.attribute == TaskAttribute::Ordered;
        if stalled {
            self.stalled.insert(member.nexus);
            if ordered {
                self.stalled_ordered.insert(member.nexus);
            }
        } else {
            self.any = true;
            self.ordered |= ordered;
        }
    }
}

impl TaskOrder {
    /// Adds a task and returns whether it may run now. If not, it is dormant until [`TaskOrder::enable`]
    /// returns it.
    pub(super) fn enter(&mut self, task: TaskId, nexus: NexusId, attribute: TaskAttribute) -> bool {
        match attribute {
            TaskAttribute::HeadOfQueue => drop(self.heads.insert(task)),
            TaskAttribute::Ordered => self.ordered += 1,
            _ => {}
        }
        let plain = self.ordered == 0 && self.heads.is_empty();
        let turn = plain || attribute == TaskAttribute::HeadOfQueue;
        let state = if turn { TaskState::Enabled } else { TaskState::Dormant };
        let before = self.last.replace(task);
        self.members.insert(task, Member { nexus, attribute, state, before, after: None });
        match before.and_then(|before| self.members.get_mut(&before)) {
            Some(before) => before.after = Some(task),
            None => self.first = Some(task),
        }
        if turn {
            return true;
        }
        self.dormant += 1;
        let turn = self.unblocked().contains(&task);
        if turn {
            self.turn(task);
        }
        turn
    }

    /// Removes a task that has ended.
    pub(super) fn leave(&mut self, task: TaskId) {
        let Some(Member { attribute, state, before, after, .. }) = self.members.remove(&task) else {
            return;
        };
        match before.and_then(|before| self.members.get_mut(&before)) {
            Some(before) => before.after = after,
            None => self.first = after,
        }
        match after.and_then(|after| self.members.get_mut(&after)) {
            Some(after) => after.before = before,
            None => self.last = before,
        }
        self.dormant -= usize::from(state == TaskState::Dormant);
        match attribute {
            TaskAttribute::HeadOfQueue => drop(self.heads.remove(&task)),
            TaskAttribute::Ordered => self.ordered -= 1,
            _ => {}
        }
    }

    /// Sets whether an enabled task is waiting for its initiator.
    pub(super) fn awaits_initiator(&mut self, task: TaskId, awaits: bool) {
        if let Some(member) = self.members.get_mut(&task) {
            member.state = if awaits { TaskState::AwaitsInitiator } else { TaskState::Enabled };
        }
    }

    /// Enables the tasks that are no longer blocked, and returns them in arrival order.
    pub(super) fn enable(&mut self) -> Vec<TaskId> {
        if self.dormant == 0 {
            return Vec::new();
        }
        let tasks = self.unblocked();
        tasks.iter().for_each(|&task| self.turn(task));
        tasks
    }

    /// Whether any task is dormant.
    pub(super) const fn has_dormant(&self) -> bool {
        self.dormant > 0
    }

    fn turn(&mut self, task: TaskId) {
        if let Some(member) = self.members.get_mut(&task) {
            member.state = TaskState::Enabled;
            self.dormant -= 1;
        }
    }

    /// All tasks in arrival order.
    fn in_order(&self) -> impl Iterator<Item = (TaskId, &Member)> {
        let with_member = |task: TaskId| Some((task, self.members.get(&task)?));
        let first = self.first.and_then(with_member);
        std::iter::successors(first, move |(_, member)| member.after.and_then(with_member))
    }

    /// The dormant tasks that are no longer blocked.
    fn unblocked(&self) -> Vec<TaskId> {
        let (mut head, mut stalled_heads) = (false, HashSet::new());
        for member in self.heads.iter().filter_map(|task| self.members.get(task)) {
            if member.state == TaskState::AwaitsInitiator {
                stalled_heads.insert(member.nexus);
            } else {
                head = true;
            }
        }
        if head {
            // No task can be enabled while a HEAD OF QUEUE task is running.
            return Vec::new();
        }
        let (mut before, mut found) = (Predecessors::default(), Vec::new());
        for (task, member) in self.in_order() {
            let behind_head =
                member.attribute != TaskAttribute::HeadOfQueue && stalled_heads.contains(&member.nexus);
            let blocked = before.blocks(member) || behind_head;
            let dormant = member.state == TaskState::Dormant;
            if dormant && !blocked {
                found.push(task);
            }
            let stalled = match member.state {
                TaskState::AwaitsInitiator => true,
                TaskState::Dormant => behind_head || before.stalls(member),
                TaskState::Enabled => false,
            };
            before.add(member, stalled);
            // Stop at an ORDERED task that blocks every nexus. Only HEAD OF QUEUE tasks may run ahead of it,
            // and they were enabled on arrival.
            if before.ordered {
                break;
            }
        }
        found
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.members.len()
    }
}

#[cfg(test)]
mod tests;
