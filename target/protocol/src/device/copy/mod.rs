//! The logical unit's part in third-party copies: the copy command and the reads and writes that it causes.
//!
//! A copy command yields a [`enum@Copy`] for the caller's copy manager to run. Each read or write of the copy
//! is a [`CopyIo`]. It passes the reservation check of the LUN that it accesses and enters that LUN's task
//! set atomically, under the command's nexus. So fences and aborts treat it like any other I/O.
//!
//! Between legs, the copy has no task on its source or destination, yet aborting its nexus's tasks there must
//! stop it. A [`CopyPass`] therefore records the nexus's abort generation, and a leg with an outdated pass
//! gets [`Step::Aborted`].
//!
//! The command's own task stays in the receiving LUN's task set until the copy ends. Before each leg the copy
//! manager calls [`LogicalUnit::copy_reads`] or [`LogicalUnit::copy_writes`]. During a write to any LUN, the
//! task counts as a write in flight, so an abort or a fence waits for it. During a read it does not, so a
//! stalled source blocks neither.
//!
//! LUN visibility is left to the caller, which resolves sources and destinations among the session's LUNs.

pub mod pieces;
pub(super) mod records;
pub(super) mod tokens;

use bytes::Bytes;
use lunkeep_common::scsi::designator::Designation;
use lunkeep_common::scsi::opcode_table::{Operation, ReservationRule};
use lunkeep_common::scsi::third_party_copy::{
    CopyStatus, ExtendedCopyList, ListIdUsage, PopulateTokenList, RodToken, TransferCount,
    WriteUsingTokenList,
};
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use super::commands::Next;
use super::config::MediumShape;
use super::media::MediaOp;
use super::step::{Completion, NexusId, Step, TaskId};
use super::task_set::{Continuation, Phase};
use super::unit::{Attached, LogicalUnit};
use records::ListId;

/// A third-party copy for the caller to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Copy {
    /// EXTENDED COPY.
    Segments(ExtendedCopyList),
    /// POPULATE TOKEN: pass 40 unpredictable bytes to `LogicalUnit::make_token`.
    MakeToken(PopulateTokenList),
    /// WRITE USING TOKEN: the destination is the logical unit that received the command.
    UseToken(Box<WriteUsingTokenList>),
}

/// A validated copy command.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) copy: Copy,
    /// The list identifier that the RECEIVE COPY commands use to query this copy's status.
    pub(super) list: Option<ListId>,
}

impl Request {
    pub(super) fn segments(list: ExtendedCopyList) -> Self {
        let id = ListId::One(list.list_identifier);
        Self { list: (list.usage != ListIdUsage::None).then_some(id), copy: Copy::Segments(list) }
    }
}

/// A third-party copy's permission to access one logical unit. It becomes invalid when that unit aborts the
/// tasks of the nexus that sent the copy command.
#[derive(Clone, Copy, Debug)]
pub struct CopyPass {
    nexus: NexusId,
    aborts: u64,
    /// The geometry of the logical unit to be accessed.
    pub medium: MediumShape,
}

/// One read or write issued by a third-party copy. Offsets and lengths are in bytes, and are multiples of the
/// logical block size.
#[derive(Clone, Debug)]
pub enum CopyIo {
    /// Read data or find a hole; see [`MediaOp::ReadForCopy`].
    Read {
        /// First byte.
        offset: u64,
        /// Count of bytes, at least one.
        len: u64,
        /// The length of the returned data or hole is a multiple of this many bytes.
        granule: u32,
    },
    /// Write.
    Write {
        /// First byte.
        offset: u64,
        /// The data.
        data: Bytes,
    },
    /// Deallocate the range, or write zeros if the medium is not thin.
    Zero {
        /// First byte.
        offset: u64,
        /// Count of bytes, at least one.
        len: u64,
    },
}

impl CopyIo {
    /// First byte and count of bytes.
    #[must_use]
    pub fn extent(&self) -> (u64, u64) {
        match self {
            Self::Read { offset, len, .. } | Self::Zero { offset, len } => (*offset, *len),
            Self::Write { offset, data } => (*offset, data.len() as u64),
        }
    }
}

/// The progress of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyTotals {
    /// Segments that are complete.
    pub segments: u16,
    /// Bytes that were written.
    pub bytes: u64,
}

/// Builds COPY ABORTED sense data for a failure in segment number `segment` (SPC-4 §5.16.7.4).
#[must_use]
pub const fn copy_aborted(asc: Asc, segment: u16) -> Completion {
    Completion::check_condition(Sense::new(SenseKey::CopyAborted, asc).with_command_specific(segment as u64))
}

impl LogicalUnit {
    /// Whether the designator identifies this logical unit.
    #[must_use]
    pub fn is_named(&self, name: &Designation) -> bool {
        self.designators.contains(name)
    }

