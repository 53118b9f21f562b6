//! One request: its pieces under way, what was read so far, and how it will end.

use std::ops::Range;
use std::time::Instant;

use bytes::{Bytes, BytesMut};

use super::shape::{Cut, Piece, Shape};
use super::{CommandId, RequestId};
use crate::block::io::{Cause, Io, IoError, Outcome, overlap};

/// Where a piece is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// Here, until this time if there is one.
    Waiting(Option<Instant>),
    /// At the target.
    Sent(CommandId),
    /// Perhaps still at the target, by a session that is lost.
    Doubt,
}

/// A piece that was begun and has not ended.
#[derive(Clone, Debug)]
pub(super) struct Flight {
    /// Where its bytes stand in the request.
    pub(super) at: u64,
    pub(super) piece: Piece,
    pub(super) place: Place,
    pub(super) tries: u32,
    /// Some of it may have been done by an earlier try.
    pub(super) maybe_done: bool,
    /// Its place is read to find out whether it was done.
    pub(super) reads_back: bool,
    /// An ABORT TASK was asked for.
    pub(super) aborting: bool,
    /// What a flush covers.
    pub(super) covers: u64,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) io: Io,
    /// Place among all requests.
    pub(super) number: u64,
    pub(super) deadline: Instant,
    /// When the session is given up because an ABORT TASK was of no use.
    pub(super) give_up: Option<Instant>,
    pub(super) cut: Cut,
    pub(super) flights: Vec<Flight>,
    /// Unfinished requests before it that change the same blocks.
    pub(super) waits_for: usize,
    /// Requests that wait for it.
    pub(super) blocks: Vec<RequestId>,
    pub(super) changes: Vec<Range<u64>>,
    pub(super) queued: bool,
    /// A piece was done.
    pub(super) touched: bool,
    /// FUA by a flush of its own has begun.
    flush_after: bool,
    /// A piece was cut off that can be answered before it is on stable storage.
    cached: bool,
    /// A compare and write that was done once, as its place says or its answer did. Where it may be undone its place is read again.
    pub(super) found_done: bool,
    pub(super) failure: Option<Failure>,
    /// Nobody waits for it.
    pub(super) abandoned: bool,
    /// It belongs to `replay`, not to a caller.
    pub(super) internal: bool,
    /// It is a flush, and what it covers may be lost.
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
            cut: Cut::default(),
            flights: Vec::new(),
            waits_for: 0,
            blocks: Vec::new(),
            changes,
            queued: false,
            touched: false,
            flush_after: false,
            cached: false,
            found_done: false,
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

    /// The next flight that may be sent now: one that is sent again, else a new one.
    pub(super) fn next(&mut self, shape: &Shape, now: Instant) -> Option<&mut Flight> {
        let ready = |flight: &Flight| matches!(flight.place, Place::Waiting(until) if until.is_none_or(|at| at <= now));
        let index = match self.flights.iter().position(ready) {
            Some(index) => index,
            None => {
                let (at, piece) = self.begin(shape)?;
                // It was done before the device restarted.
                let doubtful = self.found_done && matches!(piece, Piece::CompareAndWrite { .. });
                self.flights.push(Flight {
                    at,
                    piece,
                    place: Place::Waiting(None),
                    tries: 0,
                    maybe_done: doubtful,
                    reads_back: doubtful,
                    aborting: false,
                    covers: 0,
                });
                self.flights.len() - 1
            }
        };
        self.flights.get_mut(index)
    }

    /// Whether SYNCHRONIZE CACHE must follow: by what was sent, since what the device can do may have changed. What was found done when its
    /// place was read may not have reached stable storage either.
    fn flushes_after(&self, shape: &Shape) -> bool {
        self.io.is_durable() && (self.cached || self.found_done) && shape.geometry.volatile_cache
    }

    fn begin(&mut self, shape: &Shape) -> Option<(u64, Piece)> {
        if let Some((at, piece)) = self.cut.next(&self.io, shape) {
            self.cached |= !piece.has_force_unit_access();
            return Some((at, piece));
        }
        let flushes = self.flushes_after(shape);
        if !self.flights.is_empty() || self.flush_after || !flushes {
            return None;
        }
        self.flush_after = true;
        Some((0, Piece::Flush))
    }

    /// Whether [`Job::next`] has one.
    pub(super) fn has_next(&self, shape: &Shape, now: Instant) -> bool {
        let ready = |flight: &Flight| matches!(flight.place, Place::Waiting(until) if until.is_none_or(|at| at <= now));
        let flushes = self.flushes_after(shape);
        let flush = self.flights.is_empty() && !self.flush_after && flushes;
        self.flights.iter().any(ready) || !self.cut.is_over() || flush
    }

    /// Everything of it was done.
    pub(super) fn is_done(&self, shape: &Shape) -> bool {
        let flushes = self.flushes_after(shape);
        self.cut.is_over() && self.flights.is_empty() && (self.flush_after || !flushes)
    }

    /// Takes what a piece brought.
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

    /// Its answer once it is done.
    pub(super) fn take_read(&mut self) -> Bytes {
        if self.read.is_empty() { std::mem::take(&mut self.whole) } else { self.read.split().freeze() }
    }

    /// All of it is to be done again: the device may have forgotten what it did.
    pub(super) fn rewind(&mut self) {
        if !self.touched {
            return;
        }
        self.flush_after = false;
        // What is here only waits will be cut off again.
        self.flights.retain(|flight| !matches!(flight.place, Place::Waiting(_)));
        let is_swap = |flight: &Flight| matches!(flight.piece, Piece::CompareAndWrite { .. });
        self.found_done |= matches!(self.io, Io::CompareAndWrite { .. });
        // Two swaps beside each other would not find what they expect.
        if !self.flights.iter().any(is_swap) {
            self.cut.rewind();
        }
    }

    /// Something of it is, or may be, at the target.
    pub(super) fn is_out(&self) -> bool {
        self.flights.iter().any(|flight| !matches!(flight.place, Place::Waiting(_)))
    }

    /// Notes why it fails; the first reason counts.
    pub(super) fn fail(&mut self, cause: Cause, maybe_done: bool) {
        let failure = self.failure.get_or_insert(Failure { cause, maybe_done });
        failure.maybe_done |= maybe_done;
        self.drop_waiting();
    }

    /// Drops what is here only, and remembers what of it may have been done.
    fn drop_waiting(&mut self) {
        let mut maybe_done = false;
        self.flights.retain(|flight| {
            let waits = matches!(flight.place, Place::Waiting(_));
            maybe_done |= waits && flight.maybe_done;
            !waits
        });
        if let Some(failure) = &mut self.failure {
            failure.maybe_done |= maybe_done;
        }
    }

    /// The error that it ends with now. What is still out may have been done.
    pub(super) fn error(&self, cause: Cause, maybe_done: bool) -> IoError {
        let doubt = maybe_done || self.touched || self.is_out() || self.flights.iter().any(|f| f.maybe_done);
        // To a flush that is sent again the device would say that all is well.
        let lost = matches!(cause, Cause::CacheLost);
        let outcome =
            if lost || doubt && self.io.changes_data() { Outcome::Unknown } else { Outcome::NotDone };
        IoError { request: self.io.name(), outcome, cause }
    }
}
