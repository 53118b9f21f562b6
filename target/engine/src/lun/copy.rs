//! The copy manager: executes third-party copies between the logical units that a session can see (SPC-4
//! §5.16).
//!
//! Data is read from the source and written to the destination one chunk at a time. Each read or write is a
//! *leg*: an internal task that its logical unit checks like a command. [`crate::device::copy`] explains why
//! no write lands after its nexus is fenced or its commands are aborted. Holes are preserved. Each copy holds
//! one chunk of memory, and the number of copies is limited.
//!
//! All logical units are resolved before any data is copied, so a list that names a missing one copies
//! nothing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use lunkeep_common::scsi::designator::Designation;
use lunkeep_common::scsi::third_party_copy::rod::rod_type;
use lunkeep_common::scsi::third_party_copy::{
    CscdId, ExtendedCopyList, RodToken, Segment, WriteUsingTokenList,
};
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use lunkeep_common::name::InitiatorPort;
use tokio::sync::Semaphore;

use super::admission::unless_aborted;
use super::context::now_ms;
use super::request;
use super::unit::Unit;
use crate::device::copy::copy_aborted;
use crate::device::copy::pieces::{self, Piece};
use crate::device::{
    Completion, Copy, CopyIo, CopyPass, CopyTotals, LogicalUnit, MediaFailure, MediaOp, MediaReply, NexusId,
    Step, TaskId,
};
use crate::limits::{COPY_CHUNK, WRITE_SAME_LEN_MAX};
use crate::tasks;

/// The session that requested a copy.
pub(crate) struct Origin {
    pub(crate) nexus: NexusId,
    pub(crate) initiator: InitiatorPort,
    /// The logical units visible to the initiator.
    pub(crate) units: Vec<Arc<Unit>>,
    /// Limits the session's concurrent copies.
    pub(crate) copies: Arc<Semaphore>,
}

/// Starts a copy, which completes `task` when it ends.
pub(crate) fn start(origin: Origin, unit: &Arc<Unit>, task: TaskId, copy: Copy) {
    let mut manager = Manager { origin, unit: unit.clone(), task, totals: CopyTotals::default() };
    if let Copy::MakeToken(list) = &copy {
        let mut random = [0; 40];
        return match getrandom::fill(&mut random) {
            Ok(()) => manager.finish(|unit| unit.make_token(task, list, &random, now_ms())),
            Err(error) => {
                tracing::error!(%error, "cannot get random bytes for a token");
                let sense = Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE);
                manager.end(Err(Completion::check_condition(sense)));
            }
        };
    }
    let own = manager.origin.copies.clone().try_acquire_owned();
    let (Ok(own), Ok(permit)) = (own, unit.context.copies.clone().try_acquire_owned()) else {
        return manager.end(Err(Completion::without_data(Status::Busy)));
    };
    unit.context.tasks.spawn(tasks::boxed(async move {
        let result = match copy {
            Copy::Segments(list) => manager.copy_segments(&list).await,
            Copy::UseToken(list) => manager.use_token(&list).await,
            Copy::MakeToken(_) => Ok(()),
        };
        drop((own, permit));
        manager.end(result);
    }));
}

/// The state of one copy.
struct Manager {
    origin: Origin,
    /// The logical unit that received the command.
    unit: Arc<Unit>,
    task: TaskId,
    totals: CopyTotals,
}

/// A source or destination logical unit, with the copy's permission to access it.
#[derive(Clone)]
struct Operand {
    unit: Arc<Unit>,
    pass: CopyPass,
}

/// Why a copy stopped.
enum Stop {
    /// The command was aborted or fenced.
    Ended,
    /// The source rejected or failed a read.
    Source(Completion),
    /// The destination rejected or failed a write.
    Destination(Completion),
}

/// The result of reading from the source.
enum ReadResult {
    Data(Bytes),
    Hole(u64),
}

impl Manager {
    fn end(&self, result: Result<(), Completion>) {
        self.finish(|unit| unit.copy_done(self.task, self.totals, result));
    }

    /// Runs `last`, the command's final state machine step. Then notifies any fence or abort that is waiting
    /// for the command, and sends the response, if any.
    fn finish(&self, last: impl FnOnce(&mut LogicalUnit) -> Step) {
        self.unit.with(last, |step| {
            self.unit.notify_io_ended(self.task);
            if let Step::Done(completion) = step {
                self.unit.complete(self.origin.nexus, self.task, completion);
            }
        });
    }