    /// Grants a copy operation sent by `nexus` access to this LUN. Returns `None` if the nexus is not
    /// attached or is losing access to the LUN.
    #[must_use]
    pub fn join_copy(&self, nexus: NexusId) -> Option<CopyPass> {
        let attached = self.nexuses.get(&nexus).filter(|attached| !attached.leaving)?;
        Some(CopyPass { nexus, aborts: attached.aborts, medium: self.config.medium })
    }

    /// Starts one read or write of a copy as the internal task `task`. Returns [`Step::Media`], to be
    /// followed by `media_done` as usual, [`Step::Done`] with an error, or [`Step::Aborted`].
    pub fn begin_copy_io(&mut self, task: TaskId, pass: &CopyPass, leg: CopyIo) -> Step {
        let passes = |attached: &Attached| attached.aborts == pass.aborts && !attached.leaving;
        if !self.nexuses.get(&pass.nexus).is_some_and(passes) {
            return Step::Aborted;
        }
        let medium = &self.config.medium;
        let (offset, len) = leg.extent();
        if len == 0 || offset.checked_add(len).is_none_or(|end| end > medium.size) {
            return Step::Done(Completion::check_condition(Sense::illegal_request(Asc::LBA_OUT_OF_RANGE)));
        }
        let (info, op) = match leg {
            CopyIo::Read { offset, len, granule } => {
                (Operation::Read16.info(), MediaOp::ReadForCopy { offset, len, granule })
            }
            CopyIo::Write { offset, data } => {
                let op = MediaOp::Write { offset, data: vec![data], force_unit_access: false };
                (Operation::Write16.info(), op)
            }
            CopyIo::Zero { offset, len } => {
                let pattern = vec![0; usize::try_from(medium.logical_block).unwrap_or(0)].into();
                (Operation::Write16.info(), MediaOp::WriteSame { offset, len, pattern, unmap: medium.thin })
            }
        };
        let protection =
            self.nexuses.get(&pass.nexus).map(|attached| attached.protection).unwrap_or_default();
        if let Some(sense) =
            self.state.refusal(&self.config, info).or_else(|| protection.refusal_of(&self.config, info))
        {
            return Step::Done(Completion::check_condition(sense));
        }
        self.advance(task, pass.nexus, info.reservation, Ok(Next::Media { op, then: Continuation::Complete }))
    }

    /// Starts a validated copy command.
    pub(super) fn begin_copy(
        &mut self,
        task: TaskId,
        nexus: NexusId,
        rule: ReservationRule,
        request: Request,
    ) -> Step {
        if let Some(refusal) = self.check_reservations(nexus, rule) {
            return Step::Done(refusal.completion());
        }
        if let Some(sense) = self.access_refusal().or(self.state.exchange.refusal()) {
            return Step::Done(Completion::check_condition(sense));
        }
        let Request { copy, list } = request;
        let action = match &copy {
            Copy::Segments(_) => Operation::ExtendedCopyLid1,
            Copy::MakeToken(_) => Operation::PopulateToken,
            Copy::UseToken(_) => Operation::WriteUsingToken,
        };
        if let Some(list) = list
            && !self.copies.begin(nexus, list, task, action.info().service_action.unwrap_or(0))
        {
            // SPC-4 §6.4.3.2: a running copy already uses this list identifier.
            let sense = Sense::illegal_request(Asc::OPERATION_IN_PROGRESS);
            return Step::Done(Completion::check_condition(sense));
        }
        let phase = Phase::Medium {
            changes_medium: false,
            touches: 0..0,
            then: Continuation::Complete,
            aborted: false,
        };
        self.tasks.insert(task, nexus, rule, phase);
        Step::Copy(Box::new(copy))
    }

    /// Records a third-party copy's progress and returns whether it may start its next read. True if its
    /// command was neither aborted nor fenced, and the LUN and its medium are still present.
    pub fn copy_reads(&mut self, task: TaskId, totals: CopyTotals) -> bool {
        self.copies.progress(task, totals);
        self.tasks.set_changing(task, false);
        self.copy_may_continue(task)
    }

    /// Returns whether the copy may start its next write. If so, `task` counts as a write in flight, which
    /// aborts wait for, until the next call to this method, `copy_reads` or [`LogicalUnit::copy_done`].
    pub fn copy_writes(&mut self, task: TaskId) -> bool {
        let goes_on = self.copy_may_continue(task);
        self.tasks.set_changing(task, goes_on);
        goes_on
    }

    fn copy_may_continue(&mut self, task: TaskId) -> bool {
        let Some((nexus, rule)) = self.tasks.on_medium(task) else { return false };
        // Stop early, so that a fence, a medium change or a LUN removal need not wait for the whole copy.
        let leaving = self.nexuses.get(&nexus).is_none_or(|attached| attached.leaving);
        !leaving && self.state.exchange.refusal().is_none() && self.check_reservations(nexus, rule).is_none()
    }

