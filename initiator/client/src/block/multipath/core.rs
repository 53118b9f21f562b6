//! Routes requests to paths. This state machine does no I/O and reads no clock.
//!
//! Input arrives through [`submit`](Core::submit) and the `handle_…` methods, and output leaves through
//! [`poll_action`](Core::poll_action).
//!
//! A path reconnects by itself as the same initiator port. That makes the target end the old session's tasks,
//! after which the path resends its incomplete requests. Three rules then keep an old write from overtaking a
//! newer one:
//!
//! * A write stays on its path until it has definitely ended there. Only requests that change no data fail
//!   over earlier.
//! * Of several overlapping writes, only the oldest is in flight, across all paths.
//! * If a write has failed but may still execute, later writes to its blocks use the same path until that
//!   path has logged in again. A write that this pins to several paths waits.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, SenseKey};

use super::super::{Cause, Io, IoError, Outcome};
use super::cache::{Cache, Flushed, RestartCount};
use crate::block::io::overlap;

/// A safeguard that negative control tests can disable.
#[cfg(test)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Safeguard {
    /// Writes in flight do not fail over to another path.
    Stay,
    /// Overlapping writes are serialised.
    Order,
    /// If a failed write may still execute, later writes to its blocks must use the same path.
    Pin,
    /// When one path reports a device restart, flushes check whether the other paths' sessions survived.
    Verify,
}

macro_rules! enabled {
    ($core:expr, $safeguard:ident) => {{
        #[cfg(test)]
        let enabled = $core.without != Some(Safeguard::$safeguard);
        #[cfg(not(test))]
        let enabled = true;
        enabled
    }};
}

/// The path selection policy. Paths in a better access state always take priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// The path with the fewest requests in flight.
    #[default]
    LeastQueue,
    /// Each path in turn.
    RoundRobin,
    /// The first usable path, in configuration order.
    Failover,
}

/// A path's asymmetric access state (SPC-4 §5.16.2.4), reduced to what routing needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Active/optimized.
    Optimized,
    /// Active/non-optimized or transitioning.
    NonOptimized,
    /// Standby, unavailable or offline.
    Unusable,
}

impl Access {
    /// The name used in text and JSON output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Optimized => "optimized",
            Self::NonOptimized => "non-optimized",
            Self::Unusable => "unusable",
        }
    }
}

/// A path's index in the configuration.
pub(super) type PathId = usize;

/// A request number, assigned by the submitter in increasing order.
pub(super) type RequestId = u64;

/// An instruction for the driver.
#[derive(Debug)]
pub(super) enum Action {
    /// Submit the request to a path.
    Send { path: PathId, id: RequestId, io: Io },
    /// Abort the request on a path and ignore its result, because it is failing over or was abandoned.
    Recall { path: PathId, id: RequestId },
    /// Complete the request.
    Answer { id: RequestId, result: Result<Bytes, IoError> },
}

#[derive(Debug)]
struct Path {
    up: bool,
    access: Access,
    load: usize,
    /// Number of sessions established so far.
    sessions: u64,
    /// The byte ranges of writes that failed on this path but may still execute. Later writes to these ranges
    /// must use this path.
    pinned: Vec<Range<u64>>,
}

impl Path {
    fn is_usable(&self) -> bool {
        self.up && self.access != Access::Unusable
    }
}

#[derive(Debug)]
struct Request {
    io: Io,
    at: Option<PathId>,
    /// Number of older overlapping writes that must complete before this request is sent.
    waits_for: usize,
    /// The requests that wait for this one.
    blocks: Vec<RequestId>,
    changes: Vec<Range<u64>>,
    /// When to stop waiting for a path. `None` waits indefinitely.
    deadline: Option<Instant>,
    /// Number of times the request was rerouted.
    reroutes: u32,
    /// Whether part of the request may have executed on a path that was tried earlier.
    begun: bool,
    /// For a flush: the sequence number of the last write completed before submission.
    covers: u64,
    /// The number of device restarts reported before the request was dispatched.
    known: RestartCount,
    /// The value of `Path::sessions` when the request was dispatched.
    session: u64,
}

