//! The logical unit, and the path of a command through its task set, unit attentions and reservations.

use std::sync::Arc;

use bytes::Bytes;
use lunkeep_common::name::Isid;
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::scsi::designator::Designation;
use lunkeep_common::scsi::opcode_table::{OpcodeSet, Operation, ReservationRule};
use lunkeep_common::scsi::{Asc, Cdb, Sense, SenseKey, Status};
use rustc_hash::FxHashMap;

use super::access_state::AccessState;
use super::attachment::Attachments;
use super::attention::{Slot, UnitAttentions};
use super::claims::Claims;
use super::commands::lba_status;
use super::commands::mmc::{Mmc, MmcCdb, sectors};
use super::commands::{self, Context, Next, Outcome};
use super::config::{DeviceType, InvalidShape, LogicalUnitConfig};
use super::copy::records::CopyRecords;
use super::copy::tokens::Tokens;
use super::fence::{Reservations, Resumed};
use super::gateway::PortGroups;
use super::identity::ChosenIdentity;
use super::media::{MediaFailure, MediaOp, MediaReply};
use super::nexus::Nexus;
use super::protection;
use super::reservation::{Record, Refusal};
use super::state::{Change, MediumState, NO_MEDIUM, State};
use super::step::{Command, Completion, NexusId, Step, TaskId};
use super::task_order::{RESERVATION_COMMANDS, TaskOrder, obeys_ordering};
use super::task_set::{Aborted, Continuation, DormantCommand, GATEWAY, Phase, TaskSet};

mod attachments;
mod orphans;
mod shared_port;

/// Commands that do not wait for an earlier session's writes, so that an initiator's LUN scan can finish.
const NEVER_DELAYED: OpcodeSet =
    OpcodeSet::of(&[Operation::Inquiry, Operation::ReportLuns, Operation::RequestSense]);

/// The kind of a reset (SAM-5 §6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reset {
    /// LOGICAL UNIT RESET.
    LogicalUnit,
    /// TARGET WARM RESET: a hard reset of every logical unit (RFC 7143 §11.5.1).
    TargetWarm,
    /// TARGET COLD RESET: equivalent to power-on. The caller also closes the sessions (RFC 7143 §11.5.1).
    TargetCold,
}

impl Reset {
    const fn attention(self) -> Asc {
        match self {
            Self::LogicalUnit => Asc::BUS_DEVICE_RESET,
            Self::TargetWarm => Asc::SCSI_BUS_RESET,
            Self::TargetCold => Asc::POWER_ON_RESET,
        }
    }
}

/// An attached nexus.
#[derive(Clone, Debug)]
pub(super) struct Attached {
    pub(super) nexus: Arc<Nexus>,
    /// The ISID of the login, which shows the kind of initiator. `nexus` may have [`Isid::SHARED`] instead.
    pub(super) isid: Isid,
    pub(super) slot: Slot,
    /// Whether this nexus is losing access to the LUN; see `begin_withdrawal`.
    pub(super) leaving: bool,
    /// Whether the LUN is write-protected for this nexus; see the `protection` module.
    pub(super) protection: protection::Protection,
    /// The value of `LogicalUnit::aborts` when this nexus attached or last had its task set aborted. A change
    /// invalidates the nexus's `CopyPass`es.
    pub(super) aborts: u64,
}

/// A direct access block device, or a CD-ROM drive.
#[derive(Debug)]
pub struct LogicalUnit {
    pub(super) config: LogicalUnitConfig,
    pub(super) designators: Vec<Designation>,
    pub(super) state: State,
    pub(super) nexuses: FxHashMap<NexusId, Attached>,
    pub(super) attentions: UnitAttentions,
    pub(super) tasks: TaskSet,
    order: TaskOrder,
    pub(super) attachments: Attachments,
    pub(super) orphans: orphans::Orphans,
    pub(super) reservations: Reservations,
    pub(super) migrations: shared_port::Migrations,
    pub(super) copies: CopyRecords,
    /// The abort generation, incremented by each attach and task set abort.
    pub(super) aborts: u64,
    pub(super) tokens: Tokens,
    pub(super) access: AccessState,
    pub(super) groups: PortGroups,
    pub(super) claims: Claims,
}