    /// Reports the end of a copy and returns the last step of its command.
    pub fn copy_done(&mut self, task: TaskId, totals: CopyTotals, result: Result<(), Completion>) -> Step {
        self.copies.progress(task, totals);
        // If the copy failed and this gateway no longer owns the LUN, report the ALUA state instead of the
        // error, so that the initiator retries on the new owner.
        let result =
            result.map_err(|failed| self.access_refusal().map_or(failed, Completion::check_condition));
        self.end_copy(task, result, None)
    }

    /// Completes POPULATE TOKEN, building the token from `random`, which must be unpredictable. `now_ms` is
    /// the host's current time.
    pub fn make_token(
        &mut self,
        task: TaskId,
        list: &PopulateTokenList,
        random: &[u8; 40],
        now_ms: u64,
    ) -> Step {
        let Some((nexus, _)) = self.tasks.on_medium(task) else {
            return self.end_copy(task, Err(Completion::good()), None);
        };
        // Return BUSY if a write to these ranges is in flight, because the token could then represent either
        // the old or the new data.
        let medium = &self.config.medium;
        let ranges = tokens::byte_ranges(medium, &list.ranges);
        let overlaps = |touched| ranges.iter().any(|range| tokens::overlap(range, &touched));
        if self.tasks.touched().any(|(_, touched)| overlaps(touched)) {
            return self.end_copy(task, Err(Completion::without_data(Status::Busy)), None);
        }
        let blocks: u64 = list.ranges.iter().map(|range| u64::from(range.blocks)).sum();
        let token = tokens::new_token(&self.config, &self.designators, blocks, random);
        match self.tokens.add(nexus, token.clone(), ranges, list.inactivity_timeout, now_ms) {
            Ok(()) => {
                let bytes = blocks.saturating_mul(medium.logical_block.into());
                self.copies.progress(task, CopyTotals { segments: 0, bytes });
                self.end_copy(task, Ok(()), Some(token))
            }
            Err(sense) => self.end_copy(task, Err(Completion::check_condition(sense)), None),
        }
    }

    /// The byte ranges that a token represents, or `None` if this LUN did not issue it. Restarts the token's
    /// inactivity timer.
    ///
    /// # Errors
    /// Returns the sense data for a token that has expired or was revoked or deleted.
    pub fn token_ranges(&mut self, token: &RodToken, now_ms: u64) -> Option<Result<Vec<(u64, u64)>, Sense>> {
        self.tokens.ranges(token, now_ms)
    }

    /// Checks that a token is still valid, and thus that the data read for it is current.
    ///
    /// # Errors
    /// Returns the sense data for a token that is unknown, has expired or was revoked or deleted.
    pub fn check_token(&mut self, token: &RodToken, now_ms: u64) -> Result<(), Sense> {
        let unknown = Err(Sense::illegal_request(Asc::TOKEN_UNKNOWN));
        self.tokens.ranges(token, now_ms).unwrap_or(unknown).map(|_ranges| ())
    }

    /// Deletes a token at the initiator's request.
    pub fn delete_token(&mut self, token: &RodToken) {
        self.tokens.delete(token);
    }

    /// Stops the third-party copies started by the nexuses that match `which`, before their next read or
    /// write.
    pub(super) fn end_copies_of(&mut self, which: impl Fn(NexusId) -> bool) {
        self.aborts += 1;
        let all = self.nexuses.iter_mut().filter(|(id, _)| which(**id));
        all.for_each(|(_, attached)| attached.aborts = self.aborts);
    }

    fn end_copy(&mut self, task: TaskId, result: Result<(), Completion>, token: Option<RodToken>) -> Step {
        let step = self.copy_ended(task, result, token);
        self.track_step(task, step)
    }

    fn copy_ended(&mut self, task: TaskId, result: Result<(), Completion>, token: Option<RodToken>) -> Step {
        let aborted = self.tasks.end_medium(task).unwrap_or(true);
        let completion = match result {
            Ok(()) => Completion::good(),
            Err(completion) => completion,
        };
        let step = self.with_sense_format(if aborted { Step::Aborted } else { Step::Done(completion) });
        let (status, completion) = match &step {
            Step::Done(completion) if completion.status == Status::Good => {
                (CopyStatus::Completed, completion)
            }
            Step::Done(completion) => (CopyStatus::Failed, completion),
            _ => {
                // Record an aborted copy as failed, even if all its data was copied.
                let failed = Completion::without_data(Status::TaskAborted);
                self.copies.end(task, CopyStatus::Failed, failed.status, Vec::new(), None);
                return step;
            }
        };
        if completion.status == Status::Busy {
            // Discard the copy's status record, because BUSY means that the copy never started.
            self.copies.discard(task);
            return step;
        }
        let sense = completion.sense.as_ref().map(|sense| sense.encode(completion.sense_format));
        self.copies.end(task, status, completion.status, sense.unwrap_or_default(), token);
        step
    }
}

impl From<CopyTotals> for TransferCount {
    fn from(totals: CopyTotals) -> Self {
        Self { status: CopyStatus::InProgress, segments: totals.segments, bytes: totals.bytes }
    }
}
