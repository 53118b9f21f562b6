//! The health of a logical unit: ok, low on space, stalled or failed, with the reason.
//!
//! The data path has two hooks, both lock-free unless there is an error to record:
//!
//! * [`Health::admit`] decides whether a request may start and counts it as in flight until its guard is
//!   dropped. A request that completes without waiting (a page cache hit) only needs [`Health::allows`].
//! * [`Health::observe`] records its result.
//!
//! A change to the image that bypasses its `SwappableDisk` must hold a guard for [`Io::Write`] or
//! [`Io::Flush`], or run inside [`Health::maintenance`]. The file monitor attributes any other modification
//! to another process. In case the medium is ejected, it must also hold a `backend::ejected::OwnChange`.
//!
//! An observed error is reported but blocks nothing: a disk that cannot continue safely rejects further
//! writes itself. Only a [`Finding`] blocks requests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::image::DiskError;

/// The LUN is reported as stalled once a request, or a health check of its files, has run for this long.
pub const STALL_AFTER: Duration = Duration::from_secs(3);

/// Minimum time for which an I/O error stays in the health report, so that polling clients see it and a flaky
/// disk does not flood the event log.
const ERROR_HOLD: Duration = Duration::from_secs(10);

/// Number of in-flight counters. Requests that start between the same two health samples share a counter,
/// which gives their approximate age.
const SLOTS: usize = 8;

/// What a request does to the LUN's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Io {
    Read,
    /// Anything that changes data, UNMAP included.
    Write,
    Flush,
    /// Writes the reservation record. Failures of `Record` and `Claim` requests affect the LUN's health, but
    /// these requests are never counted as in flight.
    Record,
    /// Writes the claim metadata area.
    Claim,
}

impl Io {
    const ALL: [Self; 5] = [Self::Read, Self::Write, Self::Flush, Self::Record, Self::Claim];

    const fn bit(self) -> u8 {
        1 << self as u8
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
            Self::Record => "reservation change",
            Self::Claim => "claim or lock",
        }
    }
}

/// Health states, in order of severity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    #[default]
    Ok,
    LowSpace,
    Stalled,
    Failed,
}

impl State {
    pub const ALL: [Self; 4] = [Self::Ok, Self::LowSpace, Self::Stalled, Self::Failed];

    /// Its name in JSON and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::LowSpace => "low_space",
            Self::Stalled => "stalled",
            Self::Failed => "failed",
        }
    }

    /// Its name in messages.
    pub const fn label(self) -> &'static str {
        match self {
            Self::LowSpace => "low on space",
            other => other.name(),
        }
    }
}

/// Which requests are refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Block {
    #[default]
    Nothing,
    /// Writes and flushes are refused, because their data would be lost.
    Writes,
    /// Reads are refused too, because they would return wrong data. Stays in force until [`Health::reset`].
    Everything,
}

impl Block {
    const fn mask(self) -> u8 {
        match self {
            Self::Nothing => 0,
            Self::Writes => Io::Write.bit() | Io::Flush.bit(),
            Self::Everything => u8::MAX,
        }
    }
}

/// The result of the health monitor's background checks. With [`State::Ok`], `reason` is a warning or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finding {
    pub state: State,
    pub block: Block,
    /// Another process has changed the content.
    pub overwritten: bool,
    /// The image's path no longer names the open file.
    pub displaced: bool,
    pub reason: String,
}

/// The health as of the last sample.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub state: State,
    pub reason: String,
    /// When the unit entered the state.
    pub since: SystemTime,
    /// Whether requests fail for lack of space. Space that is only low does not count.
    pub is_out_of_space: bool,
}

/// The health of one logical unit.
#[derive(Debug)]
pub struct Health {
    /// A bit mask of the kinds of request that are refused; see [`Io::bit`].
    blocked: AtomicU8,
    /// The kinds of request whose last result was an error.
    failing: AtomicU8,
    /// Index of the `in_flight` counters that new requests increment.
    slot: AtomicUsize,
    in_flight: [[AtomicU32; Io::ALL.len()]; SLOTS],
    /// Writes and flushes admitted so far.
    changes: AtomicU64,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// Names the LUN and its image in the log.
    label: String,
    /// For each in-flight counter, the time at which new requests switched to another counter. The requests
    /// that it still counts are at least that old. Only meaningful while the counter is non-zero.
    closed: [Option<Instant>; SLOTS],
    errors: [Option<SeenError>; Io::ALL.len()],
    finding: Finding,
    /// Incremented when maintenance starts and when it ends.
    generation: u64,
    maintaining: usize,
    report: Report,
}

