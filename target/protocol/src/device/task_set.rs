//! The task set of a logical unit: the phase of each task, and aborts (SAM-5 §5, §7).
//!
//! A task is in the set from `begin` until [`Step::Done`](super::Step::Done) or
//! [`Step::Aborted`](super::Step::Aborted). A task aborted with I/O in flight stays until the I/O completes,
//! so that a task management function or a fence completes only after the last write has landed.

use std::ops::Range;

use bytes::Bytes;
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::scsi::opcode_table::{MediumAccess, ReservationRule};
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};
use rustc_hash::FxHashMap;

use super::attachment::FlushNumber;
use super::commands::PendingDataOut;
use super::config::TaskLimits;
use super::media::{MediaFailure, MediaOp};
use super::state::{Change, NO_MEDIUM};
use super::step::{NexusId, TaskId};
use crate::limits::TASKS_PER_NEXUS_SURE;

/// Pseudo nexus for the tasks that apply other gateways' reservation changes. These tasks have no session and
/// cannot be aborted.
pub(super) const GATEWAY: NexusId = NexusId(0);

/// The continuation to run when a task's I/O completes.
#[derive(Debug)]
pub(super) enum Continuation {
    /// The command is complete.
    Complete,
    /// SYNCHRONIZE CACHE is complete. The logical unit numbers the flush when it begins.
    Synchronized(FlushNumber),

    /// Return the bytes that were read.
    ReturnData,
    /// Return a part of each CD sector whose user data was read.
    ReturnSectors {
        /// The first sector.
        lba: u32,
        /// Offsets in a whole sector.
        part: std::ops::Range<usize>,
    },
    /// Run another operation.
    Run(Box<(MediaOp, Continuation)>),
    /// On a miscompare, report the LBA of the first block that differs.
    Compared {
        /// First byte of the range.
        offset: u64,
    },
    /// Report a miscompare as an offset into the initiator's data (COMPARE AND WRITE).
    ComparedData,
    /// Return the extents as GET LBA STATUS data.
    ReturnStatus {
        /// First block of the range.
        lba: u64,
        /// ALLOCATION LENGTH.
        allocation_length: u32,
    },
    /// The self-test has passed.
    SelfTested,
    /// An eject is complete. The medium was removed when its flush began.
    Ejected,
    /// The caller has checked the ejected medium: load it.
    Load,
    /// The command fails, whatever its I/O returns.
    Fail(Sense),
    /// The command is complete with this status.
    Status(Status),
    /// Apply this change and complete the command.
    Apply(Change),
    /// Like `Apply`, after a [`MediaOp::Save`]. A saved change is applied even if the command was aborted.
    Saved(Change),
}

impl Continuation {
    /// The sense data for a failed operation. A failed self-test is always a HARDWARE ERROR (SPC-4 §6.42).
    pub(super) fn failed(&self, failure: MediaFailure) -> Sense {
        match self {
            Self::Run(next) => next.1.failed(failure),
            Self::SelfTested => Sense::new(SenseKey::HardwareError, Asc::LOGICAL_UNIT_FAILED_SELF_TEST),
            Self::Load => NO_MEDIUM,
            Self::Fail(sense) => sense.clone(),
            _ => failure.into(),
        }
    }
}

/// What a task waits for.
#[derive(Debug)]
pub(super) enum Phase {
    /// Not waiting: the next step is being computed. No `LogicalUnit` method returns with a task in this
    /// phase.
    Stepping,
    /// Waits for data from the initiator. `None` if the medium that it is for has been ejected.
    DataOut(Option<PendingDataOut>),
    /// Waits for earlier reservation commands.
    Queued,
    /// The task is a reservation command, and waits until the nexuses losing access have no writes in flight.
    Fence,
    /// Waits for other tasks ([`task_order`](super::task_order)).
    Dormant(DormantCommand),
    /// Dropped by fault injection; waits to be aborted.
    Lost,
    /// Waits for the start or the end of an erasure. The erasure continues if the task is aborted.
    Erase,
    /// Waits for its I/O, or for the write of its reservation record.
    Medium {
        changes_medium: bool,
        /// The byte range of the medium that the I/O may modify.
        touches: Range<u64>,
        then: Continuation,
        aborted: bool,
    },
}

