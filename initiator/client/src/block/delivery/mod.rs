//! The retry queue, which carries requests across session losses. It decides what to send, what may be
//! retried and when a request has failed. It is a state machine without I/O or a clock, and outlives
//! sessions.
//!
//! Users call [`submit`](RetryQueue::submit) and [`abandon`](RetryQueue::abandon). The driver reports events
//! with [`handle_up`](RetryQueue::handle_up), [`handle_down`](RetryQueue::handle_down),
//! [`handle_end`](RetryQueue::handle_end), [`handle_sense`](RetryQueue::handle_sense) and
//! [`handle_time`](RetryQueue::handle_time), and gets its next actions from the `poll_…` methods.
//!
//! ```text
//! submit --> queued --> (split into pieces) --> sent ---- GOOD ---> completed
//!              ^  ^                              |  |
//!              |  +-- not executed --------------+  | session lost
//!              |                                    v
//!              +--- new session <----------- outcome unknown (COMPARE AND WRITE is read back first)
//! ```
//!
//! Invariants:
//!
//! * Of the requests that write to the same blocks, only the oldest is in flight. A retry therefore never
//!   overwrites newer data, and a write that executes twice has the same effect as one that executes once.
//! * A command that was in flight when its session was lost is retried only after a new session of the same
//!   initiator port has reached the full feature phase at the same target portal group. That terminates the
//!   old session's tasks (RFC 7143 §6.3.5).
//! * COMPARE AND WRITE is not idempotent, so it is never retried before its blocks have been read back.
//! * A status is ignored while a different logical unit may be behind the LUN. The command is retried once
//!   the identity is confirmed, or the request fails.
//! * After a device restart, a deferred write error, or a failed flush or FUA write, unfinished requests start
//!   over, and a flush fails if writes that it covers may be lost. If its caller never sees that error, the
//!   next flush fails. Under an exclusive claim, `replay` repairs the loss instead.
//! * Every request completes by its deadline, or as soon after it as the target confirms the abort, which has
//!   its own timeout.
//! * This module never registers or reserves.
//!
//! Adjacent small writes are not merged. The target already receives them in one socket read and responds in
//! one socket write, so merging would only add latency.
//!
//! Sessions (`session`), reconnect timing ([`Reconnect`]) and multipath are handled elsewhere.

mod attention;
mod cache;
mod completion;
mod job;
mod limits;
mod policy;
mod probe;
mod reconnect;
mod replay;
mod replay_buffer;
mod shape;
#[cfg(test)]
mod tests;
mod verdict;
mod witnesses;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Instant;

use bytes::Bytes;
use rustc_hash::FxHashMap;

pub use limits::Limits;
pub use policy::{IoGate, Policy, PolicyEvent, Reaction};
pub(crate) use probe::designators;
pub use probe::{Probe, ProbeError, ProbeStep};
pub use reconnect::{Loss, Reconnect, ReconnectLimits};
pub(crate) use replay::ClaimKind;
pub use shape::{Shape, check};
pub use verdict::Ended;
pub use witnesses::Witnesses;

use crate::block::io::{Cause, Event, Io, IoError, Outcome};
use crate::iscsi::commands::Request;
use crate::limits::COMMANDS_MAX;
use cache::Cache;
use completion::note_maybe_done;
use job::{Job, PieceState};
use policy::Mode;
use replay::Replay;
use shape::Piece;

/// Whether the given `tests::Safeguard` is enabled. Always true, except in a negative control test that
/// disables that safeguard.
macro_rules! safeguard_enabled {
    ($delivery:expr, $safeguard:ident) => {{
        #[cfg(test)]
        let safeguard_enabled =
            $delivery.without != Some($crate::block::delivery::tests::Safeguard::$safeguard);
        #[cfg(not(test))]
        let safeguard_enabled = true;
        safeguard_enabled
    }};
}
use safeguard_enabled;

/// Identifies a request. Chosen by the submitter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// Identifies a command returned by [`RetryQueue::poll_command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CommandId(pub u64);

/// Why there is no session.
pub type Reason = std::sync::Arc<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down { since: Instant },
    Up,
}