/// The routing state of all paths and requests.
#[derive(Debug)]
pub(super) struct Core {
    policy: Policy,
    limit: Duration,
    paths: Vec<Path>,
    requests: BTreeMap<RequestId, Request>,
    waiting: VecDeque<RequestId>,
    actions: VecDeque<Action>,
    turn: usize,
    cache: Cache,
    last: HashMap<PathId, String>,
    /// When the last usable path became unusable. `None` while any path is usable.
    down_since: Option<Instant>,
    #[cfg(test)]
    pub(super) without: Option<Safeguard>,
}

/// The maximum number of times that a request is rerouted before it fails.
const REROUTES_MAX: u32 = 16;

impl Core {
    /// Creates a router for `paths` paths, all initially down. `limit` is how long a request waits for a
    /// path.
    pub(super) fn new(policy: Policy, paths: usize, limit: Duration) -> Self {
        let path = || Path { up: false, access: Access::Optimized, load: 0, sessions: 0, pinned: Vec::new() };
        Self {
            policy,
            limit,
            paths: (0..paths).map(|_| path()).collect(),
            requests: BTreeMap::new(),
            waiting: VecDeque::new(),
            actions: VecDeque::new(),
            turn: 0,
            cache: Cache::new(paths),
            last: HashMap::new(),
            down_since: None,
            #[cfg(test)]
            without: None,
        }
    }

    /// The next action for the driver.
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When to call [`Core::handle_time`] next.
    pub(super) fn poll_time(&self) -> Option<Instant> {
        let first = self.waiting.iter().filter_map(|id| self.requests.get(id)?.deadline).min()?;
        Some(self.down_since.map_or(first, |down_since| first.min(down_since + self.limit)))
    }

    /// Number of incomplete requests.
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Accepts a request. Ids must be unique and increasing.
    pub(super) fn submit(&mut self, id: RequestId, io: Io, now: Instant) {
        self.enqueue(id, io, Some(now + self.limit));
    }

    /// Submits an internal flush to test whether the other paths' sessions survived a device restart that one
    /// path reported. The flush has no deadline, because no caller is waiting for it.
    pub(super) fn verify_sessions(&mut self, id: RequestId) {
        self.enqueue(id, Io::Flush, None);
    }

    fn enqueue(&mut self, id: RequestId, io: Io, deadline: Option<Instant>) {
        let changes = io.changes();
        let mut waits_for = 0;
        if enabled!(self, Order) {
            for older in self.requests.values_mut().filter(|older| overlap(&older.changes, &changes)) {
                older.blocks.push(id);
                waits_for += 1;
            }
        }
        let (covers, known) = (self.cache.answered(), self.cache.known());
        let request = Request {
            io,
            at: None,
            waits_for,
            blocks: Vec::new(),
            changes,
            deadline,
            reroutes: 0,
            begun: false,
            covers,
            known,
            session: 0,
        };
        self.requests.insert(id, request);
        if waits_for == 0 {
            self.route(id);
        }
    }

    /// A path has a new session, with the same initiator port as before.
    pub(super) fn handle_up(&mut self, path: PathId, access: Access) {
        self.cache.handle_up(path);
        if let Some(path) = self.paths.get_mut(path) {
            (path.up, path.access, path.sessions) = (true, access, path.sessions + 1);
        }
        self.handle_login(path);
    }

    /// Handles a new login on `path`. Session reinstatement has terminated the path's earlier commands, even
    /// if the LUN is missing on the new session.
    pub(super) fn handle_login(&mut self, path: PathId) {
        if let Some(path) = self.paths.get_mut(path) {
            path.pinned.clear();
        }
        self.route_waiting();
    }

    /// A path has lost its session and is reconnecting.
    pub(super) fn handle_down(&mut self, path: PathId, reason: String) {
        self.last.insert(path, reason);
        self.cache.handle_down(path);
        if let Some(path) = self.paths.get_mut(path) {
            path.up = false;
        }
        self.fail_over(path);
    }

    /// A path has failed permanently.
    pub(super) fn handle_dead(&mut self, path: PathId, reason: String) {
        self.cache.handle_dead(path);
        self.handle_down(path, reason);
        self.route_waiting();
    }

    /// A path's access state, including changes inferred from its responses.
    pub(super) fn access(&self, path: PathId) -> Option<Access> {
        self.paths.get(path).map(|path| path.access)
    }