impl LogicalUnit {
    /// Creates a logical unit in its power-on state.
    ///
    /// # Errors
    /// Returns [`InvalidShape`] if the medium's size or block sizes are invalid.
    pub fn new(config: LogicalUnitConfig) -> Result<Self, InvalidShape> {
        config.medium.checked()?;
        let (tasks, state) = (TaskSet::new(config.tasks), State::new(&config));
        Ok(Self {
            designators: ChosenIdentity::default().designators(&config.identity),
            config,
            state,
            nexuses: FxHashMap::default(),
            attentions: UnitAttentions::default(),
            tasks,
            order: TaskOrder::default(),
            attachments: Attachments::default(),
            orphans: orphans::Orphans::default(),
            reservations: Reservations::default(),
            migrations: shared_port::Migrations::default(),
            copies: CopyRecords::default(),
            aborts: 0,
            tokens: Tokens::default(),
            access: AccessState::default(),
            groups: PortGroups::default(),
            claims: Claims::default(),
        })
    }

    /// Attaches the nexus of a session that has logged in.
    pub fn attach(&mut self, id: NexusId, mut nexus: Nexus) {
        nexus.relative_target_port =
            self.groups.number_of(&nexus.target).unwrap_or(nexus.relative_target_port);
        self.groups.record_login(&nexus.initiator.name);
        self.attachments.add_path(id, &nexus.initiator);
        self.aborts += 1;
        let slot = self.attentions.attach((nexus.initiator.clone(), nexus.target.clone()));
        self.nexuses.insert(
            id,
            Attached {
                isid: nexus.initiator.isid,
                nexus: Arc::new(nexus),
                slot,
                leaving: false,
                protection: protection::Protection::default(),
                aborts: self.aborts,
            },
        );
    }

    /// Makes the LUN read-only for an attached nexus, before its first command.
    pub fn write_protect(&mut self, id: NexusId) {
        self.protect(id, protection::Protection { is_read_only: true, is_offline: false });
    }

    /// Sets the protection of an attached nexus, before its first command.
    #[doc(hidden)]
    pub fn protect(&mut self, id: NexusId, protection: protection::Protection) {
        self.nexuses.entry(id).and_modify(|attached| attached.protection = protection);
    }

    /// Handles I_T nexus loss (SAM-5 §6.3.4): aborts its tasks and queues a unit attention for its next
    /// login.
    pub fn detach(&mut self, id: NexusId) -> Aborted {
        let aborted = self.abort(|_, nexus| nexus == id, |_| None);
        if let Some(attached) = self.nexuses.remove(&id) {
            self.attentions.detach(attached.slot);
            aborted
                .draining
                .iter()
                .for_each(|write| self.orphans.adopt(write.task, id, attached.nexus.clone()));
        }
        self.reservations.nexus_lost(id);
        self.migrations.nexus_lost(id);
        self.attachments.remove_path(id);
        self.state.preventing.remove(&id);
        self.copies.forget(id);
        aborted
    }

