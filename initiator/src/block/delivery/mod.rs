//! Getting requests done through cuts: what waits, what is under way, what may be sent again, and when a request has failed. A state
//! machine without I/O and without a clock, above the sessions that come and go.
//!
//! * [`submit`](Delivery::submit), [`abandon`](Delivery::abandon) are what users want; [`handle_up`](Delivery::handle_up),
//!   [`handle_down`](Delivery::handle_down), [`handle_end`](Delivery::handle_end), [`handle_news`](Delivery::handle_news) and
//!   [`handle_time`](Delivery::handle_time) are what happens; the `poll_…` methods are what must be done next.
//!
//! ```text
//! submit --> waits --> (cut into pieces) --> sent ---- GOOD ---------------------------> answered
//!              ^  ^                           |  |
//!              |  +-- not executed -----------+  | the session is lost
//!              |                                 v
//!              +--- the next session is there: doubt --> COMPARE AND WRITE reads its place first
//! ```
//!
//! Invariants:
//!
//! * Of requests that change the same blocks only the oldest is at the target. So what is sent again can never undo what is newer, and a
//!   write that was done twice cannot be told from one that was done once.
//! * What was at the target when its session was lost is not sent again before a new session of the same initiator port is in the full
//!   feature phase at the same target portal group: that ends the tasks of the old one (RFC 7143 §6.3.5).
//! * What must not be done twice (COMPARE AND WRITE) is never sent again before its place was read.
//! * What is answered while another device may be in its place is no answer: it is asked again of the one that was meant, or the request fails.
//! * After a restart of the device, or when it says that a write has failed after its answer, requests that are not answered begin anew, and a flush
//!   fails if what it covers may be lost. When nobody hears that, the next one does. Under an exclusive claim
//!   `replay` repairs such a loss instead.
//! * Every request is answered at its deadline, or as soon after it as the target says that it is aborted; for that there is a limit too.
//! * A registration or a reservation is never made here.
//!
//! Short writes beside each other are not merged: the target takes them in one receive and answers them in one send as they are, so there
//! is nothing to gain but latency to lose.
//!
//! Deliberately not here: sessions (`session`), when to log in again ([`Reconnect`]), several paths.

mod cache;
mod completion;
mod job;
mod limits;
mod news;
mod policy;
mod probe;
mod reconnect;
mod replay;
mod replay_buffer;
mod shape;
#[cfg(test)]
mod tests;
mod verdict;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Instant;

use bytes::Bytes;
use rustc_hash::FxHashMap;

pub use limits::Limits;
pub use policy::{Leave, Occasion, Policy, Reaction};
pub use probe::{Probe, ProbeError, ProbeStep};
pub use reconnect::{Loss, Reconnect, ReconnectLimits};
pub(crate) use replay::ClaimKind;
pub use shape::{Shape, check};
pub use verdict::Ended;

use crate::block::io::{Cause, Event, Io, IoError, Outcome};
use crate::iscsi::commands::Request;
use crate::limits::COMMANDS_MAX;
use cache::Cache;
use completion::settle;
use job::{Job, Place};
use policy::Mode;
use replay::Replay;
use shape::Piece;

/// Whether a safeguard is in force: always, but in the controls of the tests, which take one away.
macro_rules! keeps {
    ($delivery:expr, $safeguard:ident) => {{
        #[cfg(test)]
        let keeps = $delivery.without != Some($crate::block::delivery::tests::Safeguard::$safeguard);
        #[cfg(not(test))]
        let keeps = true;
        keeps
    }};
}
use keeps;

/// A request, as its submitter numbers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// A command that was handed out to be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CommandId(pub u64);

/// Why there is no session.
pub type Reason = std::sync::Arc<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down { since: Instant },
    Up,
}

/// Requests on their way. See the [module](self).
pub struct Delivery {
    limits: Limits,
    policy: Option<Policy>,
    shape: Shape,
    link: Link,
    mode: Mode,
    /// Of requests with higher numbers nothing is sent.
    admitted: u64,
    jobs: FxHashMap<RequestId, Job>,
    next_number: u64,
    /// Requests that change data, by age.
    changing: VecDeque<RequestId>,
    /// Requests that may have something to send, by turn.
    ready: VecDeque<RequestId>,
    /// Commands at the target, by age, with their [`replay::cost`].
    commands: VecDeque<(CommandId, RequestId, u64)>,
    next_command: u64,
    aborts: VecDeque<CommandId>,
    answers: VecDeque<(RequestId, Result<Bytes, IoError>)>,
    events: VecDeque<Event>,
    /// Of requests that are not over theirs, by age: each has the same time.
    deadlines: VecDeque<(Instant, RequestId)>,
    timers: BTreeSet<(Instant, RequestId)>,
    probe_wanted: bool,
    /// Another device may be in its place: nothing is sent before it was looked at.
    unsure: bool,
    give_up: bool,
    /// Why there is no session.
    reason: Reason,
    cache: Cache,
    replay: Replay,
    /// The safeguard that a control takes away.
    #[cfg(test)]
    without: Option<tests::Safeguard>,
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { link, mode, jobs, .. } = self;
        f.debug_struct("Delivery")
            .field("link", link)
            .field("mode", mode)
            .field("jobs", jobs)
            .finish_non_exhaustive()
    }
}