    /// A path's access state has changed.
    pub(super) fn handle_access(&mut self, path: PathId, access: Access) {
        if let Some(own) = self.paths.get_mut(path) {
            own.access = access;
            if own.is_usable() {
                self.cache.handle_usable(path);
            }
        }
        if access == Access::Unusable {
            self.fail_over(path);
        }
        self.route_waiting();
    }

    /// A path reports that the device has a volatile cache.
    pub(super) const fn handle_volatile_cache(&mut self) {
        self.cache.handle_volatile();
    }

    /// A path reports a device restart, which may have emptied the volatile cache.
    pub(super) fn handle_restart(&mut self, path: PathId) {
        self.cache.handle_restart(path, enabled!(self, Verify));
        self.route_waiting();
    }

    /// The device reported a deferred write error.
    pub(super) fn handle_write_lost(&mut self) {
        self.cache.handle_write_lost();
        self.route_waiting();
    }

    /// A path flushed its writes before its session ended.
    pub(super) fn handle_path_flushed(&mut self, path: PathId) {
        self.cache.handle_path_flushed(path);
    }

    /// Handles an `error` that could not be delivered because the caller had dropped the request. If the
    /// error reported lost writes, the next flush reports them again.
    pub(super) const fn handle_undelivered(&mut self, error: &IoError) {
        if matches!(error.cause, Cause::CacheLost) {
            self.cache.handle_undelivered();
        }
    }

    /// Expires requests that have waited too long for a path.
    pub(super) fn handle_time(&mut self, now: Instant) {
        let usable = self.paths.iter().any(Path::is_usable);
        self.down_since = if usable { None } else { self.down_since.or(Some(now)) };
        // Fail requests immediately once no path has been usable for the whole path timeout.
        let expired = self.down_since.is_some_and(|down_since| down_since + self.limit <= now);
        let late = |id: &RequestId| {
            let deadline = self.requests.get(id).and_then(|request| request.deadline);
            deadline.is_some_and(|deadline| expired || deadline <= now)
        };
        let (over, waiting) = std::mem::take(&mut self.waiting).into_iter().partition(late);
        self.waiting = waiting;
        for id in Vec::from(over) {
            if usable && self.requests.get(&id).is_some_and(|request| matches!(request.io, Io::Flush)) {
                // The flush timed out waiting for a disconnected path, so it remains unknown whether a device
                // restart lost that path's unflushed writes. Assume that it did, and route the flush again.
                self.cache.give_up();
                self.route(id);
                continue;
            }
            let error = self.unreachable(id);
            self.finish(id, Err(error));
        }
    }

    /// A path has completed a request.
    pub(super) fn handle_answer(&mut self, path: PathId, id: RequestId, result: Result<Bytes, IoError>) {
        let Some(request) = self.requests.get_mut(&id).filter(|request| request.at == Some(path)) else {
            // Ignore the result, because the request has failed over or was abandoned.
            return;
        };
        request.at = None;
        let mut is_present = false;
        if let Some(path) = self.paths.get_mut(path) {
            path.load = path.load.saturating_sub(1);
            is_present = path.sessions == request.session;
        }
        match result {
            // A path reports lost writes only once, so record the loss before retrying the flush.
            Err(IoError { cause: Cause::CacheLost, .. }) if request.reroutes < REROUTES_MAX => {
                request.reroutes += 1;
                self.cache.handle_loss(path);
                self.route(id);
            }
            Err(error) if movable(&request.io, &error) && request.reroutes < REROUTES_MAX => {
                request.reroutes += 1;
                request.begun |= error.outcome == Outcome::Unknown;
                if is_unusable(&error) {
                    self.last.insert(path, error.to_string());
                    self.handle_access(path, Access::Unusable);
                } else if matches!(error.cause, Cause::Lost(_)) && is_present {
                    // Mark the path as down now, because this error can arrive before its `PathLost` event.
                    self.handle_down(path, error.to_string());
                }
                self.route(id);
            }
            Err(error) => {
                // If the failed write may still execute (possible only with `Cause::Lost`), force later
                // writes to the same blocks to use this path.
                let pinned = error.outcome == Outcome::Unknown && matches!(error.cause, Cause::Lost(_));
                if pinned
                    && enabled!(self, Pin)
                    && let Some(path) = self.paths.get_mut(path)
                {
                    path.pinned.append(&mut request.changes);
                }
                self.finish(id, Err(error));
            }
            Ok(data) => {
                let flushes = matches!(request.io, Io::Flush);
                if !flushes && !request.changes.is_empty() && !request.io.is_durable() {
                    self.cache.handle_change(path);
                }
                let flushed = if flushes {
                    self.cache.handle_flush(path, request.covers, request.known)
                } else {
                    Flushed::All
                };
                match flushed {
                    Flushed::All => self.finish(id, Ok(data)),
                    Flushed::InDoubt if request.reroutes < REROUTES_MAX => {
                        request.reroutes += 1;
                        self.route(id);
                    }
                    Flushed::InDoubt | Flushed::Lost => {
                        let cause = Cause::CacheLost;
                        self.finish(id, Err(IoError { request: "flush", outcome: Outcome::Unknown, cause }));
                    }
                }
                if flushes {
                    // Route the queued requests, because other flushes may have been waiting for this result.
                    self.route_waiting();
                }
            }
        }
    }