/// The retry queue of one LUN. See the [module](self).
pub struct RetryQueue {
    limits: Limits,
    policy: Option<Policy>,
    shape: Shape,
    link: Link,
    mode: Mode,
    /// During a drain, the sequence number (`Job::number`) of the last request that may be sent. Otherwise
    /// `u64::MAX`.
    admitted: u64,
    jobs: FxHashMap<RequestId, Job>,
    next_number: u64,
    /// Requests that change data, oldest first.
    changing: VecDeque<RequestId>,
    /// Requests that may have a command to send, in round-robin order.
    ready: VecDeque<RequestId>,
    /// Commands in flight, oldest first, each with the bytes that it needs in the replay buffer
    /// ([`replay::cost`]).
    commands: VecDeque<(CommandId, RequestId, u64)>,
    next_command: u64,
    aborts: VecDeque<CommandId>,
    answers: VecDeque<(RequestId, Result<Bytes, IoError>)>,
    events: VecDeque<Event>,
    /// Deadlines of unfinished requests. All have the same timeout, so submission order keeps this sorted.
    deadlines: VecDeque<(Instant, RequestId)>,
    timers: BTreeSet<(Instant, RequestId)>,
    probe_wanted: bool,
    /// The logical unit at this LUN may have been replaced. Nothing is sent until a probe has checked its
    /// identity.
    identity_unconfirmed: bool,
    give_up: bool,
    /// Why there is no session.
    reason: Reason,
    cache: Cache,
    replay: Replay,
    /// The safeguard that a negative control test disables.
    #[cfg(test)]
    without: Option<tests::Safeguard>,
}

impl fmt::Debug for RetryQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { link, mode, jobs, .. } = self;
        f.debug_struct("RetryQueue")
            .field("link", link)
            .field("mode", mode)
            .field("jobs", jobs)
            .finish_non_exhaustive()
    }
}

impl RetryQueue {
    /// Creates the queue for a device that was probed over a live session.
    #[must_use]
    pub fn new(limits: Limits, shape: Shape) -> Self {
        Self {
            limits,
            policy: None,
            shape,
            link: Link::Up,
            mode: Mode::Open(None),
            admitted: u64::MAX,
            jobs: FxHashMap::default(),
            next_number: 0,
            changing: VecDeque::new(),
            ready: VecDeque::new(),
            commands: VecDeque::new(),
            next_command: 0,
            aborts: VecDeque::new(),
            answers: VecDeque::new(),
            events: VecDeque::new(),
            deadlines: VecDeque::new(),
            timers: BTreeSet::new(),
            probe_wanted: false,
            identity_unconfirmed: false,
            give_up: false,
            reason: std::sync::Arc::new(NoSessionYet),
            cache: Cache::default(),
            replay: Replay::default(),
            #[cfg(test)]
            without: None,
        }
    }

    /// Sets or removes the `Policy` callback, which decides whether I/O continues after an event.
    pub fn set_policy(&mut self, policy: Option<Policy>) {
        self.policy = policy;
    }

    /// The device's geometry and capabilities.
    #[must_use]
    pub const fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Number of queued and in-flight requests.
    #[must_use]
    pub fn under_way(&self) -> usize {
        self.jobs.len() - self.replay.jobs.len()
    }

