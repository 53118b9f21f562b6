//! Sequencing of reservation changes. The *gate* is the reservation check that every command passes.
//!
//! A command that may revoke access completes only after these steps:
//!
//! 1. Evaluate it against the current record. From now on, commands must pass both the old and the new rules.
//! 2. For PREEMPT AND ABORT, abort every command of the preempted nexuses.
//! 3. Drain the writes in flight that the new rules would reject, including those of aborted commands and
//!    lost nexuses ([`super::Step::Fence`]).
//! 4. Evaluate it again. If it now excludes a nexus with writes in flight, return to step 2.
//! 5. Make the record durable, if it must survive a power failure ([`super::Step::Record`]).
//! 6. Activate the new rules and establish the unit attentions.
//!
//! If step 3 or 5 fails, the old rules are restored and the command ends with INTERNAL TARGET FAILURE. An I/O
//! command passes the gate and enters the task set atomically, so it is either drained in step 3 or rejected.
//!
//! At most one command is in steps 1 to 4, and one in step 5. The others queue in arrival order. A command
//! that revokes no access may overtake one that waits in step 3 (`Reservations::overtakes`), so that a node
//! that registers or defends its reservation does not wait for another node's writes. A change takes effect
//! at step 6, after any command that overtook it; that is why it is evaluated twice. The overtaking command
//! must not change the registration of the waiting command's sender, or of a nexus that is losing access,
//! unless it is a CLEAR. PERSISTENT RESERVE IN never waits and reports the current record. Nor does a
//! heartbeat wait, which is a REGISTER that changes only PRGENERATION (`Reservations::heartbeat`).
//!
//! With a store that gateways share, the steps after a successful write differ: see `follow`.
//!
//! A command that is aborted before step 5 leaves the record unchanged.

mod follow;
mod gate;
mod operator;
mod request;

use std::collections::HashSet;
use std::sync::Arc;

use lunkeep_common::scsi::opcode_table::ReservationRule;
use lunkeep_common::scsi::persistent::{Key, OutAction, TransportId};
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

pub(super) use gate::Reservations;
use gate::{Fencing, Gate, Recording, Waiting};
pub(super) use request::Request;
use request::{Decided, Origin};

use super::attention::Slot;
use super::erase::{ERASURE, EraseState};
use super::nexus::{ExportPort, Nexus};
use super::reservation::{Parameters, PrContext, PrOut, Record, Refusal, Relation, Reservation, apply};
use super::step::{Completion, NexusId, Step, TaskId};
use super::task_set::{Aborted, Continuation, Phase};
use super::unit::LogicalUnit;
use crate::limits::{FENCE_ROUNDS_OVERTAKEN_MAX, RESERVATION_COMMANDS_WAITING_MAX};

/// The I/O to drain before a reservation change can take effect.
#[derive(Debug)]
pub struct Fence {
    /// Tasks whose I/O must finish.
    pub drain: Vec<TaskId>,
    /// Tasks that PREEMPT AND ABORT ended. The fence must also wait for `aborted.draining`.
    pub aborted: Aborted,
    /// The requested reservation change, to be written to the audit log if draining the I/O fails.
    pub event: ReservationEvent,
}

/// A reservation change that is ready to be stored, because all conflicting writes have drained.
#[derive(Debug)]
pub struct Recorded {
    /// The reservation state to write to stable storage, if any.
    pub persist: Option<Record>,
    /// Tasks that PREEMPT AND ABORT ended. None has a write in flight.
    pub aborted: Aborted,
    /// The change, for the audit log.
    pub event: ReservationEvent,
    /// The unit attentions for other gateways to raise.
    pub attentions: Vec<(Nexus, Asc)>,
    /// The nexuses whose commands other gateways must abort.
    pub abort: Vec<Nexus>,
}