/// A series of errors for one `Io` kind.
#[derive(Debug)]
struct SeenError {
    /// The first error's message, since later errors are usually its consequence.
    reason: String,
    state: State,
    first: Instant,
    last: Instant,
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct InFlight {
    health: Arc<Health>,
    slot: usize,
    io: Io,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.health.in_flight[self.slot][self.io as usize].fetch_sub(1, SeqCst);
    }
}

/// A guard that is held while this process renames, resizes or replaces the image.
#[derive(Debug)]
#[must_use]
pub(crate) struct Maintenance(Arc<Health>);

impl Drop for Maintenance {
    fn drop(&mut self) {
        let mut inner = self.0.inner.lock();
        inner.maintaining -= 1;
        inner.generation += 1;
    }
}

impl Default for Health {
    fn default() -> Self {
        let inner = Inner {
            label: String::new(),
            closed: [None; SLOTS],
            errors: Default::default(),
            finding: Finding::default(),
            generation: 0,
            maintaining: 0,
            report: Report {
                state: State::Ok,
                reason: String::new(),
                since: SystemTime::now(),
                is_out_of_space: false,
            },
        };
        Self {
            blocked: AtomicU8::new(0),
            failing: AtomicU8::new(0),
            slot: AtomicUsize::new(0),
            in_flight: Default::default(),
            changes: AtomicU64::new(0),
            inner: Mutex::new(inner),
        }
    }
}

/// Methods for the data path.
impl Health {
    /// Whether a request of this kind may start.
    pub fn allows(&self, io: Io) -> bool {
        self.blocked.load(Relaxed) & io.bit() == 0
    }

    /// Counts a request as in flight.
    ///
    /// # Errors
    /// Fails if this kind of request is blocked. Do not pass that error to
    /// [`observe`](Self::observe).
    pub fn admit(self: &Arc<Self>, io: Io) -> Result<InFlight, DiskError> {
        if !self.allows(io) {
            let error = io::Error::other(self.inner.lock().finding.reason.clone());
            return Err(if io == Io::Read { DiskError::Read(error) } else { DiskError::Write(error) });
        }
        let slot = self.slot.load(Relaxed);
        self.in_flight[slot][io as usize].fetch_add(1, SeqCst);
        if io != Io::Read {
            self.changes.fetch_add(1, SeqCst);
        }
        Ok(InFlight { health: self.clone(), slot, io })
    }

    /// Records the result of a request that reached the disk.
    pub fn observe(&self, io: Io, result: Result<(), &DiskError>) {
        match result {
            Ok(()) if self.failing.load(Relaxed) & io.bit() != 0 => {
                self.failing.fetch_and(!io.bit(), Relaxed);
            }
            // A write to a read-only disk is the initiator's error, so it does not affect the LUN's health.
            Ok(()) | Err(DiskError::ReadOnly) => {}
            Err(error @ DiskError::NoSpace) => {
                let advice = "free space on its file system, or convert the LUN to a file on another";
                self.record(io, State::LowSpace, &format_args!("{error}; {advice}"));
            }
            Err(error) => self.record(io, State::Failed, error),
        }
    }

    /// Records whether a write of the LUN's reservation or claim state succeeded. A failure marks the LUN as
    /// failed, because no cluster node can take it over without such a write.
    pub(crate) fn observe_state(&self, io: Io, is_stored: bool) {
        const STATE_ADVICE: &str =
            "its file system may be full or read-only. Put that right, then claim or reopen the LUN";
        if is_stored {
            self.observe(io, Ok(()));
        } else {
            self.record(io, State::Failed, &format_args!("cannot write the LUN's state; {STATE_ADVICE}"));
        }
    }

    /// The LUN and its image, for log lines. Empty if no monitor has set it.
    pub(crate) fn label(&self) -> String {
        self.inner.lock().label.clone()
    }

    #[cold]
    fn record(&self, io: Io, state: State, error: &dyn std::fmt::Display) {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        match &mut inner.errors[io as usize] {
            Some(seen) if seen.state == state => seen.last = now,
            seen => {
                let reason = format!("a {} failed: {error}", io.name());
                *seen = Some(SeenError { reason, state, first: now, last: now });
            }
        }
        self.failing.fetch_or(io.bit(), Relaxed);
    }
}

/// Methods for the background health monitor.
impl Health {
    pub fn set_label(&self, label: String) {
        self.inner.lock().label = label;
    }

    /// Suspends file checks until the guard is dropped.
    pub(crate) fn maintenance(self: &Arc<Self>) -> Maintenance {
        let mut inner = self.inner.lock();
        inner.maintaining += 1;
        inner.generation += 1;
        Maintenance(self.clone())
    }

