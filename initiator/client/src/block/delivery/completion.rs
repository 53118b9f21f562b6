//! Handles the status of a command: completes its request, sends it again, or fails it.

use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::scsi::Asc;

use super::job::{PendingCommand, PieceState};
use super::policy::Mode;
use super::shape::Piece;
use super::verdict::{Backoff, Verdict, classify};
use super::{CommandId, Ended, PolicyEvent, RequestId, RetryQueue, safeguard_enabled};
use crate::block::io::{Cause, Io};
use crate::limits::{BUSY_PAUSE_MAX, BUSY_PAUSE_MIN, TRIES_MAX};

impl RetryQueue {
    /// Handles the result of a SCSI command. Ignores a command that is no longer listed as in flight, because
    /// its request has already been handled.
    pub fn handle_end(&mut self, command: CommandId, ended: Ended, now: Instant) {
        let deferred = ended.deferred_error();
        let failed_sync = self.is_failed_sync(command, &ended);
        self.process_command_result(command, ended, now);
        if failed_sync {
            self.handle_failed_sync();
        }
        if let Some(sense) = deferred {
            self.handle_deferred_error(sense);
        }
        self.fail_if_replaced(now);
        self.unblock();
    }

    /// Handles the result of a flush that was sent outside this queue, which may show that writes are lost.
    pub(crate) fn handle_flush_end(&mut self, ended: &Ended) {
        if ended.is_failed_sync(false) {
            self.handle_failed_sync();
        }
    }

    /// Whether `command` was to make data durable, and may have lost cached writes instead.
    fn is_failed_sync(&self, command: CommandId, ended: &Ended) -> bool {
        if !ended.is_failed_sync(false) {
            return false;
        }
        let mut flights = self.jobs.values().flat_map(|job| &job.pending_commands);
        flights.find(|flight| flight.place == PieceState::Sent(command)).is_some_and(|flight| {
            matches!(flight.piece, Piece::Flush)
                || flight.piece.has_force_unit_access() && !flight.reads_back && ended.is_failed_sync(true)
        })
    }

    fn process_command_result(&mut self, command: CommandId, ended: Ended, now: Instant) {
        let Ok(at) = self.commands.binary_search_by_key(&command, |(command, ..)| *command) else { return };
        let Some((_, id, cost)) = self.commands.remove(at) else { return };
        self.replay.in_flight -= cost;
        let predates_cache_loss = self.predates_cache_loss(command) && safeguard_enabled!(self, Resend);
        let is_held = self.policy.is_some() && !matches!(self.mode, Mode::Open(_));
        let can_replay = self.has_unflushed_entries();
        let block_len = self.shape.geometry.block_len;
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let place = PieceState::Sent(command);
        let Some(index) = job.pending_commands.iter().position(|flight| flight.place == place) else {
            return;
        };
        let Some(flight) = job.pending_commands.get_mut(index) else { return };
        flight.aborting = false;
        let read_len = match (&flight.piece, flight.reads_back) {
            (Piece::CompareAndWrite { .. }, false) => 0,
            (piece, _) => piece.read_len(block_len),
        };
        let probe = Piece::Read { lba: 0, blocks: 0 };
        let classified = if flight.reads_back { &probe } else { &flight.piece };
        match classify(classified, read_len, ended) {
            // Resend the command although it succeeded, because it may have run on a different logical unit,
            // or the device may since have lost its write cache.
            Verdict::Done(_) if self.identity_unconfirmed || predates_cache_loss => {
                self.resend(id, index, true)
            }
            Verdict::Failed { cause: Cause::Miscompare { .. }, .. } if self.identity_unconfirmed => {
                self.resend(id, index, false);
            }
            // Requeue a read that completes while I/O is suspended, because this node may have been fenced.
            // Write Exclusive reservations (types 1 and 7) still allow a fenced node to read, so the read may
            // have returned the new owner's data.
            Verdict::Done(_) if is_held && matches!(flight.piece, Piece::Read { .. }) => {
                self.resend(id, index, false)
            }
            Verdict::Done(data) => self.done(id, index, data, now),
            // Retry a failed flush after the replay that `handle_failed_sync` starts.
            Verdict::Failed { cause, .. }
                if matches!(flight.piece, Piece::Flush)
                    && can_replay
                    && !job.internal
                    && cause.is_storage_failure() =>
            {
                self.resend(id, index, false);
            }
            Verdict::Retry { backoff, maybe_done, cause } => {
                flight.tries += 1;
                if flight.tries > TRIES_MAX && backoff != Backoff::UntilDeadline {
                    let maybe_done = maybe_done || flight.maybe_done;
                    return self.failed(id, index, cause, maybe_done);
                }
                let until = (backoff != Backoff::Immediate).then(|| now + pause(flight.tries));
                flight.place = PieceState::Waiting(until);
                note_maybe_done(flight, maybe_done && safeguard_enabled!(self, ReadBack));
                self.requeue(id, until);
            }
            Verdict::Attention(asc) => {
                flight.place = PieceState::Waiting(None);
                self.requeue(id, None);
                self.attention(asc, Some(command), now);
            }
            Verdict::NoWriteSame => {
                // Redo the whole request with WRITE commands, so that it never mixes WRITE SAME and WRITE.
                job.pending_commands.remove(index);
                job.pending_commands.retain(|flight| {
                    !matches!((&flight.piece, flight.place), (Piece::Zero { .. }, PieceState::Waiting(_)))
                });
                if !std::mem::replace(&mut job.splitter.plain_zeroes, true) {
                    job.splitter.rewind();
                }
                self.shape.write_same = false;
                self.requeue(id, None);
            }
            Verdict::Failed { cause, maybe_done } => {
                let conflict = matches!(cause, Cause::ReservationConflict);
                let failure_asc = cause.asc();
                // If the logical unit is gone, suspend I/O until the LUN has been probed again, because a
                // different logical unit may take its place.
                let absent = failure_asc == Some(Asc::LOGICAL_UNIT_NOT_SUPPORTED);
                self.identity_unconfirmed |= absent;
                self.probe_wanted |= absent || failure_asc == Some(Asc::LBA_OUT_OF_RANGE);
                let maybe_done = maybe_done || flight.maybe_done;
                self.failed(id, index, cause, maybe_done);
                if conflict {
                    self.consult_policy(PolicyEvent::Conflict, now);
                }
            }
        }
    }

