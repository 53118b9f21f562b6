//! Counters for the metrics and the status page.
//!
//! Each logical unit and each session has its own relaxed atomic counters, so that they share no cache line
//! on the data path. Sums are computed on demand and include removed units and closed sessions, so they never
//! decrease. Latencies include the wait for memory and for a thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lunkeep_common::scsi::Status;
use parking_lot::Mutex;

use crate::device::MediaOp;

/// The kind of an I/O operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads, comparisons included.
    Read,
    /// All writes, except UNMAP.
    Write,
    /// Deallocations.
    Unmap,
    /// Cache flushes.
    Flush,
    /// Metadata queries and parameter saves.
    Other,
}

impl Operation {
    /// All kinds, in the order of [`Totals::operations`].
    pub const ALL: [Self; 5] = [Self::Read, Self::Write, Self::Unmap, Self::Flush, Self::Other];

    /// Its name in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Unmap => "unmap",
            Self::Flush => "flush",
            Self::Other => "other",
        }
    }

    /// Classifies an operation, and returns its length in bytes.
    pub(crate) fn of(op: &MediaOp) -> (Self, u64) {
        let total = |data: &[bytes::Bytes]| data.iter().map(|part| part.len() as u64).sum();
        match op {
            MediaOp::Read { len, .. } => (Self::Read, (*len).into()),
            MediaOp::ReadForCopy { len, .. }
            | MediaOp::Verify { len, .. }
            | MediaOp::Prefetch { len, .. } => (Self::Read, *len),
            MediaOp::Write { data, .. }
            | MediaOp::WriteAndVerify { data, .. }
            | MediaOp::OrWrite { data, .. }
            | MediaOp::CompareAndWrite { write: data, .. } => (Self::Write, total(data)),
            MediaOp::WriteSame { len, .. } => (Self::Write, *len),
            MediaOp::Unmap { ranges } => (Self::Unmap, ranges.iter().map(|(_, len)| *len).sum()),
            MediaOp::Flush => (Self::Flush, 0),
            MediaOp::BlockStatus { .. } | MediaOp::Save(_) => (Self::Other, 0),
        }
    }
}

/// Upper bounds of the latency histogram in microseconds. One more bucket counts longer latencies.
pub const LATENCY_BOUNDS: [u64; 14] =
    [50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 500_000, 1_000_000, 10_000_000];

/// Number of histogram buckets.
pub const LATENCY_BUCKETS: usize = LATENCY_BOUNDS.len() + 1;

/// The counters for one kind of operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationTotals {
    /// Completed operations, including failed ones.
    pub count: u64,
    /// Failed operations.
    pub errors: u64,
    /// Bytes of successful operations.
    pub bytes: u64,
    /// Total latency in nanoseconds.
    pub nanos: u64,
    /// The latency histogram; see [`LATENCY_BOUNDS`].
    pub buckets: [u64; LATENCY_BUCKETS],
}

/// The I/O counters of one logical unit, or of all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// By kind, in the order of [`Operation::ALL`].
    pub operations: [OperationTotals; 5],
}

impl Totals {
    /// The counters for one kind of operation.
    #[must_use]
    pub const fn of(&self, operation: Operation) -> &OperationTotals {
        &self.operations[operation as usize]
    }

    fn add(&mut self, other: &Self) {
        for (sum, part) in self.operations.iter_mut().zip(&other.operations) {
            sum.count += part.count;
            sum.errors += part.errors;
            sum.bytes += part.bytes;
            sum.nanos += part.nanos;
            sum.buckets.iter_mut().zip(part.buckets).for_each(|(sum, part)| *sum += part);
        }
    }
}

/// The counters of one logical unit.
#[derive(Debug, Default)]
pub(crate) struct UnitCounters([OperationCounters; 5]);

#[derive(Debug, Default)]
struct OperationCounters {
    errors: AtomicU64,
    bytes: AtomicU64,
    nanos: AtomicU64,
    buckets: [AtomicU64; LATENCY_BUCKETS],
}