/// A reservation change from another gateway, to apply locally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteChange {
    /// The change.
    pub event: ReservationEvent,
    /// The unit attentions to raise.
    pub attentions: Vec<(Nexus, Asc)>,
    /// The nexuses whose commands must be aborted.
    pub abort: Vec<Nexus>,
}

/// Why a reservation change failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceFailure {
    /// The drain timed out.
    DrainTimeout,
    /// While waiting for I/O to drain, the command was aborted, or was invalidated by a later reservation
    /// command that ran ahead of it.
    GivenUp,
    /// The reservation record could not be saved durably. Either the old or the new version may be stored.
    Persist,
    /// Another gateway changed the reservations first. Nothing was written.
    Replaced,
    /// This gateway has left the LUN's gateway group. Nothing was written.
    NotMember,
}

/// A reservation change, as reported to the audit log and to other gateways.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservationEvent {
    /// The service action, or RESERVE.
    pub action: &'static str,
    /// The sender.
    pub nexus: Nexus,
    /// RESERVATION KEY.
    pub key: Key,
    /// SERVICE ACTION RESERVATION KEY.
    pub service_action_key: Key,
    /// The registrations that the command removed, other than the sender's, with their keys.
    pub removed: Vec<(Nexus, Key)>,
    /// Number of commands aborted, including the sender's own.
    pub aborted: usize,
    /// The registrations and reservation after the change.
    pub record: Arc<Record>,
}

/// The initial reservation state of a logical unit.
#[derive(Clone, Debug, Default)]
pub struct ReservationSetup {
    /// The LUN's target ports.
    pub ports: Vec<ExportPort>,
    /// Persist the registrations and the reservation regardless of APTPL.
    pub force_persist: bool,
    /// The registrations and reservation loaded from persistent storage.
    pub record: Record,
}

/// The next step of a task that was waiting.
#[derive(Debug)]
pub struct Resumed {
    /// The task's nexus.
    pub nexus: NexusId,
    /// The task's ID.
    pub task: TaskId,
    /// Its next step.
    pub step: Step,
}

impl LogicalUnit {
    /// Sets the initial reservation state. Call it before the first command.
    #[must_use]
    pub fn with_reservations(mut self, setup: ReservationSetup) -> Self {
        self.reservations = Reservations::new(setup);
        self
    }

    /// Sets whether this is the only gateway that serves the unit. If so, a claim heartbeat (a REGISTER that
    /// changes only PRGENERATION) is not persisted. Call this after [`Self::with_reservations`].
    pub const fn with_sole_gateway(mut self, sole: bool) -> Self {
        self.reservations.sole_gateway = sole;
        self
    }

    /// The current registrations and reservation.
    #[must_use]
    pub fn reservation_record(&self) -> &Record {
        self.reservations.record()
    }

    /// Whether a reservation change is in progress.
    #[must_use]
    pub const fn is_changing_reservations(&self) -> bool {
        self.reservations.is_changing()
            || self.reservations.overdue
            || !self.reservations.publishing.is_empty()
    }

    /// The nexus's relation to the persistent reservation; `None` if there are no registrations.
    #[must_use]
    pub fn standing(&self, id: NexusId) -> Option<(Relation, Option<Reservation>)> {
        let (record, attached) = (self.reservations.record(), self.nexuses.get(&id)?);
        let relation = || (record.relation(&attached.nexus), record.reservation.clone());
        (!record.registrations.is_empty()).then(relation)
    }

    /// Whether a TARGET COLD RESET from this nexus would end only a reservation that it holds, if any.
    #[must_use]
    pub fn power_on_is_harmless(&self, id: NexusId) -> bool {
        let record = self.reservations.record();
        let empty = record.registrations.is_empty();
        let holds = self.nexuses.get(&id).is_some_and(|attached| record.holds(&attached.nexus));
        self.reservations.persists(record) || empty || holds
    }