/// A command that is blocked by task ordering.
#[derive(Debug)]
pub(super) struct DormantCommand {
    pub(super) cdb: Vec<u8>,
    pub(super) attribute: TaskAttribute,
    pub(super) expected_in: u32,
    pub(super) expected_out: u32,
    /// Number of unit attentions reported to the nexus before the command arrived. `None` if the initiator
    /// sent the command before it could have seen the latest unit attention.
    pub(super) knows: Option<u64>,
    /// The arrival time.
    pub(super) now_ms: u64,
}

#[derive(Debug)]
struct Task {
    nexus: NexusId,
    rule: ReservationRule,
    phase: Phase,
    /// The status to send if the task is aborted with I/O in flight.
    status: Option<Status>,
}

/// A task that a task management function or a loss of nexus has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTask {
    /// The task's ID.
    pub task: TaskId,
    /// The nexus that owned it.
    pub nexus: NexusId,
    /// The status to send once the task has ended: TASK ABORTED if another nexus aborted it and TAS is set,
    /// otherwise none (SAM-5 §5.3.1).
    pub status: Option<Status>,
}

/// The tasks affected by an abort.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Aborted {
    /// Tasks that ended immediately, because they had no I/O in flight.
    pub gone: Vec<AbortedTask>,
    /// Tasks with writes in flight. `media_done` returns [`Step::Aborted`](super::Step::Aborted) as each
    /// ends. A task management function must not complete before then.
    pub draining: Vec<AbortedTask>,
    /// Tasks with a read or flush in flight. `media_done` returns `Step::Aborted` for them too, but the abort
    /// need not wait for them.
    pub reading: Vec<AbortedTask>,
}

impl Aborted {
    /// Every task of the three lists.
    pub fn all(&self) -> impl Iterator<Item = &AbortedTask> {
        self.gone.iter().chain(&self.draining).chain(&self.reading)
    }

    /// Whether no task was affected.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.gone.is_empty() && self.draining.is_empty() && self.reading.is_empty()
    }
}

/// The tasks of a logical unit.
#[derive(Debug)]
pub(super) struct TaskSet {
    limits: TaskLimits,
    tasks: FxHashMap<TaskId, Task>,
    per_nexus: FxHashMap<NexusId, usize>,
}

impl TaskSet {
    pub(super) fn new(limits: TaskLimits) -> Self {
        Self { limits, tasks: FxHashMap::default(), per_nexus: FxHashMap::default() }
    }

    /// Whether this nexus has reached its task limit. A nexus at its limit always has tasks outstanding, so
    /// the correct status is TASK SET FULL rather than BUSY (SAM-5 §5.3.1).
    pub(super) fn is_full_for(&self, nexus: NexusId) -> bool {
        let own = self.per_nexus.get(&nexus).copied().unwrap_or(0);
        own >= self.limits.per_nexus || own >= TASKS_PER_NEXUS_SURE && self.tasks.len() >= self.limits.total
    }

    /// Adds a task, or moves it to a new phase.
    pub(super) fn insert(&mut self, task: TaskId, nexus: NexusId, rule: ReservationRule, phase: Phase) {
        let new = Task { nexus, rule, phase, status: None };
        match self.tasks.get_mut(&task) {
            Some(known) => *known = new,
            None => {
                self.tasks.insert(task, new);
                *self.per_nexus.entry(nexus).or_default() += 1;
            }
        }
    }