impl Delivery {
    /// For a device that was probed over a session that is there.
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
            unsure: false,
            give_up: false,
            reason: std::sync::Arc::new(NeverHad),
            cache: Cache::default(),
            replay: Replay::default(),
            #[cfg(test)]
            without: None,
        }
    }

    /// Has a policy asked from now on.
    pub fn set_policy(&mut self, policy: Option<Policy>) {
        self.policy = policy;
    }

    /// What the device is.
    #[must_use]
    pub const fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Requests that are waiting or under way.
    #[must_use]
    pub fn under_way(&self) -> usize {
        self.jobs.len() - self.replay.jobs.len()
    }

    /// Whether nothing is waiting or under way.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.under_way() == 0
    }

    /// Takes a request, with a number that none under way has. Its answer comes from [`Delivery::poll_answer`].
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
                    && keeps!(self, Order)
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

    /// Nobody waits for a request any more: it is aborted, and keeps its place until it is known not to be under way.
    pub fn abandon(&mut self, id: RequestId, now: Instant) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return self.cache.handle_unheard(id);
        };
        job.abandoned = true;
        job.fail(Cause::Closed, false);
        self.abort_job(id, now);
        self.finish_if_over(id);
    }

    /// A session is there and what is known of the device is as `shape` says. It is of the same initiator port at the same target portal
    /// group as the one before, so nothing of that one is under way any more.
    pub fn handle_up(&mut self, shape: Shape, now: Instant) {
        (self.shape, self.unsure) = (shape, false);
        self.link = Link::Up;
        self.handle_login();
        self.queue_all();
        self.ask(Occasion::Session, now);
    }

    /// A login of the same initiator port at the same target portal group has ended what the session before had at the target.
    pub fn handle_login(&mut self) {
        for job in self.jobs.values_mut() {
            for flight in job.flights.iter_mut().filter(|flight| flight.place == Place::Doubt) {
                flight.place = Place::Waiting(None);
                settle(flight, keeps!(self, ReadBack));
            }
            if job.failure.is_some() {
                job.fail(Cause::Closed, false);
            }
        }
    }

    /// The device is as `shape` says; the session is the same.
    pub fn handle_shape(&mut self, shape: Shape) {
        (self.shape, self.unsure) = (shape, false);
    }

    /// The device is the same; more cannot be found out now.
    pub const fn handle_same(&mut self) {
        self.unsure = false;
    }

    /// There is no device at all: what waits fails with `cause`, and nothing is sent before there is one.
    pub fn handle_absence(&mut self, cause: Cause) {
        self.unsure = true;
        let mut ids: Vec<_> = self.jobs.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.fail(cause.clone(), false);
            }
            self.finish_if_over(id);
        }
    }

    /// Whether it is not known which device it is, until [`Delivery::handle_shape`], [`Delivery::handle_same`] or [`Delivery::handle_up`].
    #[must_use]
    pub const fn is_unsure(&self) -> bool {
        self.unsure
    }

    /// The session is lost. What was sent may still be under way until the next one is there; what surely was not sent is to be told
    /// before, as [`Ended::NeverSent`].
    pub fn handle_down(&mut self, reason: Reason, now: Instant) {
        self.reason = reason;
        if self.link == Link::Up {
            self.link = Link::Down { since: now };
        }
        self.commands.clear();
        self.replay.in_flight = 0;
        self.drop_internal_jobs();
        if keeps!(self, Sessions) {
            self.start_replay();
        }
        self.aborts.clear();
        self.give_up = false;
        let mut over = Vec::new();
        for (&id, job) in &mut self.jobs {
            for flight in job.flights.iter_mut().filter(|flight| matches!(flight.place, Place::Sent(_))) {
                flight.place = Place::Doubt;
                flight.aborting = false;
            }
            job.give_up = None;
            if job.deadline <= now && !job.abandoned {
                over.push(id);
            }
        }
        over.sort_unstable();
        over.into_iter().for_each(|id| self.answer_lost(id));
        self.ask(Occasion::Cut, now);
    }

    /// The command that was handed out last.
    #[must_use]
    pub const fn last_command(&self) -> CommandId {
        CommandId(self.next_command)
    }

    /// Asks for the end of what a request has at the target.
    fn abort_job(&mut self, id: RequestId, now: Instant) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let mut asked = false;
        for flight in job.flights.iter_mut().filter(|flight| !flight.aborting) {
            if let Place::Sent(command) = flight.place {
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

    /// What a flush beside the requests would cover, if there is something to flush. Only while no command is under way.
    #[must_use]
    pub fn unflushed(&self) -> Option<u64> {
        self.cache.unflushed().filter(|_| self.shape.geometry.volatile_cache)
    }

    /// Such a flush has succeeded.
    pub fn handle_flushed(&mut self, covers: u64) {
        self.retire(covers);
        self.unblock();
    }

    /// What must happen now that it is `now`.
    pub fn handle_time(&mut self, now: Instant) {
        while let Some(&(_, id)) = self.deadlines.front().filter(|(at, _)| *at <= now) {
            self.deadlines.pop_front();
            self.expire(id, now);
        }
        while let Some(&(at, id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, id));
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            let stuck = job.flights.iter().any(|flight| flight.aborting);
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
            ids.into_iter().for_each(|id| self.answer_lost(id));
        }
    }

    fn expire(&mut self, id: RequestId, now: Instant) {
        if !keeps!(self, Deadline) {
            return;
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if self.link != Link::Up && job.is_out() && !job.abandoned {
            return self.answer_lost(id);
        }
        job.fail(Cause::Deadline, false);
        self.abort_job(id, now);
        self.finish_if_over(id);
    }

    /// When [`Delivery::handle_time`] must be called at the latest.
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

    /// Whether [`Delivery::poll_command`] may have a command.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.ready.is_empty() || self.wants_internal_jobs()
    }

    /// The next command to send, and how it is named.
    pub fn poll_command(&mut self, now: Instant) -> Option<(CommandId, &'static str, Request)> {
        let most = self.limits.commands.min(COMMANDS_MAX);
        while let Mode::Open(leave) = &self.mode
            && self.link == Link::Up
            && !self.unsure
            && self.commands.len() < most
            && leave.as_ref().is_none_or(|leave| leave())
        {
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
                self.finish_if_over(id);
                continue;
            }
            let name = job.io.name();
            let block_len = self.shape.geometry.block_len;
            let Some(flight) = job.next(&self.shape, now) else { continue };
            if matches!(flight.piece, Piece::Flush) {
                flight.covers = self.cache.answered();
            }
            let made = match &flight.piece {
                Piece::CompareAndWrite { lba, expected, .. } if flight.reads_back => {
                    let blocks = u32::try_from(expected.len()).unwrap_or(u32::MAX) / block_len.max(1);
                    Piece::Read { lba: *lba, blocks }.request(block_len)
                }
                piece => piece.request(block_len),
            };
            let request = match made {
                Ok(request) => request,
                Err(error) => {
                    job.fail(Cause::Request(error.to_string()), false);
                    self.finish_if_over(id);
                    continue;
                }
            };
            self.next_command += 1;
            let command = CommandId(self.next_command);
            flight.place = Place::Sent(command);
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

    /// The next command to abort. It ends by [`Delivery::handle_end`] like any other.
    pub fn poll_abort(&mut self) -> Option<CommandId> {
        self.aborts.pop_front()
    }

    /// The next request that has ended, and how.
    pub fn poll_answer(&mut self) -> Option<(RequestId, Result<Bytes, IoError>)> {
        self.answers.pop_front()
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether the device must be probed again, said once.
    pub fn poll_probe(&mut self) -> bool {
        std::mem::take(&mut self.probe_wanted)
    }

    /// Whether the session is of no use any more and must be ended, said once: it does not even abort.
    pub fn poll_give_up(&mut self) -> bool {
        std::mem::take(&mut self.give_up)
    }

    /// There still is no session, and why.
    pub fn handle_no_session(&mut self, reason: Reason) {
        self.reason = reason;
    }

    /// There will not be a session any more: everything is answered with [`Cause::Lost`], now and later.
    pub fn end(&mut self, reason: Reason, now: Instant) {
        self.handle_down(reason, now);
        let mut ids: Vec<_> = self.jobs.keys().copied().collect();
        ids.sort_unstable();
        ids.into_iter().for_each(|id| self.answer_lost(id));
        self.stop_replay();
        self.mode = Mode::Failing(self.lost());
    }

    /// All requests in the order of their age.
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
            self.finish_if_over(id);
        }
    }

    /// Answers a request that has failed once nothing of it is at the target.
    fn finish_if_over(&mut self, id: RequestId) {
        let Some(job) = self.jobs.get(&id).filter(|job| !job.is_out()) else { return };
        let Some(failure) = &job.failure else { return };
        let error = job.error(failure.cause.clone(), failure.maybe_done);
        self.answer(id, Err(error));
    }

    /// Answers a request for which there is no session.
    fn answer_lost(&mut self, id: RequestId) {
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
            self.internal_job_ended(id, result.as_ref().err().map(|error| &error.cause));
            return self.unblock();
        }
        if job.abandoned {
            return;
        }
        if matches!(&result, Err(IoError { cause: Cause::CacheLost, .. })) {
            self.cache.handle_told(id);
        }
        self.answers.push_back((id, result));
    }
}

/// What nobody sees: there is a session at first.
#[derive(Debug, thiserror::Error)]
#[error("no session has been established yet")]
struct NeverHad;
