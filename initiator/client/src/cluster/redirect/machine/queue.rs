//! The request queue of a redirectable device. A request stays queued until it completes, and is retried on
//! each new route.
//!
//! * Of the requests that write to the same bytes, only the oldest is in flight, so a retry never overwrites
//!   newer data.
//! * An error that only reports the end of a route is ignored, and the request waits for the next route.
//! * If the device restarted between two routes, neither of them can detect the lost writes, so this queue
//!   fails the next flush.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::block::io::{Cause, Io, IoError, Outcome, overlap};

/// A timestamp, relative to any fixed point in the past.
pub type Moment = Duration;

/// Identifies a request. IDs increase with each submission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// Identifies a route. IDs increase with each new route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RouteId(pub u64);

/// A request to submit now.
#[derive(Debug)]
pub struct Dispatch {
    /// The request's ID.
    pub id: RequestId,
    /// The route. Pass it back with the result.
    pub way: RouteId,
    /// The request itself.
    pub io: Io,
}

#[derive(Debug)]
struct Request {
    io: Io,
    begun: Moment,
    changes: Vec<Range<u64>>,
    /// Number of older, unfinished requests that write to the same bytes.
    waits_for: usize,
    /// Newer requests that wait for this one.
    blocks: Vec<RequestId>,
}

#[derive(Debug)]
pub(super) struct Queue {
    requests: BTreeMap<RequestId, Request>,
    /// Requests that wait for no overlapping write, and have not yet been sent on the current route.
    ready: BTreeSet<RequestId>,
    last: u64,
    way: RouteId,
    /// The highest request ID that may be sent. If `None`, no request may be sent.
    admitted: Option<RequestId>,
    answers: VecDeque<(RequestId, Result<Bytes, IoError>)>,
    /// Completion times of the first and the last unflushed write.
    unflushed: Option<(Moment, Moment)>,
    cache_lost: bool,
    over: Option<Cause>,
}

const ALL: Option<RequestId> = Some(RequestId(u64::MAX));

impl Queue {
    pub(super) const fn new() -> Self {
        Self {
            requests: BTreeMap::new(),
            ready: BTreeSet::new(),
            last: 0,
            way: RouteId(1),
            admitted: ALL,
            answers: VecDeque::new(),
            unflushed: None,
            cache_lost: false,
            over: None,
        }
    }

    pub(super) fn submit(&mut self, io: Io, now: Moment) -> RequestId {
        self.last += 1;
        let id = RequestId(self.last);
        if let Some(cause) = &self.over {
            let error = IoError { request: io.name(), outcome: Outcome::NotDone, cause: cause.clone() };
            self.answers.push_back((id, Err(error)));
            return id;
        }
        let changes = io.changes();
        let mut waits_for = 0;
        if !changes.is_empty() {
            for older in self.requests.values_mut().filter(|older| overlap(&older.changes, &changes)) {
                older.blocks.push(id);
                waits_for += 1;
            }
        }
        if waits_for == 0 {
            self.ready.insert(id);
        }
        self.requests.insert(id, Request { io, begun: now, changes, waits_for, blocks: Vec::new() });
        id
    }

    pub(super) fn poll_dispatch(&mut self) -> Option<Dispatch> {
        let id = self.ready.first().copied().filter(|id| self.admitted >= Some(*id))?;
        self.ready.remove(&id);
        let io = self.requests.get(&id)?.io.clone();
        Some(Dispatch { id, way: self.way, io })
    }

    pub(super) fn poll_answer(&mut self) -> Option<(RequestId, Result<Bytes, IoError>)> {
        self.answers.pop_front()
    }

    /// See [`Owner::unheard`](super::Owner::unheard).
    pub(super) const fn unheard(&mut self, error: &IoError) {
        self.cache_lost |= matches!(error.cause, Cause::CacheLost);
    }

    /// Handles the result of a request that was dispatched on route `way`.
    pub(super) fn answered(
        &mut self,
        way: RouteId,
        id: RequestId,
        result: Result<Bytes, IoError>,
        now: Moment,
    ) {
        if way != self.way || result.as_ref().is_err_and(is_route_error) {
            return;
        }
        let Some(request) = self.requests.remove(&id) else { return };
        for next in request.blocks {
            let Some(blocked) = self.requests.get_mut(&next) else { continue };
            blocked.waits_for = blocked.waits_for.saturating_sub(1);
            if blocked.waits_for == 0 {
                self.ready.insert(next);
            }
        }
        let result = match (&request.io, result) {
            (Io::Flush, Ok(_)) if std::mem::take(&mut self.cache_lost) => {
                Err(IoError { request: "flush", outcome: Outcome::Unknown, cause: Cause::CacheLost })
            }
            (Io::Flush, Ok(data)) => {
                // A flush covers the writes that completed before it was submitted.
                self.unflushed = self
                    .unflushed
                    .filter(|(_, last)| *last >= request.begun)
                    .map(|(first, last)| (first.max(request.begun), last));
                Ok(data)
            }
            (io, Ok(data)) => {
                if io.changes_data() && !io.is_durable() {
                    self.unflushed = Some((self.unflushed.map_or(now, |(first, _)| first), now));
                }
                Ok(data)
            }
            (_, error) => error,
        };
        self.answers.push_back((id, result));
    }

    /// Stops dispatching. Requests in flight may still complete.
    pub(super) const fn hold(&mut self) {
        self.admitted = None;
    }

    /// Resumes dispatching requests after [`Queue::hold`].
    pub(super) const fn admit(&mut self) {
        self.admitted = ALL;
    }

    /// Allows the requests submitted so far to be sent, and keeps later requests queued.
    pub(super) const fn drain(&mut self) {
        self.admitted = Some(RequestId(self.last));
    }

    pub(super) fn is_drained(&self) -> bool {
        self.requests.first_key_value().is_none_or(|(id, _)| self.admitted < Some(*id))
    }

    /// Switches to a new route. The previous route must already be fenced. `quiet` is the time since the
    /// device last restarted. Unflushed writes from before that restart count as lost. Later writes are
    /// durable, because the new reservation holder has flushed the device.
    pub(super) fn open(&mut self, quiet: Duration, now: Moment) {
        self.way = RouteId(self.way.0 + 1);
        self.admitted = ALL;
        self.cache_lost |= self.unflushed.take().is_some_and(|(first, _)| now.saturating_sub(first) >= quiet);
        let free = |(id, request): (&RequestId, &Request)| (request.waits_for == 0).then_some(*id);
        self.ready = self.requests.iter().filter_map(free).collect();
    }

    /// Fails all current and future requests with `cause`.
    pub(super) fn end(&mut self, cause: &Cause) {
        for (id, request) in std::mem::take(&mut self.requests) {
            let error =
                IoError { request: request.io.name(), outcome: Outcome::Unknown, cause: cause.clone() };
            self.answers.push_back((id, Err(error)));
        }
        self.ready.clear();
        self.over = Some(cause.clone());
    }
}

/// Whether an error means that the route has failed, rather than the request itself.
const fn is_route_error(error: &IoError) -> bool {
    matches!(error.cause, Cause::ClaimLost(_) | Cause::ReservationConflict | Cause::Closed | Cause::Lost(_))
}