    /// Whether no request is queued or in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.under_way() == 0
    }

    /// Queues a request. `id` must be unique among unfinished requests. The result comes from
    /// [`RetryQueue::poll_answer`].
    pub fn submit(&mut self, id: RequestId, io: Io, now: Instant) {
        if let Err(cause) = self.check(&io, now) {
            let error = IoError { request: io.name(), outcome: Outcome::NotDone, cause };
            return self.answers.push_back((id, Err(error)));
        }
        if matches!(&io, Io::Read { len: 0, .. } | Io::WriteZeroes { len: 0, .. })
            || matches!(&io, Io::Write { data, .. } if data.is_empty())
            || matches!(&io, Io::Unmap { ranges } if ranges.is_empty())
        {
            return self.answers.push_back((id, Ok(Bytes::new())));
        }
        self.next_number += 1;
        let mut job = Job::new(io, self.next_number, now + self.limits.request);
        if job.io.changes_data() {
            for before in &self.changing {
                if let Some(older) = self.jobs.get_mut(before)
                    && older.overlaps(&job.changes)
                    && safeguard_enabled!(self, Order)
                {
                    older.blocks.push(id);
                    job.waits_for += 1;
                }
            }
            self.changing.push_back(id);
        }
        self.deadlines.push_back((job.deadline, id));
        if job.waits_for == 0 {
            job.queued = true;
            self.ready.push_back(id);
        }
        self.jobs.insert(id, job);
    }

    fn check(&self, io: &Io, now: Instant) -> Result<(), Cause> {
        if let Mode::Failing(cause) = &self.mode {
            return Err(cause.clone());
        }
        shape::check_with_metadata(io, &self.shape.geometry)?;
        match self.link {
            Link::Down { since } if now >= since + self.limits.path => Err(self.lost()),
            _ => Ok(()),
        }
    }

    /// Aborts a request that its caller has dropped. Later writes to the same blocks keep waiting until the
    /// target can no longer execute the request.
    pub fn abandon(&mut self, id: RequestId, now: Instant) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return self.cache.handle_dropped(id);
        };
        job.abandoned = true;
        job.fail(Cause::Closed, false);
        self.abort_job(id, now);
        self.complete_if_failed(id);
    }

    /// Notifies the queue that a new session is ready. `shape` is the result of probing the device on that
    /// session. The session must have the same initiator port and target portal group as the previous
    /// session, so that the login has terminated the old SCSI tasks.
    pub fn handle_up(&mut self, shape: Shape, now: Instant) {
        (self.shape, self.identity_unconfirmed) = (shape, false);
        self.link = Link::Up;
        self.handle_login();
        self.queue_all();
        self.consult_policy(PolicyEvent::Session, now);
    }

    /// Notifies the queue that the same initiator port has logged in again at the same target portal group.
    /// The login has terminated the previous session's commands, so they can now be retried.
    pub fn handle_login(&mut self) {
        for job in self.jobs.values_mut() {
            for flight in
                job.pending_commands.iter_mut().filter(|flight| flight.place == PieceState::Orphaned)
            {
                flight.place = PieceState::Waiting(None);
                note_maybe_done(flight, safeguard_enabled!(self, ReadBack));
            }
            if job.failure.is_some() {
                job.fail(Cause::Closed, false);
            }
        }
    }

    /// Updates the device's capabilities and marks its identity as confirmed, after the device was probed
    /// again without a new login.
    pub fn handle_shape(&mut self, shape: Shape) {
        (self.shape, self.identity_unconfirmed) = (shape, false);
    }

    /// Marks the device's identity as confirmed, after a probe that could not read its other properties.
    pub const fn confirm_identity(&mut self) {
        self.identity_unconfirmed = false;
    }

    /// Notifies the queue that no logical unit exists at this LUN. Queued requests fail with `cause`, and
    /// nothing is sent until a probe finds the device.
    pub fn handle_absence(&mut self, cause: Cause) {
        self.identity_unconfirmed = true;
        let mut ids: Vec<_> = self.jobs.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.fail(cause.clone(), false);
            }
            self.complete_if_failed(id);
        }
    }

    /// Whether I/O is suspended because the logical unit may have been replaced. Cleared by
    /// [`RetryQueue::handle_shape`], [`RetryQueue::confirm_identity`] and [`RetryQueue::handle_up`].
    #[must_use]
    pub const fn is_identity_unconfirmed(&self) -> bool {
        self.identity_unconfirmed
    }

    /// Notifies the queue that the session was lost. Its commands may keep executing until the next login.
    /// Before calling this, pass [`Ended::NeverSent`] to `handle_end` for each command that was never sent.
    pub fn handle_down(&mut self, reason: Reason, now: Instant) {
        self.reason = reason;
        if self.link == Link::Up {
            self.link = Link::Down { since: now };
        }
        self.commands.clear();
        self.replay.in_flight = 0;
        self.drop_internal_jobs();
        if safeguard_enabled!(self, Sessions) {
            self.start_replay();
        }
        self.aborts.clear();
        self.give_up = false;
        let mut over = Vec::new();
        for (&id, job) in &mut self.jobs {
            for flight in
                job.pending_commands.iter_mut().filter(|flight| matches!(flight.place, PieceState::Sent(_)))
            {
                flight.place = PieceState::Orphaned;
                flight.aborting = false;
            }
            job.give_up = None;
            if job.deadline <= now && !job.abandoned {
                over.push(id);
            }
        }
        over.sort_unstable();
        over.into_iter().for_each(|id| self.fail_for_lost_session(id));
        self.consult_policy(PolicyEvent::Cut, now);
    }

    /// The ID of the most recently issued command.
    #[must_use]
    pub const fn last_command(&self) -> CommandId {
        CommandId(self.next_command)
    }

    /// Aborts a request's in-flight commands.
    fn abort_job(&mut self, id: RequestId, now: Instant) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let mut asked = false;
        for flight in job.pending_commands.iter_mut().filter(|flight| !flight.aborting) {
            if let PieceState::Sent(command) = flight.place {
                flight.aborting = true;
                asked = true;
                self.aborts.push_back(command);
            }
        }
        if asked {
            let at = now + self.limits.abort;
            job.give_up.get_or_insert(at);
            self.timers.insert((at, id));
        }
    }

    /// Returns the sequence number of the last unflushed write, or `None` if all writes are flushed. A caller
    /// that flushes the device without using this queue passes the number to `handle_flushed`. Valid only
    /// while no command is in flight.
    #[must_use]
    pub fn unflushed(&self) -> Option<u64> {
        self.cache.unflushed().filter(|_| self.shape.geometry.volatile_cache)
    }

    /// Records a successful flush that the caller sent without using this queue. `covers` is the write
    /// sequence number that [`RetryQueue::unflushed`] returned when the flush was sent.
    pub fn handle_flushed(&mut self, covers: u64) {
        self.retire(covers);
        self.unblock();
    }

    /// Processes the timers that have expired by `now`.
    pub fn handle_time(&mut self, now: Instant) {
        while let Some(&(_, id)) = self.deadlines.front().filter(|(at, _)| *at <= now) {
            self.deadlines.pop_front();
            self.expire(id, now);
        }
        while let Some(&(at, id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, id));
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            let stuck = job.pending_commands.iter().any(|flight| flight.aborting);
            if stuck && job.give_up.is_some_and(|at| at <= now) {
                self.give_up = true;
            }
            if job.has_next(&self.shape, now) && !job.queued && job.waits_for == 0 {
                job.queued = true;
                self.ready.push_back(id);
            }
        }
        if let Link::Down { since } = self.link
            && since + self.limits.path <= now
        {
            let mut ids: Vec<_> =
                self.jobs.iter().filter(|(_, job)| !job.abandoned).map(|(&id, _)| id).collect();
            ids.sort_unstable();
            ids.into_iter().for_each(|id| self.fail_for_lost_session(id));
        }
    }

    fn expire(&mut self, id: RequestId, now: Instant) {
        if !safeguard_enabled!(self, Deadline) {
            return;
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if self.link != Link::Up && job.is_in_flight() && !job.abandoned {
            return self.fail_for_lost_session(id);
        }
        job.fail(Cause::Deadline, false);
        self.abort_job(id, now);
        self.complete_if_failed(id);
    }

    /// The time of the next timeout, by which [`RetryQueue::handle_time`] must be called.
    #[must_use]
    pub fn poll_time(&self) -> Option<Instant> {
        let path = match self.link {
            Link::Down { since } if self.jobs.values().any(|job| !job.abandoned) => {
                Some(since + self.limits.path)
            }
            _ => None,
        };
        let (deadline, timer) = (self.deadlines.front(), self.timers.first());
        deadline.into_iter().chain(timer).map(|(at, _)| *at).chain(path).min()
    }

    /// Whether [`RetryQueue::poll_command`] may have a command.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.ready.is_empty() || self.wants_internal_jobs()
    }

    /// Returns the next SCSI command to send, with a name for messages, such as "write".
    pub fn poll_command(&mut self, now: Instant) -> Option<(CommandId, &'static str, Request)> {
        let most = self.limits.commands.min(COMMANDS_MAX);
        while let Mode::Open(leave) = &self.mode
            && self.link == Link::Up
            && !self.identity_unconfirmed
            && self.commands.len() < most
            && leave.as_ref().is_none_or(|leave| leave())
        {
            self.fail_if_replaced(now);
            if self.wants_internal_jobs() {
                self.start_internal_jobs(now);
            }
            let id = self.ready.pop_front()?;
            if self.jobs.get(&id).is_some_and(|job| job.number <= self.admitted && self.must_wait(job)) {
                self.replay.blocked.push(id);
                continue;
            }
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            job.queued = false;
            if job.failure.is_some() || job.waits_for > 0 || job.number > self.admitted {
                continue;
            }
            if matches!(job.io, Io::Flush) && !job.internal && (self.cache.is_lost() || job.cache_lost) {
                job.fail(Cause::CacheLost, true);
                self.complete_if_failed(id);
                continue;
            }
            job.changes.iter().for_each(|range| self.replay.witnesses.forget(range));
            let name = job.io.name();
            let block_len = self.shape.geometry.block_len;
            let Some(flight) = job.next(&self.shape, now) else { continue };
            if matches!(flight.piece, Piece::Flush) {
                flight.covers = self.cache.acknowledged();
            }
            let made = match &flight.piece {
                Piece::CompareAndWrite { lba, expected, .. } if flight.reads_back => {
                    let blocks = u32::try_from(expected.len()).unwrap_or(u32::MAX) / block_len.max(1);
                    Piece::Read { lba: *lba, blocks }.request(&self.shape)
                }
                piece => piece.request(&self.shape),
            };
            let request = match made {
                Ok(request) => request,
                Err(error) => {
                    job.fail(Cause::Request(error.to_string()), false);
                    self.complete_if_failed(id);
                    continue;
                }
            };
            self.next_command += 1;
            let command = CommandId(self.next_command);
            flight.place = PieceState::Sent(command);
            let cost = replay::cost(&flight.piece);
            self.commands.push_back((command, id, cost));
            self.replay.in_flight += cost;
            if job.has_next(&self.shape, now) {
                job.queued = true;
                self.ready.push_back(id);
            }
            return Some((command, name, request));
        }
        None
    }

    /// Returns the next command to abort. Report its end to [`RetryQueue::handle_end`] as usual.
    pub fn poll_abort(&mut self) -> Option<CommandId> {
        self.aborts.pop_front()
    }

    /// Returns the next completed request and its result.
    pub fn poll_answer(&mut self) -> Option<(RequestId, Result<Bytes, IoError>)> {
        self.answers.pop_front()
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether the device must be probed again. Clears the flag.
    pub fn poll_probe(&mut self) -> bool {
        std::mem::take(&mut self.probe_wanted)
    }

    /// Whether the session must be dropped because an abort timed out. Clears the flag.
    pub fn poll_give_up(&mut self) -> bool {
        std::mem::take(&mut self.give_up)
    }

    /// Records why the latest reconnect attempt failed.
    pub fn handle_no_session(&mut self, reason: Reason) {
        self.reason = reason;
    }

    /// Gives up on reconnecting. All current and future requests fail with [`Cause::Lost`].
    pub fn end(&mut self, reason: Reason, now: Instant) {
        self.handle_down(reason, now);
        let mut ids: Vec<_> = self.jobs.keys().copied().collect();
        ids.sort_unstable();
        ids.into_iter().for_each(|id| self.fail_for_lost_session(id));
        self.stop_replay();
        self.mode = Mode::Failing(self.lost());
    }

    /// Rebuilds the ready queue, oldest request first.
    fn queue_all(&mut self) {
        let mut all: Vec<_> = self.jobs.iter().map(|(&id, job)| (job.number, id)).collect();
        all.sort_unstable();
        self.ready.clear();
        self.replay.blocked.clear();
        for (_, id) in all {
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            job.queued = job.waits_for == 0 && job.failure.is_none();
            if job.queued {
                self.ready.push_back(id);
            }
            self.complete_if_failed(id);
        }
    }

    /// Completes a failed request once none of its commands is in flight.
    fn complete_if_failed(&mut self, id: RequestId) {
        let Some(job) = self.jobs.get(&id).filter(|job| !job.is_in_flight()) else { return };
        let Some(failure) = &job.failure else { return };
        let error = job.error(failure.cause.clone(), failure.maybe_done);
        self.answer(id, Err(error));
    }

    /// Fails request `id` with `Cause::Lost`, because there is no session to the target.
    fn fail_for_lost_session(&mut self, id: RequestId) {
        let cause = self.lost();
        let Some(job) = self.jobs.get(&id) else { return };
        let maybe_done = job.failure.as_ref().is_some_and(|failure| failure.maybe_done);
        let error = job.error(cause, maybe_done);
        self.answer(id, Err(error));
    }

    fn lost(&self) -> Cause {
        Cause::Lost(self.reason.clone())
    }

    fn answer(&mut self, id: RequestId, result: Result<Bytes, IoError>) {
        let Some(job) = self.jobs.remove(&id) else { return };
        if job.io.changes_data() {
            self.changing.retain(|&other| other != id);
        }
        if let Some(at) = self.deadlines.iter().position(|&(_, other)| other == id) {
            self.deadlines.remove(at);
        }
        for blocked in job.blocks {
            let Some(waiting) = self.jobs.get_mut(&blocked) else { continue };
            waiting.waits_for = waiting.waits_for.saturating_sub(1);
            if waiting.waits_for == 0 && !waiting.queued {
                waiting.queued = true;
                self.ready.push_back(blocked);
            }
        }
        if job.internal {
            self.internal_job_ended(id, &job.io, result.map_err(|error| error.cause));
            return self.unblock();
        }
        if job.abandoned {
            return;
        }
        if matches!(&result, Err(IoError { cause: Cause::CacheLost, .. })) {
            self.cache.handle_reported(id);
        }
        self.answers.push_back((id, result));
    }
}

/// A placeholder for `RetryQueue::reason` until the first disconnect. Callers never see this error, because
/// the queue starts with a live session.
#[derive(Debug, thiserror::Error)]
#[error("no session has been established yet")]
struct NoSessionYet;
