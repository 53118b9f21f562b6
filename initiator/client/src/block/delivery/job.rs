//! The state of one request: its outstanding pieces (one per SCSI command), the data read so far, and its
//! failure, if any.

use std::ops::Range;
use std::time::Instant;

use bytes::{Bytes, BytesMut};

use super::shape::{Piece, Shape, Splitter};
use super::{CommandId, RequestId};
use crate::block::io::{Cause, Io, IoError, Outcome, overlap};

/// The state of an outstanding piece (one SCSI command of a request).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PieceState {
    /// Queued locally, with an optional retry time.
    Waiting(Option<Instant>),
    /// In flight at the target.
    Sent(CommandId),
    /// Sent on a session that was lost, so the target may still be executing it.
    Orphaned,
}

/// One SCSI command of a request, from its first attempt until it completes.
#[derive(Clone, Debug)]
pub(super) struct PendingCommand {
    /// Byte offset within the request.
    pub(super) at: u64,
    pub(super) piece: Piece,
    pub(super) place: PieceState,
    pub(super) tries: u32,
    /// An earlier attempt may have executed, at least in part.
    pub(super) maybe_done: bool,
    /// Send a READ in place of this COMPARE AND WRITE, to find out whether an earlier attempt executed.
    pub(super) reads_back: bool,
    /// ABORT TASK was requested.
    pub(super) aborting: bool,
    /// For a flush, the sequence number (`Cache::acknowledged`) of the last write that it makes durable.
    pub(super) covers: u64,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) io: Io,
    /// Submission sequence number.
    pub(super) number: u64,
    pub(super) deadline: Instant,
    /// When to drop the session if ABORT TASK has not ended the request's commands.
    pub(super) give_up: Option<Instant>,
    pub(super) splitter: Splitter,
    pub(super) pending_commands: Vec<PendingCommand>,
    /// Number of older, unfinished requests that write to the same blocks.
    pub(super) waits_for: usize,
    /// Newer requests that write to the same blocks, and so wait for this request to finish.
    pub(super) blocks: Vec<RequestId>,
    pub(super) changes: Vec<Range<u64>>,
    pub(super) queued: bool,
    /// At least one of the request's commands has modified data.
    pub(super) touched: bool,
    /// The final SYNCHRONIZE CACHE, which emulates FUA for this request, has been issued.
    flush_after: bool,
    /// A command without FUA was issued, so its data may be only in the device's cache.
    cached: bool,
    /// This request is a COMPARE AND WRITE that is known to have executed: it returned GOOD, or its new data
    /// was read back. If the device may then have lost its cache, the blocks are read to check that the data
    /// survived.
    pub(super) known_executed: bool,
    /// The cache may have been lost while an attempt was in doubt. Reading the blocks back then no longer proves
    /// that a COMPARE AND WRITE never executed, and another node may have seen its data.
    may_be_undone: bool,
    pub(super) failure: Option<Failure>,
    /// The caller has dropped the request.
    pub(super) abandoned: bool,
    /// The request was issued internally by the `replay` module, rather than by a caller.
    pub(super) internal: bool,
    /// This request is a flush, and the device may have lost writes that the flush should make durable.
    pub(super) cache_lost: bool,
    read: BytesMut,
    whole: Bytes,
}

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) cause: Cause,
    pub(super) maybe_done: bool,
}

impl Job {
    pub(super) fn new(io: Io, number: u64, deadline: Instant) -> Self {
        let changes = io.changes();
        Self {
            io,
            number,
            deadline,
            give_up: None,
            splitter: Splitter::default(),
            pending_commands: Vec::new(),
            waits_for: 0,
            blocks: Vec::new(),
            changes,
            queued: false,
            touched: false,
            flush_after: false,
            cached: false,
            known_executed: false,
            may_be_undone: false,
            failure: None,
            abandoned: false,
            internal: false,
            cache_lost: false,
            read: BytesMut::new(),
            whole: Bytes::new(),
        }
    }

    pub(super) fn overlaps(&self, ranges: &[Range<u64>]) -> bool {
        overlap(&self.changes, ranges)
    }

    /// Returns the request's next SCSI command that can be sent now. Retries come before new commands.
    pub(super) fn next(&mut self, shape: &Shape, now: Instant) -> Option<&mut PendingCommand> {
        let ready = |flight: &PendingCommand| matches!(flight.place, PieceState::Waiting(until) if until.is_none_or(|at| at <= now));
        let index = match self.pending_commands.iter().position(ready) {
            Some(index) => index,
            None => {
                let (at, piece) = self.begin(shape)?;
                // If this COMPARE AND WRITE already executed before the device restarted, read its blocks
                // back first to see whether the write survived.
                let doubtful = self.known_executed && matches!(piece, Piece::CompareAndWrite { .. });
                self.pending_commands.push(PendingCommand {
                    at,
                    piece,
                    place: PieceState::Waiting(None),
                    tries: 0,
                    maybe_done: doubtful,
                    reads_back: doubtful,
                    aborting: false,
                    covers: 0,
                });
                self.pending_commands.len() - 1
            }
        };
        self.pending_commands.get_mut(index)
    }