    /// Cancels a request that its caller has dropped. A dispatched write is not cancelled, because only its
    /// completion shows when overlapping writes may use another path.
    pub(super) fn abandon(&mut self, id: RequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        if request.at.is_some() && !request.changes.is_empty() {
            return;
        }
        let error = IoError { request: request.io.name(), outcome: Outcome::NotDone, cause: Cause::Closed };
        if let Some(path) = request.at.take() {
            if let Some(path) = self.paths.get_mut(path) {
                path.load = path.load.saturating_sub(1);
            }
            self.actions.push_back(Action::Recall { path, id });
        }
        self.waiting.retain(|other| *other != id);
        self.finish(id, Err(error));
    }

    /// Dispatches a request, or queues it until a path is available.
    fn route(&mut self, id: RequestId) {
        let Some(request) = self.requests.get(&id) else { return };
        let changes = request.changes.clone();
        let chosen =
            if matches!(request.io, Io::Flush) { self.choose_for_flush() } else { self.choose(&changes) };
        let Some(path) = chosen else {
            // Keep the queue in submission order.
            let at = self.waiting.iter().position(|other| *other > id).unwrap_or(self.waiting.len());
            return self.waiting.insert(at, id);
        };
        let mut session = 0;
        if let Some(path) = self.paths.get_mut(path) {
            path.load += 1;
            session = path.sessions;
        }
        if let Some(request) = self.requests.get_mut(&id) {
            request.session = session;
            (request.at, request.known) = (Some(path), self.cache.known());
            self.actions.push_back(Action::Send { path, id, io: request.io.clone() });
        }
    }

    /// Chooses the path for a flush. After a device restart, picks a path whose session has not been tested
    /// since, so that the flush detects lost writes. If there is no such path, but a disconnected path has
    /// unflushed writes that may be lost, returns `None` to make the flush wait.
    fn choose_for_flush(&mut self) -> Option<PathId> {
        while let Some(path) = self.cache.suspect() {
            if self.paths.get(path).is_some_and(Path::is_usable) {
                return Some(path);
            }
            self.cache.handle_down(path);
        }
        if self.cache.must_wait_for_reconnect() { None } else { self.choose(&[]) }
    }

    fn choose(&mut self, changes: &[Range<u64>]) -> Option<PathId> {
        let mut suspect = (0..).zip(&self.paths).filter(|(_, path)| overlap(&path.pinned, changes));
        match (suspect.next(), suspect.next()) {
            // An overlapping write may still execute on this path, so use the same path even if it is down.
            // The path queues the request until it reconnects.
            (Some((path, _)), None) => return Some(path),
            // Wait, because overlapping writes may still execute on two paths. A new session on one path
            // would not terminate the old write on the other.
            (Some(_), Some(_)) => return None,
            (None, _) => {}
        }
        let best = self.paths.iter().filter(|path| path.is_usable()).map(|path| path.access).min()?;
        let count = self.paths.len();
        let candidates =
            self.paths.iter().enumerate().filter(|(_, path)| path.is_usable() && path.access == best);
        // Among equally good paths, pick the next in round-robin order.
        let turn = self.turn;
        let distance = |index: usize| (index + count - turn) % count;
        let chosen = match self.policy {
            Policy::Failover => candidates.map(|(index, _)| index).min(),
            Policy::RoundRobin => candidates.map(|(index, _)| index).min_by_key(|index| distance(*index)),
            Policy::LeastQueue => {
                candidates.min_by_key(|(index, path)| (path.load, distance(*index))).map(|(index, _)| index)
            }
        }?;
        self.turn = (chosen + 1) % count;
        Some(chosen)
    }