    /// Reports that the drain for [`Step::Fence`] of `task` finished or failed. Returns the next steps of
    /// this task and of those queued behind it, or nothing if the fence was already cancelled.
    pub fn fence_drained(&mut self, task: TaskId, outcome: Result<(), FenceFailure>) -> Vec<Resumed> {
        let Some(fencing) = self.reservations.fencing.as_mut().filter(|fencing| fencing.origin.task == task)
        else {
            return Vec::new();
        };
        fencing.drained = true;
        match outcome {
            Ok(()) => self.run_queue(Vec::new()),
            Err(failure) => {
                let steps = self.end_fencing(Step::Done(failed(failure))).into_iter().collect();
                self.run_queue(steps)
            }
        }
    }

    /// Whether the reservation command `task` is still waiting for I/O to drain. False once it was aborted,
    /// or was invalidated by a later command that ran ahead of it.
    #[must_use]
    pub fn waits_with(&self, task: TaskId) -> bool {
        self.reservations.fencing.as_ref().is_some_and(|fencing| fencing.origin.task == task)
    }

    /// Reports the result of [`Step::Record`] of `task`. Returns the next steps of this task and of those
    /// queued behind it.
    pub fn recorded(&mut self, task: TaskId, outcome: Result<(), FenceFailure>) -> Vec<Resumed> {
        let Some(mut recording) = self.take_recording(task) else { return self.published(task, outcome) };
        let alive = self.tasks.end_medium(task).is_some_and(|aborted| !aborted);
        let (nexus, cleared) = (recording.command.origin.id, std::mem::take(&mut recording.cleared));
        match outcome {
            // Discard an SPC-2 RESERVE if it was aborted or its session has ended, since the reservation
            // would have no holder. Apply a PERSISTENT RESERVE OUT even then: its result may already be on
            // stable storage, and its I_T nexus outlives the session.
            Ok(()) if alive || recording.next.reserved.is_none() => self.activate(recording),
            Err(FenceFailure::Persist) => self.reservations.suspect = true,
            Err(FenceFailure::Replaced) if alive && self.may_retry(&recording.command) => {
                self.notify_cleared_slots(&cleared);
                return self.retry(recording.command);
            }
            Ok(()) | Err(_) => {}
        }
        self.notify_cleared_slots(&cleared);
        let mut steps = vec![Resumed { nexus, task, step: self.answer(alive, outcome) }];
        steps.extend(self.reevaluate_fence());
        self.run_queue(steps)
    }

    fn take_recording(&mut self, task: TaskId) -> Option<Recording> {
        self.reservations.recording.take_if(|recording| recording.command.origin.task == task)
    }

    fn activate(&mut self, recording: Recording) {
        self.detach_former_claimants(&recording.next.record);
        let old = self.reservations.record();
        self.migrations.record_changed(old, &recording.next.record, &recording.attentions);
        self.reservations.gate = recording.next;
        self.reservations.suspect &= !recording.persists;
        for (nexus, asc) in recording.attentions {
            self.attentions.establish_for(&(nexus.initiator, nexus.target), asc);
        }
    }

    fn answer(&self, alive: bool, outcome: Result<(), FenceFailure>) -> Step {
        self.with_sense_format(match outcome {
            _ if !alive => Step::Aborted,
            Ok(()) => Step::Done(Completion::good()),
            Err(failure) => Step::Done(failed(failure)),
        })
    }

    /// Reports that [`Step::Record`] of `task` timed out. The command fails, as do further persistent
    /// reservation changes until [`Self::overdue_record_ended`] is called.
    pub fn record_overdue(&mut self, task: TaskId) -> Vec<Resumed> {
        self.reservations.overdue = true;
        self.recorded(task, Err(FenceFailure::Persist))
    }

    /// Allows reservation changes to be stored again. Call it once the timed-out write of the reservation
    /// record has finished and been undone.
    pub const fn overdue_record_ended(&mut self) {
        self.reservations.overdue = false;
    }