    async fn copy_segments(&mut self, list: &ExtendedCopyList) -> Result<(), Completion> {
        let (mut plan, mut entered) = (Vec::new(), HashMap::new());
        for (number, segment) in (0..).zip(&list.segments) {
            plan.push((number, self.plan(list, segment, number, &mut entered)?));
        }
        for (number, planned) in plan {
            if let Some((from, to, piece)) = planned {
                let copied = self.copy(&from, &to, piece, None).await;
                // Report every source or destination failure as THIRD PARTY DEVICE FAILURE (SPC-4 §5.16.7.4).
                copied.map_err(|stop| {
                    self.log(&stop);
                    copy_aborted(Asc::THIRD_PARTY_DEVICE_FAILURE, number)
                })?;
            }
            self.totals.segments += 1;
        }
        Ok(())
    }

    /// Resolves a segment's source, destination and range. Returns `None` if it copies nothing.
    fn plan(
        &self,
        list: &ExtendedCopyList,
        segment: &Segment,
        number: u16,
        entered: &mut HashMap<u16, Operand>,
    ) -> Result<Option<(Operand, Operand, Piece)>, Completion> {
        // Each operand is resolved only once, however many segments use it.
        let mut operand = |id: CscdId| {
            if let Some(known) = entered.get(&id.0) {
                return Ok(known.clone());
            }
            let found = self.operand(list, id, number)?;
            entered.insert(id.0, found.clone());
            Ok(found)
        };
        let (from, to) = (operand(segment.source)?, operand(segment.destination)?);
        let piece = pieces::of_segment(segment, &from.pass.medium, &to.pass.medium);
        let piece = piece.map_err(|asc| copy_aborted(asc, number))?;
        Ok(piece.map(|piece| (from, to, piece)))
    }

    /// Resolves a CSCD descriptor ID among the logical units that the session can see.
    fn operand(&self, list: &ExtendedCopyList, id: CscdId, segment: u16) -> Result<Operand, Completion> {
        let aborted = |asc| copy_aborted(asc, segment);
        let not_reachable = || aborted(Asc::COPY_TARGET_DEVICE_NOT_REACHABLE);
        if id == CscdId::OWN {
            return self.enter(&self.unit).ok_or_else(not_reachable);
        }
        let cscd = list.cscds.get(usize::from(id.0)).ok_or_else(|| aborted(Asc::UNREACHABLE_COPY_TARGET))?;
        if cscd.device_type != 0 {
            return Err(aborted(Asc::INCORRECT_COPY_TARGET_DEVICE_TYPE));
        }
        let unit = self.named(&cscd.designation).ok_or_else(not_reachable)?;
        let operand = self.enter(&unit).ok_or_else(not_reachable)?;
        if cscd.block_len != 0 && cscd.block_len != operand.pass.medium.logical_block {
            // Point at the descriptor's DISK BLOCK LENGTH field.
            let sense = Sense::invalid_field_in_parameter_list(16 + 32 * id.0 + 29, None);
            return Err(Completion::check_condition(sense));
        }
        Ok(operand)
    }

    fn named(&self, name: &Designation) -> Option<Arc<Unit>> {
        self.origin.units.iter().find(|unit| unit.lock().is_named(name)).cloned()
    }

    fn enter(&self, unit: &Arc<Unit>) -> Option<Operand> {
        let pass = unit.lock().join_copy(self.origin.nexus)?;
        Some(Operand { unit: unit.clone(), pass })
    }

    async fn use_token(&mut self, list: &WriteUsingTokenList) -> Result<(), Completion> {
        let Some(to) = self.enter(&self.unit) else {
            return Err(copy_aborted(Asc::COPY_TARGET_DEVICE_NOT_REACHABLE, 0));
        };
        let ranges = pieces::of_ranges(&to.pass.medium, &list.ranges);
        if list.token.rod_type() == rod_type::BLOCK_DEVICE_ZERO {
            for (offset, len) in ranges {
                self.zero(&to, offset, len).await.map_err(|stop| self.token_failure(stop))?;
            }
            return Ok(());
        }
        let unknown = || Completion::check_condition(Sense::illegal_request(Asc::TOKEN_UNKNOWN));
        let name = list.token.creator().get(4..28).and_then(Designation::decode);
        let (name, _) = name.ok_or_else(unknown)?;
        // A token is valid only in sessions that can see its logical unit.
        let from = self.named(&name).and_then(|unit| self.enter(&unit)).ok_or_else(unknown)?;
        let rod = from.unit.lock().token_ranges(&list.token, now_ms()).ok_or_else(unknown)?;
        let rod = rod.map_err(Completion::check_condition)?;
        let result = self.copy_rod(&from, &rod, &to, &ranges, list).await;
        if list.delete_token {
            from.unit.lock().delete_token(&list.token);
        }
        result
    }