    /// Starts a command. Returns [`Step::Aborted`] if its nexus is not attached. If task ordering blocks it,
    /// returns [`Step::Waiting`], and [`LogicalUnit::resume`] returns its next step later.
    pub fn begin(&mut self, command: Command<'_>) -> Step {
        let Some(attached) = self.nexuses.get(&command.nexus).cloned() else { return Step::Aborted };
        if attached.leaving {
            return self.with_sense_format(Step::Done(Self::not_here()));
        }
        let opcode = command.cdb.first().copied().unwrap_or(0);
        // Never return TASK SET FULL for a reservation command, because Windows gives a disk's owner only
        // about three seconds to defend its reservation. The session's command window still limits the number
        // of these commands.
        if !RESERVATION_COMMANDS.contains(opcode) && self.tasks.is_full_for(command.nexus) {
            return Step::Done(Completion::without_data(Status::TaskSetFull));
        }
        let Command { nexus, task, attribute, expected_in, expected_out, knows_unit, now_ms, .. } = command;
        let is_delayed = self.awaits_orphans(nexus) && !NEVER_DELAYED.contains(opcode);
        if is_delayed {
            self.orphans.delay(task, nexus);
        }
        if is_delayed || obeys_ordering(opcode, attribute) && !self.order.enter(task, nexus, attribute) {
            let cdb = command.cdb.to_vec();
            let knows = knows_unit.then(|| self.attentions.reports(attached.slot));
            let held = DormantCommand { cdb, attribute, expected_in, expected_out, knows, now_ms };
            // `ReservationRule::Write` is a placeholder: reservations are checked when the task is enabled.
            self.tasks.insert(task, nexus, ReservationRule::Write, Phase::Dormant(held));
            return Step::Waiting;
        }
        self.begin_in_turn(&attached, &command)
    }

    /// Starts the dormant tasks that are no longer blocked. Call it after every method that can end or abort
    /// a task, or make it wait for data.
    #[must_use]
    pub fn resume(&mut self) -> Vec<Resumed> {
        let mut resumed = self.resume_delayed();
        loop {
            let turns = self.order.enable();
            if turns.is_empty() {
                return resumed;
            }
            for task in turns {
                match self
                    .wake_dormant(task, |unit, attached, command| unit.begin_in_turn(attached, &command))
                {
                    Some(step) => resumed.push(step),
                    None => self.order.leave(task),
                }
            }
        }
    }