    /// Takes the continuation of a task whose data has arrived, or returns `None` if the task was aborted.
    /// The caller must then reinsert or [end](TaskSet::end_step) the task.
    pub(super) fn take_data_out(
        &mut self,
        task: TaskId,
    ) -> Option<(NexusId, ReservationRule, Option<PendingDataOut>)> {
        let task = self.tasks.get_mut(&task)?;
        match std::mem::replace(&mut task.phase, Phase::Stepping) {
            Phase::DataOut(of) => Some((task.nexus, task.rule, of)),
            other => {
                task.phase = other;
                None
            }
        }
    }

    /// Removes a finished task, unless it was reinserted with a new phase.
    pub(super) fn end_step(&mut self, task: TaskId) {
        if self.tasks.get(&task).is_some_and(|task| matches!(task.phase, Phase::Stepping)) {
            self.remove(task);
        }
    }

    /// Removes a queued reservation command; `None` if it was aborted.
    pub(super) fn take_queued(&mut self, task: TaskId) -> Option<(NexusId, ReservationRule)> {
        if !matches!(self.tasks.get(&task)?.phase, Phase::Queued) {
            return None;
        }
        self.remove(task).map(|task| (task.nexus, task.rule))
    }

    /// Removes a dormant task; `None` if it was aborted.
    pub(super) fn take_dormant(&mut self, task: TaskId) -> Option<(NexusId, DormantCommand)> {
        if !matches!(self.tasks.get(&task)?.phase, Phase::Dormant(_)) {
            return None;
        }
        match self.remove(task)? {
            Task { nexus, phase: Phase::Dormant(held), .. } => Some((nexus, held)),
            Task { .. } => None,
        }
    }

    pub(super) fn contains(&self, task: TaskId) -> bool {
        self.tasks.contains_key(&task)
    }