    /// If the reservation command that is waiting for I/O to drain was aborted, cancels its change and
    /// resumes the commands queued behind it. Call this after every abort, reset and detach.
    pub fn after_abort(&mut self) -> Vec<Resumed> {
        let is_aborted = |fencing: &Fencing| !self.tasks.is_fencing(fencing.origin.task);
        let ended = self.reservations.fencing.as_ref().is_some_and(is_aborted);
        let steps = if ended { self.end_fencing(Step::Aborted) } else { None };
        self.run_queue(steps.into_iter().collect())
    }

    /// Checks a command of this nexus against the current reservations.
    pub(super) fn check_reservations(&mut self, id: NexusId, rule: ReservationRule) -> Option<Refusal> {
        let Some(attached) = self.nexuses.get(&id) else { return Some(Refusal::Conflict) };
        self.reservations.refuses(id, &attached.nexus, rule)
    }

    /// Whether a task's I/O may start, that is, the command was neither aborted nor fenced since
    /// [`Step::Media`]. If not, reply with [`MediaReply::GivenUp`](super::MediaReply::GivenUp), so that a
    /// fence need not wait for the fenced nexus's queued I/O.
    pub fn may_begin(&mut self, task: TaskId) -> bool {
        let admitted = self.tasks.on_medium(task);
        admitted.is_some_and(|(nexus, rule)| self.check_reservations(nexus, rule).is_none())
    }

    /// Whether a task's I/O may continue once it has started. An abort stops the I/O midway. Losing access
    /// through a reservation change does not, because the command must then return a status, and no SCSI
    /// status means "partly done".
    #[must_use]
    pub fn may_go_on(&self, task: TaskId) -> bool {
        self.tasks.on_medium(task).is_some()
    }

    /// Starts or queues a reservation command whose data has arrived.
    pub(super) fn request(
        &mut self,
        task: TaskId,
        id: NexusId,
        rule: ReservationRule,
        mut request: Request,
    ) -> Step {
        let Some(nexus) = self.nexuses.get(&id).map(|attached| attached.nexus.clone()) else {
            return Step::Aborted;
        };
        if matches!(&request, Request::Out(out) if self.claims.check(out).is_err()) {
            self.claims.rejected = Some(nexus.initiator.clone());
        }
        if let Request::Out(out) = &mut request {
            self.follow_migration(id, &nexus, out);
        }
        if self.reservations.heartbeat(&nexus, &request) {
            return Step::Done(Completion::good());
        }
        let waiting = Waiting { origin: Origin { task, id, nexus, rule, retries: 0 }, request };
        let behind_own = self.reservations.waiting.iter().any(|other| other.origin.id == id);
        let waiting = if behind_own {
            waiting
        } else {
            match self.start(waiting) {
                Ok(step) => return step,
                Err(waiting) => *waiting,
            }
        };
        if self.reservations.waiting.len() >= RESERVATION_COMMANDS_WAITING_MAX {
            let tasks = &self.tasks;
            self.reservations.waiting.retain(|other| tasks.is_queued(other.origin.task));
        }
        if self.reservations.waiting.len() >= RESERVATION_COMMANDS_WAITING_MAX {
            return Step::Done(Completion::without_data(Status::Busy));
        }
        self.tasks.insert(task, id, rule, Phase::Queued);
        self.reservations.waiting.push_back(waiting);
        Step::Waiting
    }