    /// A counter that changes with each maintenance operation; `None` while maintenance is in progress.
    pub fn generation(&self) -> Option<u64> {
        let inner = self.inner.lock();
        (inner.maintaining == 0).then_some(inner.generation)
    }

    /// A counter of writes and flushes, or `None` while any is in flight. If two calls return the same
    /// `Some`, the data path did not change the image between them.
    pub fn write_version(&self) -> Option<u64> {
        let version = self.changes.load(SeqCst);
        let mut writing = self.in_flight.iter().flat_map(|slot| &slot[Io::Write as usize..]);
        writing.all(|count| count.load(SeqCst) == 0).then_some(version)
    }

    /// Stores the result of a health check that began at `generation`. Discards it if maintenance on the
    /// image has started since then, or if all I/O is already blocked.
    pub fn set_finding(&self, generation: u64, finding: Finding) {
        let mut inner = self.inner.lock();
        if inner.generation == generation && inner.finding.block != Block::Everything {
            self.blocked.store(finding.block.mask(), Relaxed);
            inner.finding = finding;
        }
    }

    /// The current result of the health monitor's checks.
    pub fn finding(&self) -> Finding {
        self.inner.lock().finding.clone()
    }

    /// Clears all errors and findings, after the image was reopened or replaced.
    pub fn reset(&self) {
        let mut inner = self.inner.lock();
        (inner.errors, inner.finding) = Default::default();
        self.blocked.store(0, Relaxed);
        self.failing.store(0, Relaxed);
    }

    /// The health as of the last sample.
    pub fn report(&self) -> Report {
        self.inner.lock().report.clone()
    }

    /// Re-evaluates the health; call it about once a second. Returns the new report if it differs from the
    /// last.
    pub fn sample(&self, now: Instant) -> Option<Report> {
        let mut inner = self.inner.lock();
        let stalled = self
            .stalled(&mut inner, now)
            .map(|io| format!("a {} has not completed within {} seconds", io.name(), STALL_AFTER.as_secs()));
        let failing = self.failing.load(Relaxed);
        for (io, error) in Io::ALL.into_iter().zip(&mut inner.errors) {
            // An I/O failure is cleared only after a request of the same kind succeeds. A low-space error
            // expires by itself, since space can be freed without a write and the monitor watches the free
            // space.
            error.take_if(|seen| {
                now.saturating_duration_since(seen.last) >= ERROR_HOLD
                    && (failing & io.bit() == 0 || seen.state == State::LowSpace)
            });
        }
        let error =
            inner.errors.iter().flatten().max_by_key(|seen| (seen.state, std::cmp::Reverse(seen.first)));
        let is_out_of_space = inner.errors.iter().flatten().any(|seen| seen.state == State::LowSpace);
        // Put the health monitor's finding last, so that `max_by_key` prefers it in a tie: it gives the cause
        // of the other errors. But that space is low says less than that writes fail.
        let says_less = is_out_of_space && inner.finding.state == State::LowSpace;
        let finding = (!says_less).then_some((inner.finding.state, &inner.finding.reason));
        let (state, reason) = (stalled.as_ref().map(|reason| (State::Stalled, reason)).into_iter())
            .chain(error.map(|seen| (seen.state, &seen.reason)))
            .chain(finding)
            .max_by_key(|(state, _)| *state)?;
        let is_out_of_space = is_out_of_space && state == State::LowSpace;
        if (state, reason) == (inner.report.state, &inner.report.reason) {
            return None;
        }
        let since = if state == inner.report.state { inner.report.since } else { SystemTime::now() };
        inner.report = Report { state, reason: reason.clone(), since, is_out_of_space };
        Some(inner.report.clone())
    }

