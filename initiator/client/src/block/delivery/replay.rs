//! Replay: keeps unflushed writes, and writes them again whenever the device may have lost its cache.
//!
//! This is safe only while no other initiator can write, so an exclusive claim turns replay on when the claim
//! is granted, and [`RetryQueue::fail`] turns it off. `tests/model/src/replay.rs` models the algorithm.
//!
//! * A deferred error, a failed flush and every new session count as a possible cache loss. New sessions
//!   count because a disconnect can drop the unit attention of a restart, and the cache identifier does not
//!   reveal every loss.
//! * A command that was in flight during a possible cache loss is sent again, whatever its status.
//! * Callers' requests, reads included, wait until the buffer is written and flushed.
//! * The first read of an exclusive claim waits for a flush. It could otherwise return the previous owner's
//!   unflushed data, which no replay can restore.
//! * COMPARE AND WRITE waits until its blocks are flushed. A replay therefore never writes older data
//!   over its result, even if its response was lost.
//! * Before a replay, even of an empty buffer, a sample of flushed blocks ([`Witnesses`]) is read back and
//!   must be unchanged.
//!
//! The reads of the witness blocks, the replayed writes and the flushes that limit the buffer's size run as
//! internal jobs, which are retried like ordinary jobs.

use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, SenseKey};
use tracing::{debug, warn};

use super::job::Job;
use super::policy::Mode;
use super::replay_buffer::{Content, ReplayBuffer};
use super::shape::{Piece, check};
use super::witnesses::Witnesses;
use super::{CommandId, RequestId, RetryQueue, safeguard_enabled};
use crate::block::io::{Cause, Event, Io};
use crate::limits::{REPLAY_BATCH_MAX, REPLAY_ENTRY_LEN};

/// The kind of claim on the LUN, which determines how unflushed data is protected.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClaimKind {
    /// Only this node can write to the LUN. Up to `replay_buffer` bytes of unflushed writes are kept for
    /// replay. `checks_content` is true if, after MEDIUM MAY HAVE CHANGED, the caller verifies that the LUN's
    /// content is unchanged before it resumes I/O.
    Exclusive { replay_buffer: u64, checks_content: bool },
    /// A shared claim. Writes are never replayed, because a replay could overwrite another node's newer
    /// write. `data_end` is the offset where user data ends and the on-disk locks begin. A read of user data
    /// is tracked like an unflushed write, because it may return data that another node has not flushed.
    Shared { data_end: u64 },
}

#[derive(Debug, Default)]
pub(super) struct Replay {
    /// The offset at which user data ends under [`ClaimKind::Shared`]. Zero without a shared claim.
    pub(super) shared_end: u64,
    /// The size limit of the replay buffer, in bytes. Zero turns replay off.
    limit: u64,
    buffer: ReplayBuffer,
    /// Whether this node has claimed the LUN exclusively. If so, `witnesses` keeps checksums of flushed
    /// blocks to detect a restore from backup, even if write replay is off.
    is_exclusive: bool,
    pub(super) witnesses: Witnesses,
    /// A flushed block no longer matches its checksum, so the LUN's content was replaced. Cleared when the
    /// LUN is claimed again.
    is_replaced: bool,
    /// Whether the claim code verifies the LUN's content after a medium change. See [`ClaimKind::Exclusive`].
    pub(super) checks_content: bool,
    /// The device's cache may hold unflushed writes from the LUN's previous owner.
    inherited: bool,
    /// A replay is in progress: callers' requests wait until the buffered writes are rewritten and flushed.
    active: bool,
    /// The number of times that `active` has changed.
    transitions: u64,
    /// The write sequence number (`Cache::acknowledged`) when the device last may have lost its cache.
    /// Buffered writes up to this number must be replayed.
    lost_at: u64,
    /// Commands up to this ID were sent before the most recent possible cache loss.
    suspect: u64,
    /// The number of replays that were interrupted since the last successful flush. Each interruption halves
    /// the batch size, so that the replay makes progress even on a flapping path.
    interruptions: u32,
    /// The space, in bytes, that the commands in flight will take in the replay buffer when they complete.
    pub(super) in_flight: u64,
    /// The unfinished requests that this module issued itself: reads that verify `witnesses`, replayed writes
    /// and flushes.
    pub(super) jobs: Vec<RequestId>,
    /// The callers' requests that are waiting for a write replay or a flush to finish.
    pub(super) blocked: Vec<RequestId>,
}

impl Replay {
    const fn set_active(&mut self, active: bool) {
        self.transitions += (self.active != active) as u64;
        self.active = active;
    }
}