    /// Starts a dormant task with `begin`; `None` if it was aborted.
    fn wake_dormant(
        &mut self,
        task: TaskId,
        begin: impl FnOnce(&mut Self, &Attached, Command<'_>) -> Step,
    ) -> Option<Resumed> {
        let (nexus, held) = self.tasks.take_dormant(task)?;
        let Some(attached) = self.nexuses.get(&nexus).cloned() else {
            return Some(Resumed { nexus, task, step: self.track_step(task, Step::Aborted) });
        };
        let DormantCommand { cdb, attribute, expected_in, expected_out, knows, now_ms } = held;
        let command = Command {
            nexus,
            task,
            cdb: &cdb,
            attribute,
            expected_in,
            expected_out,
            knows_unit: knows == Some(self.attentions.reports(attached.slot)),
            now_ms,
            // Pass an empty LUN list. Only REPORT LUNS uses it, and that command is never dormant.
            luns: &[],
        };
        Some(Resumed { nexus, task, step: begin(self, &attached, command) })
    }

    /// Whether any task is blocked by task ordering, or by a write of an earlier session.
    #[must_use]
    pub fn has_dormant(&self) -> bool {
        self.order.has_dormant() || self.orphans.has_delayed()
    }

    /// Starts a command that task ordering has enabled.
    fn begin_in_turn(&mut self, attached: &Attached, command: &Command<'_>) -> Step {
        let mut rule = ReservationRule::Write;
        let outcome = self.process(attached, command, &mut rule);
        let step = self.advance(command.task, command.nexus, rule, outcome);
        let step = self.with_sense_format(step);
        self.track_step(command.task, step)
    }

    /// Updates the task set and the task order for the task's new step.
    pub(super) fn track_step(&mut self, task: TaskId, step: Step) -> Step {
        match step {
            Step::Done(_) | Step::Aborted => {
                self.tasks.end_step(task);
                self.order.leave(task);
            }
            Step::DataOut(_) => self.order.awaits_initiator(task, true),
            Step::Media(_)
            | Step::Fence(_)
            | Step::Record(_)
            | Step::Erase(_)
            | Step::Copy(_)
            | Step::Waiting => {
                self.order.awaits_initiator(task, false);
            }
        }
        step
    }

    /// Sets whether a task at [`Step::Media`] is waiting for its initiator to read earlier responses. A task
    /// that is waiting in this way does not block the tasks of other nexuses.
    pub fn awaits_initiator(&mut self, task: TaskId, awaits: bool) {
        self.order.awaits_initiator(task, awaits);
    }

    /// Stops a task from blocking others in `TaskOrder`. Needed for tasks that end without a final `Step`.
    pub(super) fn leave_order(&mut self, task: TaskId) {
        self.order.leave(task);
    }

    /// Aborts every task that matches `which`.
    pub(super) fn abort(
        &mut self,
        which: impl Fn(TaskId, NexusId) -> bool,
        status: impl Fn(NexusId) -> Option<Status>,
    ) -> Aborted {
        let aborted = self.tasks.abort(which, status);
        // Aborted writes keep blocking other tasks until they drain. Aborted reads do not: their data is
        // discarded, and a copy may be reading from another LUN that hangs.
        aborted.gone.iter().chain(&aborted.reading).for_each(|over| self.order.leave(over.task));
        aborted
    }

    /// Delivers the data for [`Step::DataOut`]: the smaller of the requested length and the initiator's
    /// expected length. Returns [`Step::Aborted`] if the task was aborted meanwhile.
    pub fn data_out(&mut self, task: TaskId, data: Vec<Bytes>) -> Step {
        let Some((nexus, rule, of)) = self.tasks.take_data_out(task) else { return Step::Aborted };
        // Check again: the medium may have been erased or write-protected during the transfer.
        let outcome = of.ok_or(NO_MEDIUM).and_then(|of| {
            match self.state.refusal(&self.config, of.operation().info()) {
                Some(sense) => Err(sense),
                None => of.received(&self.config, &self.state, data),
            }
        });
        let step = self.advance(task, nexus, rule, outcome);
        let step = self.with_sense_format(step);
        self.track_step(task, step)
    }

    /// Delivers the result of [`Step::Media`]. This must also be called for aborted tasks, to end them.
    pub fn media_done(&mut self, task: TaskId, result: Result<MediaReply, MediaFailure>) -> Step {
        let step = self.after_media(task, result);
        self.track_step(task, step)
    }

    fn after_media(&mut self, task: TaskId, result: Result<MediaReply, MediaFailure>) -> Step {
        let Some((nexus, rule, then, aborted)) = self.tasks.take_medium(task) else { return Step::Aborted };
        if let Err(failure) = result {
            self.state.count_failure(failure);
        }
        let saves = matches!(then, Continuation::Saved(_));
        if saves {
            self.state.saving = false;
        }
        // Discard the result of an aborted command, unless it has successfully stored new `SavedParameters`.
        // Stored parameters must take effect despite the abort.
        if aborted && !(saves && matches!(result, Ok(MediaReply::Done))) {
            return Step::Aborted;
        }
        let outcome = match result {
            Ok(reply) => self.after_medium(then, reply),
            Err(failure) => Err(self.not_served(failure).unwrap_or_else(|| then.failed(failure))),
        };
        let step = self.advance(task, nexus, rule, outcome);
        if aborted { Step::Aborted } else { self.with_sense_format(step) }
    }

    /// ABORT TASK (SAM-5 §7.2). Does nothing if the task does not exist or belongs to another nexus.
    pub fn abort_task(&mut self, nexus: NexusId, task: TaskId) -> Aborted {
        let orphans = self.orphans_of(nexus);
        self.abort(|id, owner| id == task && owner == nexus || orphans.contains(&id), |_| None)
    }

    /// ABORT TASK SET (SAM-5 §7.3): aborts every task of this nexus.
    pub fn abort_task_set(&mut self, nexus: NexusId) -> Aborted {
        self.end_copies_of(|id| id == nexus);
        let orphans = self.orphans_of(nexus);
        self.abort(|id, owner| owner == nexus || orphans.contains(&id), |_| None)
    }

    /// CLEAR TASK SET (SAM-5 §7.5): aborts every task, and notifies the other nexuses that had tasks.
    pub fn clear_task_set(&mut self, nexus: NexusId) -> Aborted {
        self.end_copies_of(|_| true);
        let status = self.status_for_others(nexus);
        let aborted = self.abort(|_, _| true, status);
        if !self.state.mode.task_aborted_status {
            self.notify_cleared(nexus, &aborted);
        }
        aborted
    }

    /// Resets the LUN (SAM-5 §6.3): aborts every task and raises a unit attention for every nexus. With TAS,
    /// the tasks of other nexuses end with TASK ABORTED (SPC-4 §7.5.8), except in a cold reset, which closes
    /// their sessions. A cold reset also makes a LUN ready that START STOP UNIT has stopped.
    pub fn reset(&mut self, kind: Reset, by: NexusId) -> Aborted {
        self.end_copies_of(|_| true);
        let status = self.status_for_others(by);
        let aborted = self.abort(|_, _| true, |owner| status(owner).filter(|_| kind != Reset::TargetCold));
        self.attentions.establish(kind.attention(), |_| true);
        self.reservations.reset(kind == Reset::TargetCold);
        self.state.reset(kind != Reset::LogicalUnit);
        if kind == Reset::TargetCold && self.state.medium == MediumState::Stopped {
            self.state.medium = MediumState::Ready;
        }
        aborted
    }

    /// Simulates power-on after a power failure. If given, `reservations` replaces the current reservations,
    /// to simulate the loss of state that should have persisted. No session may be attached.
    pub fn power_on(&mut self, reservations: Option<Record>) -> Aborted {
        if let Some(record) = reservations {
            self.reservations.replace(record);
        }
        self.reset(Reset::TargetCold, GATEWAY)
    }

    /// Raises a unit attention for every nexus but `except`.
    pub fn establish_unit_attention(&mut self, asc: Asc, except: Option<NexusId>) {
        let except = except.and_then(|id| self.nexuses.get(&id)).map(|attached| attached.slot);
        self.attentions.establish(asc, |slot| Some(slot) != except);
    }

    /// Number of tasks, including those that are draining.
    #[must_use]
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// The current configuration.
    #[must_use]
    pub const fn config(&self) -> &LogicalUnitConfig {
        &self.config
    }

    /// Returns a function that maps an aborted task's nexus to the status to send: TASK ABORTED if TAS is set
    /// and the task does not belong to `nexus`, otherwise none (SAM-5 §5.3.1).
    pub(super) fn status_for_others(&self, nexus: NexusId) -> impl Fn(NexusId) -> Option<Status> + use<> {
        let tas = self.state.mode.task_aborted_status;
        move |owner| (tas && owner != nexus).then_some(Status::TaskAborted)
    }

    fn notify_cleared(&mut self, by: NexusId, aborted: &Aborted) {
        let cleared = self.slots_of_others(by, aborted);
        self.attentions.establish(Asc::COMMANDS_CLEARED_BY_ANOTHER_INITIATOR, |slot| cleared.contains(&slot));
    }

    /// Returns the index into `UnitAttentions` of each nexus, other than `by`, whose tasks were aborted.
    pub(super) fn slots_of_others(&self, by: NexusId, aborted: &Aborted) -> Vec<Slot> {
        let others = aborted.all().filter(|task| task.nexus != by);
        others.filter_map(|task| self.nexuses.get(&task.nexus)).map(|attached| attached.slot).collect()
    }

    /// Validates and dispatches a command. Unit attentions take precedence over CDB errors (SAM-5 §5.3.2).
    ///
    /// Stores the command's reservation rule in `rule`.
    fn process(
        &mut self,
        Attached { nexus, slot, protection, .. }: &Attached,
        command: &Command<'_>,
        rule: &mut ReservationRule,
    ) -> Outcome {
        self.attachments.observe(command.nexus, command.cdb);
        let opcode = command.cdb.first().copied().unwrap_or(0);
        let mmc = if self.state.device_type == DeviceType::Cd { Mmc::parse(command.cdb) } else { None };
        if !PASSES_UNIT_ATTENTION.contains(opcode)
            && !mmc.is_some_and(|(mmc, _)| mmc.passes_attention())
            && let Some(asc) = self.attentions.take(*slot, command.knows_unit)
        {
            return Err(Sense::unit_attention(asc));
        }
        if command.attribute == TaskAttribute::Aca {
            // NACA is not supported, so there is never an ACA condition (SAM-5 §8.6).
            return Err(Sense::illegal_request(Asc::INVALID_MESSAGE));
        }
        if let Some((mmc, cdb)) = mmc {
            *rule = Operation::Read10.info().reservation;
            return self.process_mmc(command.nexus, nexus, mmc, cdb);
        }
        let (info, cdb) = Cdb::parse(command.cdb)
            .map_err(|error| self.state.refusal_while_erasing(command.cdb).unwrap_or_else(|| error.into()))?;
        if !commands::supported(&self.config, &self.state, &self.groups, info) {
            return Err(Sense::illegal_request(Asc::INVALID_OPERATION_CODE));
        }
        *rule = match cdb {
            Cdb::StartStopUnit { start: true, .. } | Cdb::PreventAllowMediumRemoval { prevent: false } => {
                ReservationRule::Allowed
            }
            // Allow reading the caching page under any reservation, although SPC-4 §5.13.1 calls for
            // RESERVATION CONFLICT. After a conflict, Linux would assume that there is no write cache, and
            // would send no flushes once it has taken over the disk.
            Cdb::ModeSense(sense) if sense.page == CACHING_PAGE => ReservationRule::Always,
            _ => info.reservation,
        };
        if let Some(sense) = self.check_access(info) {
            return Err(sense);
        }
        if let Some(refusal) = self.reservations.refuses(command.nexus, nexus, *rule) {
            return refusal.into();
        }
        // With gateways, allow REPORT TARGET PORT GROUPS in any medium state. Otherwise multipath software
        // would drop every path, leaving no way to repair a failed erasure.
        let finds_path = info.operation == Operation::ReportTargetPortGroups && !self.groups.is_empty();
        if let Some(sense) = self.state.refusal(&self.config, info).filter(|_| !finds_path) {
            return Err(sense);
        }
        if protection.is_offline
            && let Some(sense) = super::state::refusal_without_medium(&self.config, info)
        {
            return Err(sense);
        }
        if protection.is_read_only && protection::changes_unit(&self.config, info, &cdb) {
            return Err(protection::sense());
        }
        let attention = match cdb {
            // REQUEST SENSE reports and clears the next unit attention. REPORT LUNS clears only REPORTED LUNS
            // DATA HAS CHANGED (SPC-4 §6.39, §6.33).
            Cdb::RequestSense { .. } => self.attentions.take(*slot, command.knows_unit),
            Cdb::ReportLuns { .. } => {
                self.attentions.clear(*slot, Asc::REPORTED_LUNS_CHANGED);
                None
            }
            _ => None,
        };
        let config = &self.config;
        let (record, reported) = (self.reservations.record(), self.reservations.reported());
        let (state, ports, copies) = (&self.state, self.ports(), &self.copies);
        let (access, groups, claims) = (self.access, &self.groups, &self.claims);
        let context = Context {
            config,
            designators: &self.designators,
            nexus,
            is_read_only: protection.is_read_only,
            command,
            state,
            ports,
            access,
            groups,
            attention,
            record,
            reported,
            copies,
            claims,
        };
        let outcome = commands::dispatch(&context, cdb);
        if *rule == ReservationRule::PersistentIn {
            self.migrations.reservations_read(command.nexus, &nexus.initiator);
        }
        if let Cdb::ReceiveCopyStatus { list_identifier, .. } = cdb {
            self.copies.status_reported(command.nexus, list_identifier);
        }
        outcome
    }

    /// Runs a command that only a CD-ROM has. One that describes the disc is refused whenever a READ is.
    #[cold]
    fn process_mmc(&mut self, id: NexusId, nexus: &Arc<Nexus>, mmc: Mmc, cdb: MmcCdb) -> Outcome {
        if !mmc.is_for_drive() {
            let read = Operation::Read10.info();
            if let Some(refusal) = self.reservations.refuses(id, nexus, read.reservation) {
                return refusal.into();
            }
            if let Some(sense) = self.state.refusal(&self.config, read) {
                return Err(sense);
            }
        }
        mmc.run(cdb, &self.config, &mut self.state, id)
    }

    fn after_medium(&mut self, then: Continuation, reply: MediaReply) -> Outcome {
        match (then, reply) {
            // Report cancelled I/O as RESERVATION CONFLICT. Aborted commands never get here, so a reservation
            // change must have cancelled it.
            (_, MediaReply::GivenUp) => Refusal::Conflict.into(),
            (Continuation::Synchronized(flush), MediaReply::Done) => {
                self.attachments.end_flush(flush);
                Ok(Next::Done(Completion::good()))
            }
            (
                Continuation::Complete
                | Continuation::Compared { .. }
                | Continuation::Ejected
                | Continuation::SelfTested,
                MediaReply::Done,
            ) => Ok(Next::Done(Completion::good())),
            (Continuation::ReturnData, MediaReply::Data(data)) => Ok(Next::Done(Completion::data(data))),
            (Continuation::ReturnData, MediaReply::Sent) => Ok(Next::Done(Completion::good())),
            (Continuation::ReturnSectors { lba, part }, MediaReply::Data(data)) => {
                Ok(Next::Done(Completion::data(sectors::encode(lba, &data, &part))))
            }
            (Continuation::Run(next), MediaReply::Done) => {
                let (op, then) = *next;
                Ok(Next::Media { op, then })
            }
            (Continuation::Compared { offset }, MediaReply::Miscompare { at }) => {
                let lba = (offset + at) / u64::from(self.config.medium.logical_block);
                Err(Sense::new(SenseKey::Miscompare, Asc::MISCOMPARE_DURING_VERIFY).with_information(lba))
            }
            (Continuation::ComparedData, MediaReply::Done) => Ok(Next::Done(Completion::good())),
            (Continuation::ComparedData, MediaReply::Miscompare { at }) => {
                // Set INFORMATION to the offset of the first differing byte in the data-out (SBC-3 §5.2).
                Err(Sense::new(SenseKey::Miscompare, Asc::MISCOMPARE_DURING_VERIFY).with_information(at))
            }
            (Continuation::ReturnStatus { lba, allocation_length }, MediaReply::Status(parts)) => {
                lba_status::encode_extents(&self.config.medium, lba, allocation_length, &parts)
                    .map(Next::Done)
            }
            (Continuation::Load, MediaReply::Done) => Ok(Next::Change(Change::Medium(MediumState::Ready))),
            (Continuation::Fail(sense), _) => Err(sense),
            (Continuation::Status(status), MediaReply::Done) => {
                Ok(Next::Done(Completion::without_data(status)))
            }
            (Continuation::Apply(change) | Continuation::Saved(change), MediaReply::Done) => {
                Ok(Next::Change(change))
            }
            // Fail the command if the reply has the wrong type for the operation, because the state of the
            // medium is then unknown.
            _ => Err(Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE)),
        }
    }