    /// Starts a reservation command. If the command must wait, returns it as `Err`.
    fn start(&mut self, waiting: Waiting) -> Result<Step, Box<Waiting>> {
        // Wait while a new reservation record is being saved, because this command must be evaluated against
        // it.
        if self.reservations.recording.is_some() {
            return Err(waiting.into());
        }
        let fencing = self.reservations.fencing.as_ref();
        let is_remote = waiting.request.is_follow();
        // A remote change waits for earlier remote changes. A local change also waits until the other
        // gateways have confirmed earlier local changes.
        let is_early = if is_remote {
            fencing.is_some_and(|fencing| fencing.request.is_follow())
        } else {
            self.reservations.is_behind() || !self.reservations.publishing.is_empty()
        };
        if is_early {
            return Err(waiting.into());
        }
        if !is_remote && fencing.is_some_and(|fencing| fencing.concerns(&waiting.origin.nexus)) {
            return Err(waiting.into());
        }
        let is_fencing = fencing.is_some();
        let decided = match self.decide(&waiting.origin, &waiting.request) {
            Ok(decided) => decided,
            Err(completion) => {
                if matches!(waiting.request, Request::Release) && completion.status == Status::Good {
                    self.reservations.nexus_lost(waiting.origin.id);
                }
                return Ok(Step::Done(completion));
            }
        };
        if is_fencing
            && !(self.reservations.overtakes(&waiting.request, &decided)
                && self.excluded_tasks(&decided.next).is_empty())
        {
            return Err(waiting.into());
        }
        if is_fencing {
            return Ok(self.record(waiting, decided, Aborted::default(), (0, Vec::new())));
        }
        let Waiting { origin, request } = waiting;
        let fencing = Fencing::new(origin, request, &self.reservations.gate.record, decided.next.clone());
        Ok(self.fence_or_record(fencing, decided))
    }

    /// Aborts or drains the tasks that lose access through the reservation change `decided`. If there is
    /// nothing to drain, proceeds directly to `Step::Record`.
    fn fence_or_record(&mut self, mut fencing: Fencing, decided: Decided) -> Step {
        let Origin { task, id, rule, .. } = fencing.origin;
        let aborted = self.abort_of(task, id, &decided.abort);
        if !self.state.mode.task_aborted_status {
            fencing.cleared.extend(self.slots_of_others(id, &aborted));
        }
        fencing.aborted += aborted.all().count();
        let mut drain = self.excluded_tasks(&decided.next);
        if let EraseState::Running { by: (id, nexus), progress, .. } = &self.state.erase
            && (decided.abort.contains(nexus)
                || decided
                    .next
                    .refuses(*id, ReservationRule::Write, |record| record.relation(nexus))
                    .is_some())
        {
            progress.stop();
            drain.push(ERASURE);
        }
        if drain.is_empty() && aborted.draining.is_empty() {
            let before = (fencing.aborted, fencing.cleared);
            return self.record(
                Waiting { origin: fencing.origin, request: fencing.request },
                decided,
                aborted,
                before,
            );
        }
        fencing.rounds += 1;
        fencing.drained = false;
        let event = decided.event(&fencing.origin, fencing.aborted);
        self.tasks.insert(task, id, rule, Phase::Fence);
        self.reservations.fencing = Some(fencing);
        Step::Fence(Box::new(Fence { drain, aborted, event }))
    }

    fn record(
        &mut self,
        command: Waiting,
        decided: Decided,
        aborted: Aborted,
        (aborted_count, cleared): (usize, Vec<Slot>),
    ) -> Step {
        let event = decided.event(&command.origin, aborted_count);
        let Decided { next, attentions, abort, persist, .. } = decided;
        let Origin { task, id, rule, .. } = command.origin;
        let for_gateways = attentions.clone();
        self.reservations.recording =
            Some(Recording { command, next, attentions, cleared, persists: persist.is_some() });
        // Treat the command as a write in flight, so that an abort waits for it: its reservation change may
        // still take effect.
        let phase = Phase::Medium {
            changes_medium: true,
            touches: 0..0,
            then: Continuation::Complete,
            aborted: false,
        };
        self.tasks.insert(task, id, rule, phase);
        Step::Record(Box::new(Recorded { persist, aborted, event, attentions: for_gateways, abort }))
    }