/// The space, in bytes, that the command `piece` takes in the replay buffer. The space counts as used until
/// the next flush even if the data is overwritten, because a partly overwritten entry keeps its whole
/// allocation.
pub(super) fn cost(piece: &Piece) -> u64 {
    match piece {
        _ if piece.has_force_unit_access() => 0,
        Piece::Write { data, .. } | Piece::CompareAndWrite { data, .. } => {
            data.len() as u64 + REPLAY_ENTRY_LEN
        }
        Piece::Zero { .. } => REPLAY_ENTRY_LEN,
        Piece::Unmap { descriptors } => descriptors.len() as u64 * REPLAY_ENTRY_LEN,
        Piece::Read { .. } | Piece::Flush => 0,
    }
}

impl RetryQueue {
    /// Starts tracking unflushed writes after this node has claimed the LUN. Forgets all earlier writes, even
    /// if they were lost and no flush has reported the loss yet.
    pub(crate) fn begin_claim(&mut self, kind: ClaimKind) {
        self.stop_replay();
        self.cache.forget();
        let replay = &mut self.replay;
        (replay.is_exclusive, replay.witnesses) =
            (matches!(kind, ClaimKind::Exclusive { .. }), Witnesses::default());
        replay.is_replaced = false;
        replay.checks_content = matches!(kind, ClaimKind::Exclusive { checks_content: true, .. });
        (replay.limit, replay.inherited, replay.shared_end) = match kind {
            _ if !self.shape.geometry.volatile_cache => (0, false, 0),
            ClaimKind::Exclusive { replay_buffer, .. } => (replay_buffer, true, 0),
            ClaimKind::Shared { data_end } => (0, false, data_end),
        };
    }

    /// A seqlock-style counter that is incremented when a write replay starts and when it ends. A command
    /// that bypasses this queue may have seen stale data if the counter was odd or changed during the
    /// command.
    pub(crate) const fn replay_transitions(&self) -> u64 {
        self.replay.transitions
    }

    pub(super) const fn replays(&self) -> bool {
        self.replay.limit > 0
    }

    pub(super) fn has_unflushed_entries(&self) -> bool {
        !self.replay.buffer.is_empty()
    }

    /// Records a completed write in the replay buffer. Also adds its first block to `witnesses`, the blocks
    /// that are read back after an outage to detect a restore from backup.
    pub(super) fn record(&mut self, piece: &Piece) {
        let block_len = u64::from(self.shape.geometry.block_len);
        if let Piece::Write { lba, data, force_unit_access } = piece
            && self.replay.is_exclusive
        {
            let block = data.slice(..data.len().min(self.shape.geometry.block_len as usize));
            // Give a cached write the next sequence number, so that a flush that is already in flight does
            // not mark it durable. `Cache::acknowledged` reaches that number by the time the request
            // completes.
            let is_cached = self.shape.geometry.volatile_cache && !force_unit_access;
            self.replay.witnesses.written(
                lba * block_len,
                block,
                is_cached.then(|| self.cache.acknowledged() + 1),
            );
        }
        if !self.replays() {
            return;
        }
        let bytes = |lba: u64, len: u64| lba * block_len..lba * block_len + len;
        let blocks = |lba: u64, count: u32| bytes(lba, u64::from(count) * block_len);
        let position = self.cache.handle_change(cost(piece));
        let (removes, buffer) = (safeguard_enabled!(self, Supersede), &mut self.replay.buffer);
        match piece {
            Piece::Write { lba, data, force_unit_access: false }
            | Piece::CompareAndWrite { lba, data, force_unit_access: false, .. } => {
                buffer.insert(bytes(*lba, data.len() as u64), Content::Data(data.clone()), position);
            }
            Piece::Write { lba, data, .. } if removes => buffer.remove(&bytes(*lba, data.len() as u64)),
            Piece::Zero { lba, blocks: count, unmap } => {
                buffer.insert(blocks(*lba, *count), Content::Zeroes { may_unmap: *unmap }, position);
            }
            Piece::Unmap { descriptors } => {
                for range in descriptors {
                    buffer.insert(blocks(range.lba, range.blocks), Content::Unmapped, position);
                }
            }
            _ => {}
        }
    }

    /// Handles a successful flush of the writes up to sequence number `covers`, and drops the replay buffer
    /// entries that are now durable.
    pub(super) fn retire(&mut self, covers: u64) {
        let until = if safeguard_enabled!(self, Covers) { covers } else { u64::MAX };
        let replay = &mut self.replay;
        replay.buffer.retire(replay.lost_at, until);
        replay.witnesses.flushed(covers);
        (replay.interruptions, replay.inherited) = (0, false);
        replay.set_active(replay.active && !replay.buffer.is_empty());
        if !replay.active {
            self.cache.handle_flush(covers);
        }
    }