    /// Whether the task is a queued reservation command.
    pub(super) fn is_queued(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|task| matches!(task.phase, Phase::Queued))
    }

    /// Whether the task is a reservation command that is waiting for writes in flight to drain.
    pub(super) fn is_fencing(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|task| matches!(task.phase, Phase::Fence))
    }

    /// Removes the task if it is a reservation command that is waiting for writes in flight to drain.
    pub(super) fn end_fence(&mut self, task: TaskId) {
        if self.is_fencing(task) {
            self.remove(task);
        }
    }

    /// Removes a FORMAT UNIT or SANITIZE task and returns its nexus; `None` if the task was aborted.
    pub(super) fn take_erase(&mut self, task: TaskId) -> Option<NexusId> {
        if !matches!(self.tasks.get(&task)?.phase, Phase::Erase) {
            return None;
        }
        self.remove(task).map(|task| task.nexus)
    }

    /// Takes the continuation and the aborted flag of a task whose I/O has completed. The caller must then
    /// reinsert or [end](TaskSet::end_step) the task.
    pub(super) fn take_medium(
        &mut self,
        task: TaskId,
    ) -> Option<(NexusId, ReservationRule, Continuation, bool)> {
        let task = self.tasks.get_mut(&task)?;
        match std::mem::replace(&mut task.phase, Phase::Stepping) {
            Phase::Medium { then, aborted, .. } => Some((task.nexus, task.rule, then, aborted)),
            other => {
                task.phase = other;
                None
            }
        }
    }

    /// The continuation of a task with I/O in flight.
    pub(super) fn continuation(&self, task: TaskId) -> Option<&Continuation> {
        match &self.tasks.get(&task)?.phase {
            Phase::Medium { then, .. } => Some(then),
            _ => None,
        }
    }

    /// Makes the tasks fail that could otherwise read, write or load the medium after its eject, when it may
    /// have other content. Writes in flight and SYNCHRONIZE CACHE complete normally.
    pub(super) fn fail_after_eject(&mut self) {
        for task in self.tasks.values_mut() {
            match &mut task.phase {
                Phase::DataOut(of) => {
                    of.take_if(|of| of.operation().info().access != MediumAccess::None);
                }
                Phase::Medium { then: Continuation::Synchronized(_) | Continuation::Ejected, .. } => {}
                Phase::Medium { changes_medium: false, then, .. } => *then = Continuation::Fail(NO_MEDIUM),
                _ => {}
            }
        }
    }

    /// Makes the pending ejects fail, because the medium is loaded again.
    pub(super) fn fail_after_load(&mut self) {
        for task in self.tasks.values_mut() {
            if let Phase::Medium { then: then @ Continuation::Ejected, .. } = &mut task.phase {
                *then = Continuation::Fail(Sense::unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED));
            }
        }
    }

    /// Removes a task whose I/O has completed, and returns whether it was aborted.
    pub(super) fn end_medium(&mut self, task: TaskId) -> Option<bool> {
        let (.., aborted) = self.take_medium(task)?;
        self.end_step(task);
        Some(aborted)
    }

    /// The tasks with writes in flight, including aborted ones, sorted by ID.
    pub(super) fn changing(&self) -> Vec<(TaskId, NexusId, ReservationRule)> {
        let changing = |task: &Task| matches!(task.phase, Phase::Medium { changes_medium: true, .. });
        let mut all: Vec<_> = self
            .tasks
            .iter()
            .filter(|(_, task)| changing(task))
            .map(|(id, task)| (*id, task.nexus, task.rule))
            .collect();
        all.sort_unstable_by_key(|(id, ..)| *id);
        all
    }

    /// The nexus of each task with a write in flight.
    pub(super) fn writing_nexuses(&self) -> impl Iterator<Item = NexusId> {
        let tasks = self.tasks.values();
        tasks
            .filter(|task| matches!(task.phase, Phase::Medium { changes_medium: true, .. }))
            .map(|task| task.nexus)
    }

    /// The nexus and reservation rule of a task with I/O in flight; `None` if it has none or was aborted.
    pub(super) fn on_medium(&self, task: TaskId) -> Option<(NexusId, ReservationRule)> {
        let task = self.tasks.get(&task)?;
        matches!(task.phase, Phase::Medium { aborted: false, .. }).then_some((task.nexus, task.rule))
    }

    /// Sets whether a task's I/O in flight can modify a medium.
    pub(super) fn set_changing(&mut self, task: TaskId, changes: bool) {
        if let Some(Task { phase: Phase::Medium { changes_medium, .. }, .. }) = self.tasks.get_mut(&task) {
            *changes_medium = changes;
        }
    }

    /// The tasks with writes in flight, including aborted ones, and their byte ranges.
    pub(super) fn touched(&self) -> impl Iterator<Item = (TaskId, Range<u64>)> {
        self.tasks.iter().filter_map(|(id, task)| match &task.phase {
            Phase::Medium { touches, .. } if !touches.is_empty() => Some((*id, touches.clone())),
            _ => None,
        })
    }

    fn remove(&mut self, task: TaskId) -> Option<Task> {
        let removed = self.tasks.remove(&task)?;
        if let Some(count) = self.per_nexus.get_mut(&removed.nexus) {
            *count -= 1;
            if *count == 0 {
                self.per_nexus.remove(&removed.nexus);
            }
        }
        Some(removed)
    }

    /// Aborts every task that matches `which`. Already aborted tasks that are still draining are returned
    /// again, because this abort must wait for them too.
    pub(super) fn abort(
        &mut self,
        which: impl Fn(TaskId, NexusId) -> bool,
        status: impl Fn(NexusId) -> Option<Status>,
    ) -> Aborted {
        let mut ids: Vec<TaskId> = self
            .tasks
            .iter()
            .filter(|(id, task)| task.nexus != GATEWAY && which(**id, task.nexus))
            .map(|(id, _)| *id)
            .collect();
        ids.sort_unstable();
        let mut aborted = Aborted::default();
        for id in ids {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            let mut entry = AbortedTask { task: id, nexus: task.nexus, status: status(task.nexus) };
            match &mut task.phase {
                Phase::Stepping
                | Phase::DataOut(_)
                | Phase::Queued
                | Phase::Dormant(_)
                | Phase::Fence
                | Phase::Lost
                | Phase::Erase => {
                    self.remove(id);
                    aborted.gone.push(entry);
                }
                Phase::Medium { changes_medium, aborted: already, .. } => {
                    if std::mem::replace(already, true) {
                        // This is a second abort of the task, and either abort may finish first. Send TASK
                        // ABORTED only if both aborts require that status.
                        entry.status = entry.status.and(task.status);
                    } else {
                        task.status = entry.status;
                    }
                    let list = if *changes_medium { &mut aborted.draining } else { &mut aborted.reading };
                    list.push(entry);
                }
            }
        }
        aborted
    }

    /// Ends the tasks of these nexuses, except those with writes in flight. Returns the ended tasks and the
    /// tasks that are still writing.
    pub(super) fn withdraw(&mut self, nexuses: &[NexusId]) -> (Vec<AbortedTask>, Vec<TaskId>) {
        self.interrupt(|task| nexuses.contains(&task.nexus))
    }

    /// Like `withdraw`, but spares the reads, and the dormant tasks, which are checked when they are enabled.
    pub(super) fn clear_changes(&mut self, nexus: NexusId) -> (Vec<AbortedTask>, Vec<TaskId>) {
        self.interrupt(|task| {
            task.nexus == nexus
                && !matches!(task.phase, Phase::Medium { changes_medium: false, .. } | Phase::Dormant(_))
        })
    }

    /// Ends the tasks that are reading the medium or waiting for data-out for it. Returns the ended tasks,
    /// and the tasks that keep running because they have writes in flight.
    pub(super) fn clear_medium(&mut self) -> (Vec<AbortedTask>, Vec<TaskId>) {
        self.interrupt(|task| match &task.phase {
            Phase::DataOut(of) => of.as_ref().is_none_or(PendingDataOut::is_for_medium),
            Phase::Medium { .. } => true,
            // Do not interrupt tasks in the following phases. A dormant task is checked against the new
            // medium state when it is enabled.
            Phase::Stepping
            | Phase::Queued
            | Phase::Dormant(_)
            | Phase::Fence
            | Phase::Lost
            | Phase::Erase => false,
        })
    }

    /// Like `clear_medium`, but also ends tasks waiting for data-out that is not for the medium. Reservation
    /// changes are not affected.
    pub(super) fn clear_data_commands(&mut self) -> (Vec<AbortedTask>, Vec<TaskId>) {
        self.interrupt(|task| {
            matches!(task.phase, Phase::DataOut(_) | Phase::Medium { .. })
                && task.nexus != GATEWAY
                && task.rule != ReservationRule::PersistentOut
        })
    }

    fn interrupt(&mut self, which: impl Fn(&Task) -> bool) -> (Vec<AbortedTask>, Vec<TaskId>) {
        let mut ids: Vec<TaskId> =
            self.tasks.iter().filter(|(_, task)| which(task)).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        let (mut refused, mut finishing) = (Vec::new(), Vec::new());
        for id in ids {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            let entry = AbortedTask { task: id, nexus: task.nexus, status: None };
            match &mut task.phase {
                Phase::Medium { changes_medium: true, .. } => finishing.push(id),
                Phase::Medium { aborted, .. } => {
                    // Mark the task as aborted, so that the result of its I/O is discarded. Leave a
                    // previously aborted task out of `refused`, since it must get no response.
                    if !std::mem::replace(aborted, true) {
                        refused.push(entry);
                    }
                }
                Phase::Stepping
                | Phase::DataOut(_)
                | Phase::Queued
                | Phase::Dormant(_)
                | Phase::Fence
                | Phase::Lost
                | Phase::Erase => {
                    self.remove(id);
                    refused.push(entry);
                }
            }
        }
        (refused, finishing)
    }

    /// Number of tasks, including those that are draining.
    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }
}

/// Total length of the buffers.
pub(super) fn total_len(data: &[Bytes]) -> u64 {
    data.iter().map(|piece| piece.len() as u64).sum()
}
