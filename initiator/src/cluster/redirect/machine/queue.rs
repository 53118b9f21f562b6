//! The requests of a device whose way to the medium changes. Each stays here until it is answered, and goes again over the next way.
//!
//! * Of requests that change the same bytes only the oldest is out. So what goes again never undoes what is newer.
//! * What the end of a way answers is no answer: the request waits for the next one.
//! * A flush tells of a restart of the device between the ways, which neither of them knows for itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::block::io::{Cause, Io, IoError, Outcome, overlap};

/// A time, counted from any moment in the past that stays the same.
pub type Moment = Duration;

/// A request; later ones have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// The number of a way; later ones have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WayId(pub u64);

/// A request that is to be submitted now.
#[derive(Debug)]
pub struct Dispatch {
    /// Which.
    pub id: RequestId,
    /// Over which way: its answer is told with this.
    pub way: WayId,
    /// What.
    pub io: Io,
}

#[derive(Debug)]
struct Request {
    io: Io,
    begun: Moment,
    changes: Vec<Range<u64>>,
    /// Older requests that change the same bytes.
    waits_for: usize,
    /// Those that wait for it.
    blocks: Vec<RequestId>,
}

#[derive(Debug)]
pub(super) struct Queue {
    requests: BTreeMap<RequestId, Request>,
    /// What may be sent and was not, on this way.
    ready: BTreeSet<RequestId>,
    last: u64,
    way: WayId,
    /// Requests are sent, those up to this number.
    admitted: Option<RequestId>,
    answers: VecDeque<(RequestId, Result<Bytes, IoError>)>,
    /// When the first and the last change were answered that may be in a volatile cache.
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
            way: WayId(1),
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

    /// A way has answered.
    pub(super) fn answered(
        &mut self,
        way: WayId,
        id: RequestId,
        result: Result<Bytes, IoError>,
        now: Moment,
    ) {
        if way != self.way || result.as_ref().is_err_and(is_end_of_way) {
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
                // It covers what was answered before it was submitted.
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

    /// Sends nothing more over this way. What is under way there may still be answered.
    pub(super) const fn hold(&mut self) {
        self.admitted = None;
    }

    /// Ends [`Queue::hold`].
    pub(super) const fn admit(&mut self) {
        self.admitted = ALL;
    }

    /// Sends over this way what came before now, and no more.
    pub(super) const fn drain(&mut self) {
        self.admitted = Some(RequestId(self.last));
    }

    pub(super) fn is_drained(&self) -> bool {
        self.requests.first_key_value().is_none_or(|(id, _)| self.admitted < Some(*id))
    }

    /// There is a new way, and the one before can change nothing any more. What was answered before is on stable storage, if the device has not
    /// restarted for `quiet`.
    pub(super) fn open(&mut self, quiet: Duration, now: Moment) {
        self.way = WayId(self.way.0 + 1);
        self.admitted = ALL;
        self.cache_lost |= self.unflushed.take().is_some_and(|(first, _)| now.saturating_sub(first) >= quiet);
        let free = |(id, request): (&RequestId, &Request)| (request.waits_for == 0).then_some(*id);
        self.ready = self.requests.iter().filter_map(free).collect();
    }

    /// Answers everything with `cause`, now and later.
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

/// Whether an error says that there is no way any more, and nothing of the request.
const fn is_end_of_way(error: &IoError) -> bool {
    matches!(error.cause, Cause::ClaimLost(_) | Cause::ReservationConflict | Cause::Closed | Cause::Lost(_))
}