    /// Restarts all request timeouts when a replay makes progress. A replay can take long on a slow link or a
    /// rate-limited LUN.
    pub(super) fn extend_deadlines(&mut self, now: Instant) {
        let deadline = now + self.limits.request;
        // Extend the deadlines at most once every 1/16 of the request timeout, because a replay can have
        // thousands of requests to update.
        let is_due = self.deadlines.front().is_some_and(|(at, _)| *at + self.limits.request / 16 < deadline);
        if is_due && (self.replay.active || self.replay.witnesses.is_verifying()) {
            for (at, id) in &mut self.deadlines {
                *at = deadline;
                self.jobs.entry(*id).and_modify(|job| job.deadline = deadline);
            }
        }
    }

    /// Whether a command was sent before the last possible cache loss, which may have undone its effect.
    pub(super) const fn predates_cache_loss(&self, command: CommandId) -> bool {
        command.0 <= self.replay.suspect
    }

    /// Starts a replay after a possible cache loss. Returns false if replay is off.
    pub(super) fn start_replay(&mut self) -> bool {
        if safeguard_enabled!(self, Witnesses) {
            self.replay.witnesses.suspect();
        }
        if !self.replays() {
            return false;
        }
        let (lost_at, replay) = (self.cache.acknowledged(), &mut self.replay);
        replay.interruptions += u32::from(replay.active);
        (replay.lost_at, replay.suspect) = (lost_at, self.next_command);
        replay.set_active(!replay.buffer.is_empty());
        true
    }