impl UnitCounters {
    /// Counts a completed operation.
    pub(crate) fn ended(&self, (operation, bytes): (Operation, u64), ok: bool, took: Duration) {
        let counters = &self.0[operation as usize];
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let bucket = LATENCY_BOUNDS.partition_point(|bound| bound * 1000 < nanos);
        counters.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        counters.nanos.fetch_add(nanos, Ordering::Relaxed);
        let (counter, count) = if ok { (&counters.bytes, bytes) } else { (&counters.errors, 1) };
        counter.fetch_add(count, Ordering::Relaxed);
    }

    /// A snapshot of the counters.
    pub(crate) fn totals(&self) -> Totals {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let operations = std::array::from_fn(|at| {
            let own = &self.0[at];
            let buckets = std::array::from_fn(|at| read(&own.buckets[at]));
            OperationTotals {
                count: buckets.iter().sum(),
                errors: read(&own.errors),
                bytes: read(&own.bytes),
                nanos: read(&own.nanos),
                buckets,
            }
        });
        Totals { operations }
    }
}

/// The command counters of one session, or of all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandTotals {
    /// Completed commands, with any status.
    pub commands: u64,
    /// Commands that ended with CHECK CONDITION.
    pub check_conditions: u64,
    /// Commands that ended with RESERVATION CONFLICT.
    pub reservation_conflicts: u64,
    /// Commands that ended with BUSY or TASK SET FULL.
    pub busy: u64,
    /// Commands that ended with TASK ABORTED.
    pub aborted: u64,
    /// Bytes of data sent to initiators.
    pub bytes_out: u64,
    /// Bytes of data received from initiators.
    pub bytes_in: u64,
}

impl CommandTotals {
    fn add(&mut self, other: &Self) {
        self.commands += other.commands;
        self.check_conditions += other.check_conditions;
        self.reservation_conflicts += other.reservation_conflicts;
        self.busy += other.busy;
        self.aborted += other.aborted;
        self.bytes_out += other.bytes_out;
        self.bytes_in += other.bytes_in;
    }
}

/// The counters of one session.
#[derive(Debug, Default)]
pub(crate) struct SessionCounters {
    commands: AtomicU64,
    check_conditions: AtomicU64,
    reservation_conflicts: AtomicU64,
    busy: AtomicU64,
    aborted: AtomicU64,
    bytes_out: AtomicU64,
    bytes_in: AtomicU64,
}

impl SessionCounters {
    /// Counts a completed command and its data-in bytes.
    pub(crate) fn answered(&self, status: Status, data: usize) {
        self.commands.fetch_add(1, Ordering::Relaxed);
        self.bytes_out.fetch_add(data as u64, Ordering::Relaxed);
        let special = match status {
            Status::Good | Status::ConditionMet | Status::AcaActive => return,
            Status::CheckCondition => &self.check_conditions,
            Status::ReservationConflict => &self.reservation_conflicts,
            Status::Busy | Status::TaskSetFull => &self.busy,
            Status::TaskAborted => &self.aborted,
        };
        special.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of commands that have succeeded.
    pub(super) fn succeeded(&self) -> u64 {
        let CommandTotals { commands, check_conditions, reservation_conflicts, busy, aborted, .. } =
            self.totals();
        commands.saturating_sub(check_conditions + reservation_conflicts + busy + aborted)
    }

    /// Counts data-out bytes.
    pub(crate) fn received(&self, bytes: usize) {
        self.bytes_in.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// A snapshot of the counters.
    pub(crate) fn totals(&self) -> CommandTotals {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        CommandTotals {
            commands: read(&self.commands),
            check_conditions: read(&self.check_conditions),
            reservation_conflicts: read(&self.reservation_conflicts),
            busy: read(&self.busy),
            aborted: read(&self.aborted),
            bytes_out: read(&self.bytes_out),
            bytes_in: read(&self.bytes_in),
        }
    }
}

/// All counters of a server.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    units: Mutex<Kept<UnitCounters, Totals>>,
    sessions: Mutex<Kept<SessionCounters, CommandTotals>>,
    /// Sessions opened.
    pub(crate) sessions_begun: AtomicU64,
    /// Connections that ended abnormally, or whose login failed.
    pub(crate) connections_failed: AtomicU64,
    /// Successful erasures.
    pub(crate) erasures: AtomicU64,
    /// Erasures that failed.
    pub(crate) erasures_failed: AtomicU64,
}

/// The counters that are still in use, and the total of those that have been dropped.
#[derive(Debug, Default)]
struct Kept<C, T> {
    live: Vec<Arc<C>>,
    gone: T,
}

impl<C: Default, T: Default + Copy> Kept<C, T> {
    fn make(&mut self, totals: impl Fn(&C) -> T, add: impl Fn(&mut T, &T)) -> Arc<C> {
        self.fold(totals, add);
        let counters = Arc::new(C::default());
        self.live.push(counters.clone());
        counters
    }