    /// Queues command `index` of request `id` to be sent again, because its status cannot be trusted.
    fn resend(&mut self, id: RequestId, index: usize, maybe_done: bool) {
        let Some(flight) = self.jobs.get_mut(&id).and_then(|job| job.pending_commands.get_mut(index)) else {
            return;
        };
        flight.place = PieceState::Waiting(None);
        note_maybe_done(flight, maybe_done);
        self.requeue(id, None);
    }

    fn done(&mut self, id: RequestId, index: usize, data: Bytes, now: Instant) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(flight) = job.pending_commands.get_mut(index) else { return };
        if flight.reads_back {
            let Piece::CompareAndWrite { expected, data: wanted, force_unit_access, .. } = &mut flight.piece
            else {
                return;
            };
            (flight.reads_back, flight.maybe_done) = (false, false);
            if data != *wanted {
                if data == *expected {
                    flight.place = PieceState::Waiting(None);
                    return self.requeue(id, None);
                }
                return self.failed(id, index, Cause::InDoubt, true);
            }
            // The blocks contain the new data, so the COMPARE AND WRITE executed. Treat it as a write without
            // FUA, because the data may have been read from the cache and still need a flush.
            (job.known_executed, *force_unit_access) = (true, false);
        }
        let (flight, is_internal) = (job.pending_commands.swap_remove(index), job.internal);
        if is_internal {
            self.extend_deadlines(now);
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        match &flight.piece {
            Piece::Read { .. } => job.keep(flight.at, data),
            Piece::Flush => self.retire(flight.covers),
            piece => {
                job.touched = true;
                self.record(piece);
            }
        }
        let replays = self.replays();
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if matches!(job.io, Io::Flush) && job.cache_lost {
            job.fail(Cause::CacheLost, true);
        }
        if job.failure.is_none() && job.is_done(&self.shape) {
            let is_unflushed = match job.io {
                Io::Read { offset, .. } => offset < self.replay.shared_end,
                _ => job.io.changes_data() && !job.io.is_durable() && !replays,
            };
            if is_unflushed {
                self.cache.handle_change(1);
            }
            let read = job.take_read();
            return self.answer(id, Ok(read));
        }
        self.requeue(id, None);
    }

    fn failed(&mut self, id: RequestId, index: usize, cause: Cause, maybe_done: bool) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.pending_commands.remove(index);
        job.fail(cause, maybe_done);
        self.complete_if_failed(id);
    }

    /// Queues a request that has commands left to send or retry. If `until` is given, the request is delayed
    /// until that time.
    fn requeue(&mut self, id: RequestId, until: Option<Instant>) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if job.failure.is_some() {
            let cause = Cause::Closed;
            job.fail(cause, false);
            return self.complete_if_failed(id);
        }
        match until {
            Some(until) => {
                self.timers.insert((until, id));
            }
            None if !job.queued => {
                job.queued = true;
                self.ready.push_back(id);
            }
            None => {}
        }
    }
}

/// Records that an earlier attempt may have executed. For COMPARE AND WRITE, the blocks must then be read to
/// find out whether it did.
pub(super) const fn note_maybe_done(flight: &mut PendingCommand, maybe_done: bool) {
    flight.maybe_done |= maybe_done;
    if maybe_done && matches!(flight.piece, Piece::CompareAndWrite { .. }) {
        flight.reads_back = true;
    }
}

fn pause(tries: u32) -> Duration {
    BUSY_PAUSE_MIN.saturating_mul(1 << tries.saturating_sub(1).min(16)).min(BUSY_PAUSE_MAX)
}