    /// Disables write replay until the LUN is claimed again. If a replay was in progress, the next flush
    /// reports lost writes.
    pub(super) fn stop_replay(&mut self) {
        self.replay.buffer = ReplayBuffer::default();
        self.replay.limit = 0;
        if self.replay.active {
            self.replay.set_active(false);
            self.lose_writes();
        }
        for id in self.replay.jobs.clone() {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.fail(Cause::Closed, false);
            }
            self.complete_if_failed(id);
        }
    }

    /// Drops this module's internal requests after the session is lost. Any of their commands still running
    /// at the target are terminated by the next login or path failover.
    pub(super) fn drop_internal_jobs(&mut self) {
        for id in std::mem::take(&mut self.replay.jobs) {
            self.jobs.remove(&id);
            self.deadlines.retain(|&(_, other)| other != id);
        }
    }

    pub(super) fn internal_job_ended(&mut self, id: RequestId, io: &Io, result: Result<Bytes, Cause>) {
        self.replay.jobs.retain(|&other| other != id);
        let cause = match (io, result) {
            (Io::Read { offset, .. }, Ok(data)) => {
                self.replay.is_replaced |= !self.replay.witnesses.verify(*offset, &data);
                return;
            }
            (_, Ok(_)) => return,
            (_, Err(cause)) => cause,
        };
        // Ignore these errors: `start_internal_jobs` reissues the request, unless this node loses ownership
        // of the LUN.
        if self.identity_unconfirmed
            || matches!(cause, Cause::Deadline | Cause::Lost(_) | Cause::ReservationConflict)
        {
            return;
        }
        if let Io::Read { offset, len } = *io {
            // A read error does not show that the content was replaced, so stop checking this block.
            return self.replay.witnesses.forget(&(offset..offset + len));
        }
        // Give up on flushing the previous LUN owner's writes. Reads wait for that flush, so they would never
        // complete on a device whose flushes fail.
        self.replay.inherited = false;
        if !self.replay.active {
            self.start_replay();
            return;
        }
        self.fail_replay(&cause);
    }

    /// If a flushed block was read back with different data, fails all requests and emits `Event::WriteLost`.
    /// The event makes this node give up its claim on the LUN.
    pub(super) fn fail_if_replaced(&mut self, now: Instant) {
        if self.replay.is_replaced && !matches!(self.mode, Mode::Failing(_)) {
            warn!("flushed data is missing from the LUN; it may have been restored from a backup");
            self.fail(Cause::ClaimLost("the LUN's content was replaced".into()), now);
            self.events
                .push_back(Event::WriteLost { sense: Sense::unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED) });
        }
    }

    fn fail_replay(&mut self, cause: &Cause) {
        warn!(%cause, "cannot replay unflushed writes");
        let sense = match cause {
            Cause::Device { sense: Some(sense), .. } => sense.clone(),
            _ => Sense::new(SenseKey::MediumError, Asc::WRITE_ERROR),
        };
        self.stop_replay();
        self.events.push_back(Event::WriteLost { sense });
    }

    /// Whether the caller's request `job` must wait for a write replay or a flush to finish.
    pub(super) fn must_wait(&self, job: &Job) -> bool {
        let Replay { limit, buffer, inherited, active, in_flight, jobs, .. } = &self.replay;
        let is_write = |id| self.jobs.get(id).is_some_and(|job| job.io.changes_data());
        match &job.io {
            _ if job.internal => false,
            _ if self.replay.witnesses.is_verifying() => true,
            // Wait during a replay, and also while the last writes of a failed replay are still in flight.
            _ if (*active || jobs.first().is_some_and(is_write)) && safeguard_enabled!(self, Hold) => true,
            Io::Read { .. } | Io::CompareAndWrite { .. } if *inherited => true,
            Io::Read { .. } | Io::Flush => false,
            Io::CompareAndWrite { .. } => job.changes.iter().any(|range| buffer.overlaps(range)),
            Io::Write { force_unit_access: true, .. } if self.shape.force_unit_access => false,
            _ => *limit > 0 && self.buffered() + in_flight >= *limit,
        }
    }

    fn buffered(&self) -> u64 {
        if self.replay.buffer.is_empty() { 0 } else { self.cache.unflushed_amount() }
    }

    /// Whether [`RetryQueue::start_internal_jobs`] should now issue verification reads, replayed writes or a
    /// flush.
    pub(super) fn wants_internal_jobs(&self) -> bool {
        let Replay { limit, buffer, inherited, active, jobs, blocked, .. } = &self.replay;
        if !jobs.is_empty() || self.replay.is_replaced {
            return false;
        }
        if self.replay.witnesses.is_verifying() {
            return true;
        }
        if buffer.is_empty() {
            return *inherited && !blocked.is_empty();
        }
        if *active {
            // Replay only when no command is in flight, because a command could overlap the replayed writes.
            return self.commands.is_empty();
        }
        self.buffered() >= limit / 2 || !blocked.is_empty() || self.is_draining() && self.commands.is_empty()
    }

    /// Issues this module's next requests: reads that verify a sample of flushed blocks (`Witnesses`), a
    /// batch of replayed writes, or a flush.
    pub(super) fn start_internal_jobs(&mut self, now: Instant) {
        let Replay { buffer, witnesses, active, lost_at, interruptions, .. } = &self.replay;
        let requests = if witnesses.is_verifying() {
            witnesses.requests().collect()
        } else if *active && !buffer.has_after(*lost_at) {
            let batch = REPLAY_BATCH_MAX.checked_shr(*interruptions).unwrap_or(0);
            let mut len = 0;
            let fits = |io: &Io| {
                let fits = len == 0 || len < batch;
                len += REPLAY_ENTRY_LEN + if let Io::Write { data, .. } = io { data.len() as u64 } else { 0 };
                fits
            };
            let requests: Vec<_> = buffer.requests().take_while(fits).collect();
            debug!(requests = requests.len(), "replaying unflushed writes");
            requests
        } else {
            vec![Io::Flush]
        };
        // Validate the requests, because the LUN may now be smaller, be read-only or have another block size.
        if let Some(cause) = requests.iter().find_map(|io| check(io, &self.shape.geometry).err()) {
            if witnesses.is_verifying() {
                self.replay.is_replaced = true;
                return self.fail_if_replaced(now);
            }
            return self.fail_replay(&cause);
        }
        for io in requests {
            // Internal IDs count down from the maximum, to avoid colliding with callers' IDs, which count up.
            self.next_number += 1;
            let id = RequestId(u64::MAX - self.next_number);
            let mut job = Job::new(io, 0, now + self.limits.request);
            (job.internal, job.queued) = (true, true);
            self.deadlines.push_back((job.deadline, id));
            self.ready.push_back(id);
            self.replay.jobs.push(id);
            self.jobs.insert(id, job);
        }
    }

    /// Requeues the requests that no longer need to wait for a write replay or a flush, oldest first.
    pub(super) fn unblock(&mut self) {
        if self.replay.active || self.replay.witnesses.is_verifying() || self.replay.blocked.is_empty() {
            return;
        }
        let mut blocked = std::mem::take(&mut self.replay.blocked);
        let mut free = Vec::new();
        blocked.retain(|id| match self.jobs.get(id) {
            Some(job) if self.must_wait(job) => true,
            Some(_) => {
                free.push(*id);
                false
            }
            None => false,
        });
        self.replay.blocked = blocked;
        free.into_iter().rev().for_each(|id| self.ready.push_front(id));
    }
}