    /// Drops the counters that are no longer referenced elsewhere and so cannot change, after adding their
    /// values to `gone`.
    fn fold(&mut self, totals: impl Fn(&C) -> T, add: impl Fn(&mut T, &T)) {
        let gone = &mut self.gone;
        self.live.retain(|counters| {
            let used = Arc::strong_count(counters) > 1;
            if !used {
                add(gone, &totals(counters));
            }
            used
        });
    }

    fn sum(&self, totals: impl Fn(&C) -> T, add: impl Fn(&mut T, &T)) -> T {
        let mut sum = self.gone;
        self.live.iter().for_each(|counters| add(&mut sum, &totals(counters)));
        sum
    }
}

impl Counters {
    /// Creates the counters for a new logical unit.
    pub(crate) fn for_unit(&self) -> Arc<UnitCounters> {
        self.units.lock().make(UnitCounters::totals, Totals::add)
    }

    /// Creates the counters for a new session.
    pub(crate) fn for_session(&self) -> Arc<SessionCounters> {
        self.sessions.lock().make(SessionCounters::totals, CommandTotals::add)
    }

    /// The sum over all logical units.
    pub(crate) fn units(&self) -> Totals {
        self.units.lock().sum(UnitCounters::totals, Totals::add)
    }

    /// The sum over all sessions.
    pub(crate) fn sessions(&self) -> CommandTotals {
        self.sessions.lock().sum(SessionCounters::totals, CommandTotals::add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_totals_include_removed_luns() {
        let counters = Counters::default();
        for round in 1..=3 {
            let unit = counters.for_unit();
            unit.ended((Operation::Write, 512), true, Duration::from_micros(60));
            unit.ended((Operation::Read, 512), false, Duration::from_secs(60));
            let (before, totals) = (counters.units(), unit.totals());
            drop(unit);
            assert_eq!(counters.units(), before);
            assert_eq!(totals.of(Operation::Write).buckets[1], 1);
            assert_eq!(totals.of(Operation::Read).buckets[LATENCY_BUCKETS - 1], 1);
            let (written, read) = (before.of(Operation::Write), before.of(Operation::Read));
            assert_eq!((written.count, written.bytes, written.errors), (round, 512 * round, 0));
            assert_eq!((read.count, read.bytes, read.errors), (round, 0, round));
        }
        assert_eq!(counters.units.lock().live.len(), 1, "removed units are freed");
    }

    #[test]
    fn bucket_bounds_are_inclusive() {
        let unit = UnitCounters::default();
        unit.ended((Operation::Flush, 0), true, Duration::from_micros(50));
        unit.ended((Operation::Flush, 0), true, Duration::from_nanos(50_001));
        let flushes = unit.totals().operations[Operation::Flush as usize];
        assert_eq!(flushes.buckets[..3], [1, 1, 0]);
        assert_eq!((flushes.count, flushes.nanos), (2, 100_001));
    }

    #[test]
    fn commands_are_counted_by_status() {
        let counters = Counters::default();
        let session = counters.for_session();
        for status in [Status::Good, Status::CheckCondition, Status::ReservationConflict, Status::Busy] {
            session.answered(status, 100);
        }
        session.received(7);
        drop(session);
        let sum = counters.sessions();
        assert_eq!((sum.commands, sum.check_conditions, sum.reservation_conflicts, sum.busy), (4, 1, 1, 1));
        assert_eq!((sum.bytes_out, sum.bytes_in, sum.aborted), (400, 7, 0));
    }
}