    pub(super) fn advance(
        &mut self,
        task: TaskId,
        nexus: NexusId,
        rule: ReservationRule,
        outcome: Outcome,
    ) -> Step {
        let outcome = self.guard_replaced_content(nexus, outcome);
        match outcome {
            Err(sense) => Step::Done(Completion::check_condition(sense)),
            Ok(Next::Done(completion)) => Step::Done(completion),
            Ok(Next::NothingToFlush) if self.attachments.admit(nexus, &MediaOp::Flush) => {
                Step::Done(Completion::good())
            }
            Ok(Next::NothingToFlush) => Step::Done(Completion::check_condition(attachments::WRITES_LOST)),
            Ok(Next::Change(change)) => {
                self.apply(nexus, change);
                Step::Done(Completion::good())
            }
            Ok(Next::Erase { kind, pattern, immediate }) => {
                self.begin_erase(task, nexus, rule, (kind, pattern), immediate)
            }
            Ok(Next::Copy(request)) => self.begin_copy(task, nexus, rule, request),
            Ok(Next::Reservation(request)) => self.request(task, nexus, rule, request),
            Ok(Next::DataOut { len, of }) => {
                self.tasks.insert(task, nexus, rule, Phase::DataOut(Some(of)));
                Step::DataOut(len)
            }
            Ok(Next::Media { op, mut then }) => {
                // Reservations may have changed while the task waited for data or earlier I/O. Check them
                // again, in the same call that inserts the task, so that a fence either rejects the task or
                // drains it.
                if let Some(refusal) = self.check_reservations(nexus, rule) {
                    return Step::Done(refusal.completion());
                }
                if let Some(sense) = self.access_refusal() {
                    return Step::Done(Completion::check_condition(sense));
                }
                // Also reject the I/O if a medium change began while the task waited.
                let on_medium = !matches!(op, MediaOp::Save(_));
                if let Some(sense) = self.state.exchange.refusal().filter(|_| on_medium) {
                    return Step::Done(Completion::check_condition(sense));
                }
                // The claim metadata area is not cached, so none of its writes is ever lost.
                let is_metadata = matches!(op, MediaOp::Read { offset, .. } | MediaOp::CompareAndWrite { offset, .. } if self.is_metadata(offset));
                let is_data = on_medium && !is_metadata;
                if is_data && !self.attachments.admit(nexus, &op) {
                    return Step::Done(Completion::check_condition(attachments::WRITES_LOST));
                }
                if let Continuation::Synchronized(flush) = &mut then {
                    *flush = self.begin_flush();
                }
                if matches!(then, Continuation::Ejected) {
                    if let Some(attached) = self.nexuses.get(&nexus) {
                        self.attachments.detach(&attached.nexus.initiator.name);
                    }
                    self.apply(nexus, Change::Medium(MediumState::Absent));
                }
                let mut may_cache = self.state.in_force(self.state.mode).write_cache;
                if is_data && op.changes_medium() {
                    may_cache &= self.attachments.write(nexus, may_cache && op.is_cached_write());
                }
                let (op, then) = if may_cache { (op, then) } else { write_through(op, then) };
                self.state.count(&op);
                self.state.saving |= matches!(op, MediaOp::Save(_));
                let (changes_medium, touches) = (op.changes_medium(), op.touches());
                self.revoke_tokens(&op);
                let phase = Phase::Medium { changes_medium, touches, then, aborted: false };
                self.tasks.insert(task, nexus, rule, phase);
                Step::Media(op)
            }
        }
    }
}