    /// Returns the `Io` kind of a request that has been in flight for at least `STALL_AFTER`, if any. Also
    /// switches new requests to an unused in-flight counter, so that each counter covers requests of similar
    /// age.
    fn stalled(&self, inner: &mut Inner, now: Instant) -> Option<Io> {
        let busy =
            |slot: usize| Io::ALL.into_iter().find(|io| self.in_flight[slot][*io as usize].load(Relaxed) > 0);
        let current = self.slot.load(Relaxed);
        if busy(current).is_some()
            && let Some(empty) = (0..SLOTS).find(|slot| *slot != current && busy(*slot).is_none())
        {
            self.slot.store(empty, Relaxed);
            inner.closed[empty] = None;
            inner.closed[current] = Some(now);
        }
        let waiting = (0..SLOTS).filter_map(|slot| Some((inner.closed[slot]?, busy(slot)?)));
        let (closed, io) = waiting.min_by_key(|(closed, _)| *closed)?;
        (now.saturating_duration_since(closed) >= STALL_AFTER).then_some(io)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples once a second on a simulated clock.
    struct Clock(Arc<Health>, Instant);

    impl Clock {
        fn new() -> (Arc<Health>, Self) {
            let health = Arc::<Health>::default();
            (health.clone(), Self(health, Instant::now()))
        }

        fn after(&mut self, seconds: u32) -> State {
            for _ in 0..seconds {
                self.1 += Duration::from_secs(1);
                self.0.sample(self.1);
            }
            self.0.report().state
        }
    }

    fn failed(block: Block) -> Finding {
        Finding { state: State::Failed, block, reason: "gone".into(), ..Finding::default() }
    }

    #[test]
    fn hung_request_marks_lun_stalled_while_other_io_completes() {
        let (health, mut clock) = Clock::new();
        let mut running = health.admit(Io::Write).unwrap();
        let mut busy_for = |seconds, clock: &mut Clock| {
            for _ in 0..seconds {
                clock.after(1);
                drop(std::mem::replace(&mut running, health.admit(Io::Write).unwrap()));
            }
            clock.after(0)
        };
        assert_eq!(busy_for(30, &mut clock), State::Ok);
        let hung = health.admit(Io::Read).unwrap();
        assert_eq!(busy_for(3, &mut clock), State::Ok);
        assert_eq!(busy_for(1, &mut clock), State::Stalled);
        assert_eq!(busy_for(30, &mut clock), State::Stalled);
        assert!(health.report().reason.starts_with("a read"));
        drop(hung);
        assert_eq!(busy_for(1, &mut clock), State::Ok);
    }

    #[test]
    fn lun_stays_stalled_as_more_requests_hang() {
        let (health, mut clock) = Clock::new();
        let hung: Vec<_> = (0..3 * SLOTS).map(|_| (health.admit(Io::Flush), clock.after(1))).collect();
        assert!(hung[3..].iter().all(|(_, state)| *state == State::Stalled));
        drop(hung);
        assert_eq!(clock.after(1), State::Ok);
    }

    #[test]
    fn first_flush_error_is_reported_until_a_flush_succeeds() {
        let (health, mut clock) = Clock::new();
        health.observe(Io::Flush, Err(&DiskError::Write(io::Error::other("cable"))));
        health.observe(Io::Flush, Err(&DiskError::Poisoned));
        health.observe(Io::Read, Ok(()));
        assert_eq!(clock.after(60), State::Failed);
        assert!(health.report().reason.contains("cable"));
        health.observe(Io::Flush, Ok(()));
        assert_eq!(clock.after(1), State::Ok);
    }

    #[test]
    fn enospc_sets_low_space_state_that_expires() {
        let (health, mut clock) = Clock::new();
        health.observe(Io::Write, Err(&DiskError::NoSpace));
        assert_eq!(clock.after(1), State::LowSpace);
        assert_eq!(clock.after(60), State::Ok);
    }

    /// Only `Health::reset` unblocks the LUN. If only writes are blocked, a passing health check is enough.
    #[test]
    fn successful_health_check_does_not_unblock_reads() {
        let health = Arc::<Health>::default();
        let allowed = || [Io::Read, Io::Write, Io::Flush].map(|io| health.admit(io).is_ok());
        health.set_finding(0, failed(Block::Writes));
        assert_eq!(allowed(), [true, false, false]);
        health.set_finding(0, Finding::default());
        assert_eq!(allowed(), [true; 3]);
        health.set_finding(0, failed(Block::Everything));
        health.set_finding(0, Finding::default());
        assert_eq!(allowed(), [false; 3]);
        health.reset();
        assert_eq!(allowed(), [true; 3]);
    }

    #[test]
    fn health_check_that_races_with_image_maintenance_is_ignored() {
        let health = Arc::<Health>::default();
        let before = health.generation().unwrap();
        let maintenance = health.maintenance();
        assert_eq!(health.generation(), None);
        drop(maintenance);
        health.set_finding(before, failed(Block::Writes));
        assert!(health.allows(Io::Write));
    }

    #[test]
    fn write_counter_changes_on_writes_but_not_on_reads() {
        let health = Arc::<Health>::default();
        let before = health.write_version();
        let _read = health.admit(Io::Read).unwrap();
        assert_eq!(health.write_version(), before);
        let write = health.admit(Io::Write).unwrap();
        assert_eq!(health.write_version(), None);
        drop(write);
        assert!(health.write_version().is_some_and(|after| Some(after) != before));
    }
}