    /// Whether the request needs a final SYNCHRONIZE CACHE to be durable. This depends on the commands
    /// actually sent, because the device's FUA support can change during a request. A COMPARE AND WRITE that
    /// was confirmed by reading its blocks back also needs the flush, because the read may have come from the
    /// cache.
    fn flushes_after(&self, shape: &Shape) -> bool {
        self.io.is_durable() && (self.cached || self.known_executed) && shape.geometry.volatile_cache
    }

    fn begin(&mut self, shape: &Shape) -> Option<(u64, Piece)> {
        if let Some((at, piece)) = self.splitter.next(&self.io, shape) {
            self.cached |= !piece.has_force_unit_access();
            return Some((at, piece));
        }
        let flushes = self.flushes_after(shape);
        if !self.pending_commands.is_empty() || self.flush_after || !flushes {
            return None;
        }
        self.flush_after = true;
        Some((0, Piece::Flush))
    }

    /// Whether [`Job::next`] would return a command to send.
    pub(super) fn has_next(&self, shape: &Shape, now: Instant) -> bool {
        let ready = |flight: &PendingCommand| matches!(flight.place, PieceState::Waiting(until) if until.is_none_or(|at| at <= now));
        let flushes = self.flushes_after(shape);
        let flush = self.pending_commands.is_empty() && !self.flush_after && flushes;
        self.pending_commands.iter().any(ready) || !self.splitter.is_over() || flush
    }

    /// Whether all of the request's commands have completed, including any final flush.
    pub(super) fn is_done(&self, shape: &Shape) -> bool {
        let flushes = self.flushes_after(shape);
        self.splitter.is_over() && self.pending_commands.is_empty() && (self.flush_after || !flushes)
    }

    /// Stores the data from one READ command at byte offset `at` of the request's result.
    pub(super) fn keep(&mut self, at: u64, data: Bytes) {
        let Io::Read { len, .. } = self.io else { return };
        if data.len() as u64 == len {
            self.whole = data;
            return;
        }
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        if self.read.is_empty() {
            self.read.resize(len, 0);
        }
        let start = usize::try_from(at).unwrap_or(usize::MAX);
        if let Some(place) = self.read.get_mut(start..start.saturating_add(data.len())) {
            place.copy_from_slice(&data);
        }
    }

    /// Removes and returns the data that the completed request has read.
    pub(super) fn take_read(&mut self) -> Bytes {
        if self.read.is_empty() { std::mem::take(&mut self.whole) } else { self.read.split().freeze() }
    }

    /// Notes that the device may have lost its cache.
    pub(super) fn handle_cache_loss(&mut self) {
        let is_in_doubt = |flight: &PendingCommand| flight.maybe_done || flight.place == PieceState::Orphaned;
        self.may_be_undone |= self.pending_commands.iter().any(is_in_doubt);
    }

    /// Restarts the request from its beginning, because the device may have lost the data written so far.
    pub(super) fn rewind(&mut self) {
        if !self.touched {
            return;
        }
        self.flush_after = false;
        // Drop the queued commands, because the restarted request generates them again.
        self.pending_commands.retain(|flight| !matches!(flight.place, PieceState::Waiting(_)));
        let is_swap = |flight: &PendingCommand| matches!(flight.piece, Piece::CompareAndWrite { .. });
        self.known_executed |= matches!(self.io, Io::CompareAndWrite { .. });
        // Do not reissue a COMPARE AND WRITE that is still in flight, because the duplicate would miscompare.
        if !self.pending_commands.iter().any(is_swap) {
            self.splitter.rewind();
        }
    }

    /// Whether any of the request's commands is, or may be, in flight at the target.
    pub(super) fn is_in_flight(&self) -> bool {
        self.pending_commands.iter().any(|flight| !matches!(flight.place, PieceState::Waiting(_)))
    }

    /// Marks the request as failed with `cause`. A request that has already failed keeps its original cause.
    pub(super) fn fail(&mut self, cause: Cause, maybe_done: bool) {
        let failure = self.failure.get_or_insert(Failure { cause, maybe_done });
        failure.maybe_done |= maybe_done;
        self.drop_waiting();
    }

    /// Drops the request's queued commands. Sets `Failure::maybe_done` if an earlier attempt of a dropped
    /// command may have executed.
    fn drop_waiting(&mut self) {
        let mut maybe_done = false;
        self.pending_commands.retain(|flight| {
            let waits = matches!(flight.place, PieceState::Waiting(_));
            maybe_done |= waits && flight.maybe_done;
            !waits
        });
        if let Some(failure) = &mut self.failure {
            failure.maybe_done |= maybe_done;
        }
    }

    /// Builds the request's error. Commands still in flight count as possibly executed.
    pub(super) fn error(&self, cause: Cause, maybe_done: bool) -> IoError {
        let doubt = maybe_done
            || self.touched
            || self.may_be_undone
            || self.is_in_flight()
            || self.pending_commands.iter().any(|f| f.maybe_done);
        // Report a cache loss as `Outcome::Unknown`. `NotDone` means "safe to retry", and a retried flush
        // would succeed and hide the loss.
        let lost =
            matches!(cause, Cause::CacheLost) || matches!(self.io, Io::Flush) && cause.is_storage_failure();
        let outcome =
            if lost || doubt && self.io.changes_data() { Outcome::Unknown } else { Outcome::NotDone };
        IoError { request: self.io.name(), outcome, cause }
    }
}