    /// Moves reads and flushes from `path` to another path, if any is usable. Writes stay on `path`.
    fn fail_over(&mut self, path: PathId) {
        if !self.paths.iter().any(Path::is_usable) {
            return;
        }
        let stays = |request: &Request| !request.changes.is_empty() && enabled!(self, Stay);
        let leaves = |(_, request): &(&RequestId, &Request)| request.at == Some(path) && !stays(request);
        let ids: Vec<_> = self.requests.iter().filter(leaves).map(|(id, _)| *id).collect();
        for id in ids {
            if let Some(request) = self.requests.get_mut(&id) {
                request.at = None;
            }
            if let Some(path) = self.paths.get_mut(path) {
                path.load = path.load.saturating_sub(1);
            }
            self.actions.push_back(Action::Recall { path, id });
            self.route(id);
        }
    }

    /// Routes the queued requests again.
    fn route_waiting(&mut self) {
        for id in std::mem::take(&mut self.waiting) {
            self.route(id);
        }
    }

    fn finish(&mut self, id: RequestId, result: Result<Bytes, IoError>) {
        let Some(request) = self.requests.remove(&id) else { return };
        let result = result.map_err(|error| match request.begun {
            true => IoError { outcome: Outcome::Unknown, ..error },
            false => error,
        });
        self.actions.push_back(Action::Answer { id, result });
        for next in request.blocks {
            let Some(blocked) = self.requests.get_mut(&next) else { continue };
            blocked.waits_for = blocked.waits_for.saturating_sub(1);
            if blocked.waits_for == 0 {
                self.route(next);
            }
        }
    }

    fn unreachable(&self, id: RequestId) -> IoError {
        let request = self.requests.get(&id).map_or("request", |request| request.io.name());
        let mut reasons: Vec<_> = self.last.iter().collect();
        reasons.sort();
        let reasons: Vec<_> = reasons.into_iter().map(|(_, reason)| reason.as_str()).collect();
        let why = if self.paths.iter().any(Path::is_usable) {
            "earlier writes to these blocks may still be in flight on several failed paths"
        } else {
            "all paths have failed"
        };
        let cause = Cause::Lost(Arc::new(std::io::Error::other(format!("{why}: {}", reasons.join("; ")))));
        IoError { request, outcome: Outcome::NotDone, cause }
    }
}

/// Whether a failed request can safely be retried on another path, and may succeed there.
fn movable(io: &Io, error: &IoError) -> bool {
    let harmless = !io.changes_data() || error.outcome == Outcome::NotDone;
    if is_unusable(error) {
        // A request split into several commands may have partly executed. Repeating it is harmless, because
        // it is no longer in flight and nothing newer was written to its blocks. The exception is COMPARE AND
        // WRITE, which is not idempotent.
        return harmless || !matches!(io, Io::CompareAndWrite { .. });
    }
    harmless && matches!(error.cause, Cause::Lost(_) | Cause::Closed)
}

/// Whether the error is specific to this path: NOT READY because of its access state (standby 04/0B,
/// unavailable 04/0C, offline 04/12), or no such logical unit at this target port (SAM-5 §5.11).
fn is_unusable(error: &IoError) -> bool {
    match &error.cause {
        Cause::Device { sense: Some(sense), .. } => {
            sense.asc == Asc::LOGICAL_UNIT_NOT_SUPPORTED
                || sense.key == SenseKey::NotReady
                    && matches!((sense.asc.code, sense.asc.qualifier), (4, 0x0b | 0x0c | 0x12))
        }
        _ => false,
    }
}