    async fn copy_rod(
        &mut self,
        from: &Operand,
        rod: &[(u64, u64)],
        to: &Operand,
        ranges: &[(u64, u64)],
        list: &WriteUsingTokenList,
    ) -> Result<(), Completion> {
        let total = |ranges: &[(u64, u64)]| ranges.iter().map(|(_, len)| len).sum::<u64>();
        let invalid =
            |byte| Err(Completion::check_condition(Sense::invalid_field_in_parameter_list(byte, None)));
        let skip = list.offset.checked_mul(to.pass.medium.logical_block.into());
        // On an overrun, point at OFFSET INTO ROD (byte 8) or at the range descriptors (byte 536).
        let Some(skip) = skip.filter(|skip| *skip <= total(rod)) else { return invalid(8) };
        let pieces = pieces::of_rod(rod, skip, ranges);
        let granule = granule(from, to);
        let whole = |piece: &Piece| piece.len.is_multiple_of(granule);
        if total(ranges) > total(rod) - skip || !pieces.iter().all(whole) {
            return invalid(536);
        }
        for piece in pieces {
            let copied = self.copy(from, to, piece, Some(&list.token)).await;
            copied.map_err(|stop| self.token_failure(stop))?;
        }
        Ok(())
    }

    /// Builds the response to a failed WRITE USING TOKEN. A destination error is normally returned unchanged.
    /// If some data was already copied, a status without sense data (such as RESERVATION CONFLICT) would
    /// wrongly imply that nothing was written, so COPY ABORTED is returned instead.
    fn token_failure(&self, stop: Stop) -> Completion {
        self.log(&stop);
        let failed = copy_aborted(Asc::THIRD_PARTY_DEVICE_FAILURE, 0);
        match stop {
            Stop::Ended => failed,
            Stop::Source(completion) => {
                let token =
                    completion.sense.as_ref().is_some_and(|sense| sense.asc.code == Asc::TOKEN_REVOKED.code);
                if token { completion } else { failed }
            }
            Stop::Destination(completion) if completion.sense.is_some() || self.totals.bytes == 0 => {
                completion
            }
            Stop::Destination(_) => failed,
        }
    }

    /// Logs why the copy stopped, since the response to the initiator may not give the cause.
    fn log(&self, stop: &Stop) {
        let initiator = &self.origin.initiator;
        let (who, completion) = match stop {
            Stop::Ended => return tracing::info!(%initiator, "a third-party copy was stopped"),
            Stop::Source(completion) => ("source", completion),
            Stop::Destination(completion) => ("destination", completion),
        };
        let (status, sense) = (completion.status, completion.sense.as_ref().map(ToString::to_string));
        tracing::info!(%initiator, who, %status, sense, "a third-party copy was refused or failed");
    }

    /// Checks, before each chunk, that the command may continue.
    fn may_read(&self) -> Result<(), Stop> {
        let goes_on = self.unit.lock().copy_reads(self.task, self.totals);
        if goes_on { Ok(()) } else { Err(Stop::Ended) }
    }

    /// Waits until the rate limits of the source or destination `operand` allow `bytes`, unless the command
    /// is aborted first.
    async fn throttle(&self, operand: &Operand, bytes: u64) -> Result<(), Stop> {
        if !operand.unit.throttle.is_enabled() {
            return Ok(());
        }
        self.may_read()?;
        let passes = operand.unit.throttle.pass(bytes);
        unless_aborted(&self.unit, Some(self.task), passes).await.map_err(|_| Stop::Ended)
    }

    /// Performs one write to the copy's destination, unless the command was aborted or fenced.
    async fn write(&mut self, to: &Operand, leg: CopyIo) -> Result<(), Stop> {
        // Wait for the rate limit and for backups before calling `copy_writes`. After that call, a fence must wait
        // for this command.
        let bytes = if let CopyIo::Write { data, .. } = &leg { data.len() as u64 } else { 0 };
        self.throttle(to, bytes).await?;
        let (offset, len) = leg.extent();
        let range = offset..offset + len;
        if to.unit.captures.delays(&range) {
            self.may_read()?;
            let preserved = to.unit.captures.preserve(std::slice::from_ref(&range));
            unless_aborted(&self.unit, Some(self.task), preserved).await.map_err(|_| Stop::Ended)?;
        }
        let goes_on = self.unit.lock().copy_writes(self.task);
        if !goes_on {
            return Err(Stop::Ended);
        }

        self.leg(to, leg).await.map_err(Stop::Destination)?;
        self.totals.bytes += len;
        Ok(())
    }