    /// Re-evaluates the command that is waiting for I/O to drain, after another command has changed the
    /// reservations. Updates its pending reservation state, or completes it if it now fails or has no effect.
    fn reevaluate_fence(&mut self) -> Option<Resumed> {
        let fencing = self.reservations.fencing.as_ref()?;
        match self.decide(&fencing.origin, &fencing.request) {
            Ok(decided) => {
                let record = self.reservations.gate.record.clone();
                if let Some(fencing) = &mut self.reservations.fencing {
                    fencing.set_next(&record, decided.next);
                }
                None
            }
            Err(completion) => self.end_fencing(Step::Done(completion)),
        }
    }

    /// Ends the reservation command that is waiting for I/O to drain, and leaves the reservations unchanged.
    fn end_fencing(&mut self, step: Step) -> Option<Resumed> {
        let fencing = self.reservations.fencing.take()?;
        let Origin { task, id: nexus, .. } = fencing.origin;
        self.tasks.end_fence(task);
        self.notify_cleared_slots(&fencing.cleared);
        let step = self.with_sense_format(step);
        Some(Resumed { nexus, task, step })
    }

    /// Continues the pending reservation command if its I/O drain has finished, then starts the queued
    /// reservation commands that can run.
    fn run_queue(&mut self, mut steps: Vec<Resumed>) -> Vec<Resumed> {
        if self.reservations.recording.is_none()
            && let Some(fencing) = self.reservations.fencing.take_if(|fencing| fencing.drained)
        {
            let Origin { task, id: nexus, .. } = fencing.origin;
            match self.decide(&fencing.origin, &fencing.request) {
                Ok(decided) => {
                    let mut fencing = fencing;
                    fencing.set_next(&self.reservations.gate.record, decided.next.clone());
                    let step = self.fence_or_record(fencing, decided);
                    steps.push(Resumed { nexus, task, step });
                }
                Err(completion) => {
                    self.reservations.fencing = Some(fencing);
                    steps.extend(self.end_fencing(Step::Done(completion)));
                }
            }
        }
        let mut blocked: HashSet<NexusId> = HashSet::new();
        for waiting in std::mem::take(&mut self.reservations.waiting) {
            let Origin { task, id, .. } = waiting.origin;
            if !self.tasks.is_queued(task) {
                // The command was aborted in the meantime.
                continue;
            }
            let started = if blocked.contains(&id) { Err(Box::new(waiting)) } else { self.start(waiting) };
            match started {
                Err(waiting) => {
                    blocked.insert(id);
                    self.reservations.waiting.push_back(*waiting);
                }
                Ok(step) => {
                    // Remove the task only if it has ended. Otherwise `start` has already moved it to its
                    // next phase.
                    if matches!(step, Step::Done(_) | Step::Aborted) {
                        self.tasks.take_queued(task);
                    }
                    let step = self.with_sense_format(step);
                    steps.push(Resumed { nexus: id, task, step });
                }
            }
        }
        steps
    }

    fn notify_cleared_slots(&mut self, cleared: &[Slot]) {
        self.attentions.establish(Asc::COMMANDS_CLEARED_BY_ANOTHER_INITIATOR, |slot| cleared.contains(&slot));
    }