impl LogicalUnit {
    /// Revokes the tokens for the blocks that `op` will modify.
    fn revoke_tokens(&mut self, op: &MediaOp) {
        if self.tokens.is_empty() {
            return;
        }
        match op {
            MediaOp::Unmap { ranges } => {
                ranges
                    .iter()
                    .for_each(|(offset, len)| self.tokens.changed(&(*offset..offset.saturating_add(*len))));
            }
            other => self.tokens.changed(&other.touches()),
        }
    }
}

/// Makes a write durable before it completes, as required when the write cache is off (SBC-3 §6.4.5).
fn write_through(mut op: MediaOp, then: Continuation) -> (MediaOp, Continuation) {
    match &mut op {
        MediaOp::Write { force_unit_access, .. }
        | MediaOp::CompareAndWrite { force_unit_access, .. }
        | MediaOp::OrWrite { force_unit_access, .. } => *force_unit_access = true,
        MediaOp::WriteSame { .. } | MediaOp::Unmap { .. } => {
            return (op, Continuation::Run(Box::new((MediaOp::Flush, then))));
        }
        _ => {}
    }
    (op, then)
}

const CACHING_PAGE: u8 = 0x08;

/// Commands that run despite a pending unit attention, and either leave it pending or report it as data
/// (SAM-5 §5.14).
const PASSES_UNIT_ATTENTION: OpcodeSet =
    OpcodeSet::of(&[Operation::Inquiry, Operation::ReportLuns, Operation::RequestSense]);