    async fn copy(
        &mut self,
        from: &Operand,
        to: &Operand,
        piece: Piece,
        token: Option<&RodToken>,
    ) -> Result<(), Stop> {
        let Piece { from: source, to: destination, len } = piece;
        // Copy backwards if a forward copy within one medium would overwrite its own source.
        let overlaps = Arc::ptr_eq(&from.unit, &to.unit) && (source + 1..source + len).contains(&destination);
        let mut done = 0;
        while done < len {
            self.may_read()?;
            let left = len - done;
            let (at, found) = if overlaps {
                let chunk = left.min(COPY_CHUNK.into());
                (left - chunk, ReadResult::Data(self.read_all(from, source + left - chunk, chunk).await?))
            } else {
                let most = left.min(WRITE_SAME_LEN_MAX.into());
                (done, self.read(from, source + done, most, granule(from, to)).await?)
            };
            if let Some(token) = token {
                let valid = from.unit.lock().check_token(token, now_ms());
                valid.map_err(|sense| Stop::Source(Completion::check_condition(sense)))?;
            }
            let (leg, moved) = match found {
                ReadResult::Hole(len) => (CopyIo::Zero { offset: destination + at, len }, len),
                ReadResult::Data(data) => {
                    let len = data.len() as u64;
                    (CopyIo::Write { offset: destination + at, data }, len)
                }
            };
            self.write(to, leg).await?;
            done += moved;
        }
        Ok(())
    }

    async fn zero(&mut self, to: &Operand, offset: u64, len: u64) -> Result<(), Stop> {
        let mut done = 0;
        while done < len {
            self.may_read()?;
            let part = (len - done).min(WRITE_SAME_LEN_MAX.into());
            self.write(to, CopyIo::Zero { offset: offset + done, len: part }).await?;
            done += part;
        }
        Ok(())
    }

    /// Reads the run of data, or the hole, at the start of a range. The result's length is a multiple of
    /// `granule`.
    async fn read(&self, from: &Operand, offset: u64, len: u64, granule: u64) -> Result<ReadResult, Stop> {
        let granule = u32::try_from(granule).unwrap_or(COPY_CHUNK);
        self.throttle(from, len.min(COPY_CHUNK.into())).await?;
        match self.leg(from, CopyIo::Read { offset, len, granule }).await {
            Ok(Some(MediaReply::Data(data))) if !data.is_empty() => Ok(ReadResult::Data(data)),
            Ok(Some(MediaReply::Hole(len))) if len > 0 => Ok(ReadResult::Hole(len)),
            Ok(_) => {
                let sense = Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE);
                Err(Stop::Source(Completion::check_condition(sense)))
            }
            Err(completion) => Err(Stop::Source(completion)),
        }
    }

    /// Reads a whole range of at most one chunk, filling holes with zeros.
    async fn read_all(&self, from: &Operand, offset: u64, len: u64) -> Result<Bytes, Stop> {
        let mut all = BytesMut::new();
        while (all.len() as u64) < len {
            let done = all.len() as u64;
            match self.read(from, offset + done, len - done, granule(from, from)).await? {
                ReadResult::Data(data) => all.extend_from_slice(&data),
                ReadResult::Hole(hole) => all.resize(all.len() + usize::try_from(hole).unwrap_or(0), 0),
            }
        }
        Ok(all.freeze())
    }

    /// Executes one read or write of the copy (a leg). For a read, returns the data or hole.
    ///
    /// # Errors
    /// Returns the completion that an equivalent command would get.
    async fn leg(&self, operand: &Operand, leg: CopyIo) -> Result<Option<MediaReply>, Completion> {
        let task = self.unit.context.internal_task();
        let unit = &operand.unit;
        let mut step = unit.lock().begin_copy_io(task, &operand.pass, leg);
        unit.change_attachments(|_| ());
        let mut found = None;
        loop {
            step = match step {
                Step::Media(op) => {
                    let result = match run(unit, task, op).await {
                        Ok(reply @ (MediaReply::Data(_) | MediaReply::Hole(_))) => {
                            found = Some(reply);
                            Ok(MediaReply::Done)
                        }
                        other => other,
                    };
                    let next = unit.lock().media_done(task, result);
                    unit.notify_io_ended(task);
                    next
                }
                Step::Done(completion) if completion.status == Status::Good => return Ok(found),
                Step::Done(completion) => return Err(completion),
                // Any other step means that the copy's task on the source or destination unit was aborted.
                _ => return Err(copy_aborted(Asc::THIRD_PARTY_DEVICE_FAILURE, 0)),
            };
        }
    }
}

/// The larger of the two logical block sizes, in bytes.
fn granule(from: &Operand, to: &Operand) -> u64 {
    from.pass.medium.logical_block.max(to.pass.medium.logical_block).into()
}

/// Runs one media operation of a copy. It is not charged to the memory budget, because the number of copies
/// is limited.
async fn run(unit: &Arc<Unit>, task: TaskId, op: MediaOp) -> Result<MediaReply, MediaFailure> {
    request::run(unit, Some(task), op, Instant::now(), None).await.map_err(|error| {
        tracing::error!(%error, lun = %unit.health.label(), "I/O of a third-party copy failed");
        error.failure()
    })
}