    /// Evaluates a reservation command against the current reservations. Returns its completion as `Err` if
    /// it fails or there is no change to store.
    fn decide(&self, origin: &Origin, request: &Request) -> Result<Decided, Completion> {
        let Origin { id, nexus, rule, .. } = origin;
        let gate = &self.reservations.gate;
        if let Some(refusal) = gate.refuses(*id, *rule, |record| record.relation(nexus)) {
            return Err(refusal.completion());
        }
        match request {
            Request::Follow(followed) => Ok(Decided::follow(followed)),
            Request::Clear { generation } => self.decide_clear(*generation),
            Request::Out(out) => {
                self.claims.check(out).map_err(Completion::check_condition)?;
                // Checked here and not on arrival, because the command may have waited for the fence.
                if self.would_lift_fence(*id, nexus, out) {
                    return Err(Completion::conflict());
                }
                let known: Vec<_> =
                    if names_device(out) { self.attentions.initiators().collect() } else { Vec::new() };
                let world = PrContext { ports: self.ports(), known: &known };
                let change = apply(&gate.record, world, nexus, out).map_err(Refusal::completion)?;
                let decided = self.reservations.decided(out, change).ok_or_else(Completion::good)?;
                if self.reservations.overdue { Err(failed(FenceFailure::Persist)) } else { Ok(decided) }
            }
            Request::Reserve | Request::Release => {
                // SPC-4 §5.13.3: while registrations exist, SPC-2 RESERVE and RELEASE change nothing. They
                // return GOOD only if the persistent reservation gives the sender access.
                if !gate.record.registrations.is_empty() {
                    let kind = gate.record.reservation.as_ref().map(|reservation| reservation.kind);
                    let good = kind.is_some_and(|kind| match gate.record.relation(nexus) {
                        Relation::Holder => true,
                        Relation::Registrant => kind.admits_registrants(),
                        Relation::Stranger => false,
                    });
                    return Err(if good { Completion::good() } else { Completion::conflict() });
                }
                if matches!(request, Request::Release) || gate.reserved == Some(*id) {
                    return Err(Completion::good());
                }
                Ok(Decided::reserve(gate.record.clone(), *id))
            }
        }
    }

    /// The tasks that must be drained: those with writes in flight that the reservation state `next` would
    /// reject, or whose nexus is no longer known.
    fn excluded_tasks(&self, next: &Gate) -> Vec<TaskId> {
        let stays = |id: NexusId, rule: ReservationRule| {
            let ended = || self.orphans.sessions().find(|(ended, _)| **ended == id).map(|(_, nexus)| nexus);
            let nexus = self.nexuses.get(&id).map(|attached| &attached.nexus).or_else(ended);
            nexus.is_some_and(|nexus| next.refuses(id, rule, |record| record.relation(nexus)).is_none())
        };
        let changing = self.tasks.changing().into_iter();
        changing.filter(|&(_, id, rule)| !stays(id, rule)).map(|(task, ..)| task).collect()
    }

    /// Aborts every task of `nexuses`, other than the task `except`, on behalf of the nexus `by`.
    fn abort_of(&mut self, except: TaskId, by: NexusId, nexuses: &[Nexus]) -> Aborted {
        if nexuses.is_empty() {
            return Aborted::default();
        }
        let nexuses: HashSet<&Nexus> = nexuses.iter().collect();
        let sessions =
            self.nexuses.iter().map(|(id, attached)| (id, &attached.nexus)).chain(self.orphans.sessions());
        let preempted = sessions.filter(|(_, nexus)| nexuses.contains(&***nexus));
        let ids: HashSet<NexusId> = preempted.map(|(id, _)| *id).collect();
        self.end_copies_of(|id| ids.contains(&id));
        // Clear any medium removal prevention set by the preempted nexuses (SPC-4 §5.13.11.2.6).
        self.state.preventing.retain(|id| !ids.contains(id));
        let status = self.status_for_others(by);
        self.abort(|task, owner| task != except && ids.contains(&owner), status)
    }
}

/// The completion for a failed reservation change.
const fn failed(failure: FenceFailure) -> Completion {
    match failure {
        FenceFailure::Replaced => Completion::without_data(Status::Busy),
        FenceFailure::NotMember => {
            let asc = Asc::TARGET_PORT_IN_UNAVAILABLE_STATE;
            Completion::check_condition(Sense::new(SenseKey::NotReady, asc))
        }
        FenceFailure::DrainTimeout | FenceFailure::GivenUp | FenceFailure::Persist => {
            Completion::check_condition(Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE))
        }
    }
}

/// Whether the command has a TransportID without an ISID.
fn names_device(out: &PrOut) -> bool {
    let Parameters::Basic(list) = &out.parameters else { return false };
    out.action == OutAction::Register
        && list.initiator_ports.iter().flatten().any(|id| matches!(id, TransportId::Device(_)))
}
