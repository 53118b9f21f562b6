//! Fault injection: rules that match commands, and faults on connections.
//!
//! No fault weakens a fence. A delayed command counts as I/O in flight, so fences, aborts and session
//! teardown wait for it. A dropped or failed command never does any I/O, and the other effects change only
//! the data or the response of a command that runs as usual.
//!
//! Without rules, the cost per command is one flag check.
//!
//! The daemon decides whether fault injection is allowed at all.

mod corruption;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lunkeep_common::name::{IscsiName, Tsih};
use lunkeep_common::scsi::Cdb;
use lunkeep_common::scsi::opcode_table::{Lookup, MediumAccess, ReservationRule, lookup};
#[doc(inline)]
pub use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use twox_hash::XxHash64;

pub(crate) use self::corruption::CorruptRead;
use self::corruption::Corruption;
#[doc(inline)]
pub use crate::device::Completion;
use crate::device::{MediaOp, TaskId};
use crate::limits::{FAULT_HOLDS_MAX, FAULTS_MAX};
use crate::lun::unit::Unit;

/// What a rule does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultEffect {
    /// Delay the command's first I/O by this long. Copies and erasures are not delayed.
    Delay(Duration),
    /// Complete the command with this result, without running it.
    Answer(Completion),
    /// Discard the command without running it or responding.
    Drop,
    /// Run the command, and discard its data and status.
    LoseAnswer,
    /// Flip one bit in each matching block of a READ or WRITE.
    Corrupt,
    /// Silence the initiator's connections and logins. Only `initiator` and `portal` select them.
    Isolate,
}

impl FaultEffect {
    /// Fails the command with CHECK CONDITION, and this sense key, ASC and ASCQ.
    #[must_use]
    pub fn sense(key: SenseKey, code: u8, qualifier: u8) -> Self {
        Self::Answer(Completion::check_condition(Sense::new(key, Asc { code, qualifier })))
    }

    /// Answers the command with a status that has no sense data, such as BUSY.
    #[must_use]
    pub const fn status(status: Status) -> Self {
        Self::Answer(Completion::without_data(status))
    }
}

/// A probability, with the seed that decides each case.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Chance {
    /// From 0 to 1.
    pub probability: f64,
    /// The same seed gives the same decisions.
    pub seed: u64,
}

impl Chance {
    /// Certainty.
    pub const ALWAYS: Self = Self { probability: 1.0, seed: 0 };

    pub(crate) fn hits(self, case: u64) -> bool {
        let random = XxHash64::oneshot(self.seed, &case.to_le_bytes()) >> 11;
        (random as f64) < self.probability * (1_u64 << 53) as f64
    }
}

/// The kind of command that a rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultOperation {
    /// Commands that read the medium.
    Read,
    /// Commands that modify the medium.
    Write,
    /// Commands that flush the cache.
    Flush,
    /// Reservation commands.
    Reservation,
    /// All other commands.
    Other,
    /// Commands with this OPERATION CODE.
    Opcode(u8),
}

impl FaultOperation {
    /// The kinds that have a name.
    pub const NAMED: [(&'static str, Self); 5] = [
        ("read", Self::Read),
        ("write", Self::Write),
        ("flush", Self::Flush),
        ("reservation", Self::Reservation),
        ("other", Self::Other),
    ];

    /// Classifies a CDB.
    fn of(cdb: &[u8]) -> Self {
        let byte = |at: usize| cdb.get(at).copied().unwrap_or(0);
        let Lookup::Found(info) = lookup(byte(0), byte(1) & 0x1f) else { return Self::Other };
        match (info.reservation, info.access) {
            (
                ReservationRule::PersistentIn
                | ReservationRule::PersistentOut
                | ReservationRule::Reserve
                | ReservationRule::Release,
                _,
            ) => Self::Reservation,
            (_, MediumAccess::Read) => Self::Read,
            (_, MediumAccess::Write) => Self::Write,
            (_, MediumAccess::Flush) => Self::Flush,
            (_, MediumAccess::None | MediumAccess::Erase) => Self::Other,
        }
    }

    /// Whether such commands do I/O that can be delayed.
    const fn is_on_medium(self) -> bool {
        matches!(self, Self::Read | Self::Write | Self::Flush)
    }
}

impl std::fmt::Display for FaultOperation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self, Self::NAMED.iter().find(|(_, named)| named == self)) {
            (Self::Opcode(code), _) => write!(f, "{code:#04x}"),
            (_, Some((name, _))) => f.write_str(name),
            (_, None) => Ok(()),
        }
    }
}

/// A fault injection rule: its effect, the commands that it matches, and its lifetime.
#[derive(Clone, Debug, PartialEq)]
pub struct Fault {
    /// The effect on matching commands.
    pub effect: FaultEffect,
    /// The target and LUN to match; `None` matches all.
    pub lun: Option<(IscsiName, u16)>,
    /// The initiator to match; `None` matches all.
    pub initiator: Option<IscsiName>,
    /// The kind of command to match; `None` matches all that the effect applies to.
    pub operation: Option<FaultOperation>,
    /// The logical blocks that the command's CDB must overlap.
    pub blocks: Option<RangeInclusive<u64>>,
    /// The target's end of the connection. An unspecified address matches all with that port.
    pub portal: Option<SocketAddr>,
    /// The session to match; `None` matches all.
    pub session: Option<Tsih>,
    /// Which of the matching commands are affected. The others go on to the next rule.
    pub chance: Chance,
    /// Number of matching commands to skip first.
    pub after: u32,
    /// Maximum number of commands to affect; `None` is unlimited.
    pub times: Option<u32>,
    /// The rule's lifetime; `None` lasts until it is removed.
    pub lasts: Option<Duration>,
}

/// A rule and its statistics.
#[derive(Clone, Debug)]
pub struct FaultStatus {
    /// Its number.
    pub number: u64,
    /// The rule.
    pub fault: Fault,
    /// Number of commands affected so far.
    pub met: u32,
    /// Whether the rule has expired or reached its count.
    pub over: bool,
}

/// The limit on active rules was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{FAULTS_MAX} faults are active already; remove one first")]
pub struct TooManyFaults;

#[derive(Debug)]
struct Entry {
    number: u64,
    rule: Fault,
    /// The logical unit, resolved when the rule was added. Initiators may see it under other numbers.
    unit: Option<Weak<Unit>>,
    /// Number of matching commands so far.
    seen: u64,
    met: u32,
    until: Option<Instant>,
    /// Cancelled when the rule is removed, which releases its delayed commands and isolated connections.
    released: CancellationToken,
}

impl Fault {
    /// A rule with this effect on every command, until it is removed.
    #[must_use]
    pub const fn new(effect: FaultEffect) -> Self {
        Self {
            effect,
            lun: None,
            initiator: None,
            operation: None,
            blocks: None,
            portal: None,
            session: None,
            chance: Chance::ALWAYS,
            after: 0,
            times: None,
            lasts: None,
        }
    }

    fn is_for_path(&self, initiator: &IscsiName, portal: Option<SocketAddr>) -> bool {
        let is_portal = |wanted: SocketAddr, portal: SocketAddr| {
            wanted.port() == portal.port()
                && (wanted.ip().is_unspecified() || wanted.ip() == portal.ip().to_canonical())
        };
        self.initiator.as_ref().is_none_or(|name| name == initiator)
            && self.portal.is_none_or(|wanted| portal.is_some_and(|portal| is_portal(wanted, portal)))
    }
}

impl Entry {
    fn is_over(&self, now: Instant) -> bool {
        self.rule.times.is_some_and(|times| self.met >= times) || self.until.is_some_and(|until| until <= now)
    }

    fn is_for(&self, command: &IncomingCommand<'_>, operation: FaultOperation) -> bool {
        let Fault { effect, lun, operation: wanted, blocks, session, .. } = &self.rule;
        let right_operation = match wanted {
            Some(FaultOperation::Opcode(code)) => command.cdb.first() == Some(code),
            Some(wanted) => *wanted == operation,
            None => true,
        };
        let has_effect = match effect {
            FaultEffect::Delay(_) => operation.is_on_medium(),
            FaultEffect::Corrupt => command.transfers_data(),
            FaultEffect::Isolate => false,
            FaultEffect::Answer(_) | FaultEffect::Drop | FaultEffect::LoseAnswer => true,
        };
        right_operation
            && has_effect
            && lun.as_ref().is_none_or(|(target, _)| command.target == Some(target))
            && self.unit.as_ref().is_none_or(|unit| std::ptr::eq(unit.as_ptr(), Arc::as_ptr(command.unit)))
            && self.rule.is_for_path(command.initiator, command.portal)
            && session.is_none_or(|session| session == command.session)
            && blocks.as_ref().is_none_or(|blocks| overlaps(command.cdb, blocks))
    }
}

/// Whether a CDB addresses any of `blocks`. UNMAP and copies name no blocks in their CDBs.
fn overlaps(cdb: &[u8], blocks: &RangeInclusive<u64>) -> bool {
    // In these commands, 0 means up to the last block (SBC-3 §5.8, §5.26, §5.43).
    let or_rest = |count: u32| if count == 0 { u64::MAX } else { count.into() };
    let (first, count) = match Cdb::parse(cdb).map(|(_, cdb)| cdb) {
        Ok(Cdb::Read(it) | Cdb::Write(it) | Cdb::OrWrite(it)) => (it.lba, it.blocks.into()),
        Ok(Cdb::Verify(it) | Cdb::WriteAndVerify(it)) => (it.lba, it.blocks.into()),
        Ok(Cdb::CompareAndWrite(it)) => (it.lba, it.blocks.into()),
        Ok(Cdb::WriteSame(it)) => (it.lba, or_rest(it.blocks)),
        Ok(Cdb::SynchronizeCache(it) | Cdb::PreFetch(it)) => (it.lba, or_rest(it.blocks)),
        _ => return false,
    };
    count > 0 && first <= *blocks.end() && first.saturating_add(count - 1) >= *blocks.start()
}

/// A command to match against the rules.
pub(crate) struct IncomingCommand<'a> {
    pub(crate) task: TaskId,
    pub(crate) initiator: &'a IscsiName,
    pub(crate) session: Tsih,
    /// The target's end of its connection, unless that has closed.
    pub(crate) portal: Option<SocketAddr>,
    pub(crate) target: Option<&'a IscsiName>,
    pub(crate) unit: &'a Arc<Unit>,
    pub(crate) cdb: &'a [u8],
}

impl IncomingCommand<'_> {
    /// Whether it is a READ or WRITE of the medium. The metadata of claims lies beyond the medium's end.
    fn transfers_data(&self) -> bool {
        let Ok((_, Cdb::Read(transfer) | Cdb::Write(transfer))) = Cdb::parse(self.cdb) else { return false };
        transfer.lba < self.unit.backend.geometry().size / u64::from(self.unit.logical_block())
    }
}

/// The outcome of a command that a rule failed or dropped.
#[derive(Debug)]
pub(crate) enum Injected {
    Answered(Completion),
    Dropped,
}

/// An injected delay of a command's I/O, or of a connection.
#[derive(Debug)]
pub(crate) struct InjectedDelay {
    delay: Duration,
    released: CancellationToken,
}

impl InjectedDelay {
    pub(crate) fn until(end: Instant) -> Self {
        Self { delay: end.saturating_duration_since(Instant::now()), released: CancellationToken::new() }
    }

    /// Waits until the delay expires or the rule is removed.
    pub(crate) async fn over(self) {
        let _ = tokio::time::timeout(self.delay, self.released.cancelled()).await;
    }
}

/// An injected connection fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedConnectionFault {
    /// Reset the connection without notice.
    Cut,
    /// Neither read nor send until this time.
    Silent(Instant),
}

/// A connection's injected fault. Costs one flag check while there is none.
#[derive(Debug, Default)]
pub(crate) struct ConnectionFaultState {
    flag: AtomicBool,
    by: Mutex<Option<InjectedConnectionFault>>,
}

impl ConnectionFaultState {
    pub(crate) fn set(&self, disturbance: InjectedConnectionFault) {
        *self.by.lock() = Some(disturbance);
        self.flag.store(true, Ordering::Release);
    }

    /// The current fault, if any.
    pub(crate) fn now(&self) -> Option<InjectedConnectionFault> {
        if !self.flag.load(Ordering::Acquire) {
            return None;
        }
        let mut by = self.by.lock();
        if matches!(*by, Some(InjectedConnectionFault::Silent(until)) if until <= Instant::now()) {
            *by = None;
            self.flag.store(false, Ordering::Release);
        }
        *by
    }
}

/// The effect on a command that has begun.
#[derive(Debug)]
enum Pending {
    Delay(InjectedDelay),
    Corrupt(Corruption),
    LoseAnswer,
}

#[derive(Debug, Default)]
struct State {
    rules: Vec<Entry>,
    last: u64,
    pending: BTreeMap<TaskId, Pending>,
}

/// The server's fault injection rules.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    armed: AtomicBool,
    state: Mutex<State>,
}

impl Faults {
    /// Whether there are any rules.
    pub(crate) fn are_armed(&self) -> bool {
        self.armed.load(Ordering::Relaxed)
    }

    /// Adds a rule and returns its number. Cancelling `stop` releases its delayed commands.
    pub(crate) fn add(
        &self,
        rule: Fault,
        unit: Option<&Arc<Unit>>,
        stop: &CancellationToken,
    ) -> Result<u64, TooManyFaults> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.rules.len() >= FAULTS_MAX {
            // Make room by evicting an expired rule, which was kept only for its statistics.
            let over = state.rules.iter().position(|rule| rule.is_over(now)).ok_or(TooManyFaults)?;
            state.rules.remove(over);
        }
        state.last += 1;
        let (number, until) = (state.last, rule.lasts.map(|lasts| now + lasts));
        let (unit, released) = (unit.map(Arc::downgrade), stop.child_token());
        state.rules.push(Entry { number, rule, unit, seen: 0, met: 0, until, released });
        self.armed.store(true, Ordering::Relaxed);
        Ok(number)
    }

    /// Removes one rule or all of them, releasing their delayed commands. Returns the number removed.
    pub(crate) fn remove(&self, number: Option<u64>) -> usize {
        self.remove_if(|entry| number.is_none_or(|number| number == entry.number))
    }

    /// Removes the rules that isolate one initiator, or any. Returns the number removed.
    pub(crate) fn heal(&self, initiator: Option<&IscsiName>) -> usize {
        self.remove_if(|Entry { rule, .. }| {
            rule.effect == FaultEffect::Isolate
                && initiator.is_none_or(|name| rule.initiator.as_ref() == Some(name))
        })
    }

    fn remove_if(&self, is_removed: impl Fn(&Entry) -> bool) -> usize {
        let mut state = self.state.lock();
        let before = state.rules.len();
        state.rules.retain(|rule| {
            let stays = !is_removed(rule);
            if !stays {
                rule.released.cancel();
            }
            stays
        });
        self.armed.store(!state.rules.is_empty(), Ordering::Relaxed);
        before - state.rules.len()
    }

    /// Every rule, in the order of their numbers.
    pub(crate) fn all(&self) -> Vec<FaultStatus> {
        let now = Instant::now();
        let status = |entry: &Entry| FaultStatus {
            number: entry.number,
            fault: entry.rule.clone(),
            met: entry.met,
            over: entry.is_over(now),
        };
        self.state.lock().rules.iter().map(status).collect()
    }

    /// Applies the first active rule that matches a new command.
    pub(crate) fn apply_rules(&self, command: &IncomingCommand<'_>) -> Option<Injected> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let operation = FaultOperation::of(command.cdb);
        let State { rules, pending, .. } = &mut *state;
        let is_skipped = |entry: &Entry| entry.seen <= u64::from(entry.rule.after);
        let mut matching = rules.iter_mut().filter(|it| !it.is_over(now) && it.is_for(command, operation));
        let entry = loop {
            let entry = matching.next()?;
            entry.seen += 1;
            if is_skipped(entry) {
                return None;
            }
            if entry.rule.chance.hits(entry.seen) {
                break entry;
            }
        };
        entry.met = entry.met.saturating_add(1);
        let effect = match &entry.rule.effect {
            FaultEffect::Answer(completion) => return Some(Injected::Answered(completion.clone())),
            FaultEffect::Drop => return Some(Injected::Dropped),
            FaultEffect::Isolate => return None,
            FaultEffect::Delay(delay) => {
                Pending::Delay(InjectedDelay { delay: *delay, released: entry.released.clone() })
            }
            FaultEffect::LoseAnswer => Pending::LoseAnswer,
            FaultEffect::Corrupt => Pending::Corrupt(Corruption {
                blocks: entry.rule.blocks.clone().unwrap_or(0..=u64::MAX),
                block_len: command.unit.logical_block(),
                seed: entry.rule.chance.seed,
            }),
        };
        // Bound the map, because the entry of an aborted command is never removed.
        if pending.len() >= FAULT_HOLDS_MAX {
            pending.pop_first();
        }
        pending.insert(command.task, effect);
        None
    }

    /// Call before each I/O of `task`. Corrupts a write, and returns a delay to wait for or a corruption to
    /// apply to the reply.
    pub(crate) fn before_io(
        &self,
        task: TaskId,
        op: &mut MediaOp,
    ) -> (Option<InjectedDelay>, Option<Box<CorruptRead>>) {
        let mut state = self.state.lock();
        match state.pending.remove(&task) {
            None => (None, None),
            Some(Pending::Delay(delay)) => (Some(delay), None),
            Some(Pending::Corrupt(corruption)) => {
                state.pending.insert(task, Pending::Corrupt(corruption.clone()));
                drop(state);
                (None, corruption.apply(op))
            }
            Some(Pending::LoseAnswer) => {
                state.pending.insert(task, Pending::LoseAnswer);
                (None, None)
            }
        }
    }

    /// Call when `task` has completed. Returns whether its response must be discarded.
    pub(crate) fn loses_answer(&self, task: TaskId) -> bool {
        self.are_armed() && matches!(self.state.lock().pending.remove(&task), Some(Pending::LoseAnswer))
    }

    /// How long a connection of `initiator` to `portal` must stay silent, if it is isolated.
    pub(crate) fn isolation(&self, initiator: &IscsiName, portal: SocketAddr) -> Option<InjectedDelay> {
        if !self.are_armed() {
            return None;
        }
        let (state, now) = (self.state.lock(), Instant::now());
        let entry = state.rules.iter().find(|entry| {
            entry.rule.effect == FaultEffect::Isolate
                && !entry.is_over(now)
                && entry.rule.is_for_path(initiator, Some(portal))
        })?;
        let delay = entry.until.map_or(Duration::MAX, |until| until - now);
        Some(InjectedDelay { delay, released: entry.released.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_classified_by_opcode() {
        for (cdb, kind) in [
            (&[0x28][..], FaultOperation::Read),
            (&[0x2a], FaultOperation::Write),
            (&[0x42], FaultOperation::Write),
            (&[0x89], FaultOperation::Write),
            (&[0x35], FaultOperation::Flush),
            (&[0x5f, 4], FaultOperation::Reservation),
            (&[0x5e, 0], FaultOperation::Reservation),
            (&[0x16], FaultOperation::Reservation),
            (&[0x12], FaultOperation::Other),
            (&[0x00], FaultOperation::Other),
            (&[0xff], FaultOperation::Other),
            (&[], FaultOperation::Other),
        ] {
            assert_eq!(FaultOperation::of(cdb), kind, "{cdb:02x?}");
        }
    }

    #[test]
    fn block_range_matches_overlapping_commands() {
        let cdb = |opcode, lba, count| [opcode, 0, 0, 0, 0, lba, 0, 0, count, 0];
        for (opcode, lba, count, expected) in [
            (0x28, 8, 2, false),
            (0x28, 8, 3, true),
            (0x2a, 19, 1, true),
            (0x2a, 20, 1, false),
            (0x2a, 15, 0, false),
            (0x41, 0, 100, true),
            (0x35, 0, 0, true),
            (0x00, 0, 0, false),
        ] {
            assert_eq!(overlaps(&cdb(opcode, lba, count), &(10..=19)), expected, "{opcode:#x} {lba} {count}");
        }
    }

    #[test]
    fn chance_hits_in_proportion_to_its_probability() {
        let hits =
            |probability| (0..10_000).filter(|&case| Chance { probability, seed: 7 }.hits(case)).count();
        assert_eq!((hits(0.0), hits(1.0)), (0, 10_000));
        assert!((2300..2700).contains(&hits(0.25)), "{}", hits(0.25));
    }

    fn fault(lasts: Option<Duration>) -> Fault {
        Fault { lasts, ..Fault::new(FaultEffect::Drop) }
    }

    #[test]
    fn expired_fault_rule_is_evicted_when_table_is_full() {
        let (faults, stop) = (Faults::default(), CancellationToken::new());
        assert!(!faults.are_armed());
        let over = faults.add(fault(Some(Duration::ZERO)), None, &stop).unwrap();
        for _ in 1..FAULTS_MAX {
            faults.add(fault(None), None, &stop).unwrap();
        }
        assert!(faults.all()[0].over && faults.are_armed());
        let last = faults.add(fault(None), None, &stop).unwrap();
        assert!(faults.all().iter().all(|own| own.number != over));
        assert_eq!(faults.add(fault(None), None, &stop), Err(TooManyFaults));
        assert_eq!((faults.remove(Some(last)), faults.remove(Some(last))), (1, 0));
        assert_eq!((faults.remove(None), faults.are_armed()), (FAULTS_MAX - 1, false));
    }

    #[test]
    fn injected_freeze_expires_but_injected_disconnect_persists() {
        let disturbed = ConnectionFaultState::default();
        assert_eq!(disturbed.now(), None);
        disturbed.set(InjectedConnectionFault::Silent(Instant::now()));
        assert_eq!(disturbed.now(), None);
        disturbed.set(InjectedConnectionFault::Cut);
        assert_eq!(
            (disturbed.now(), disturbed.now()),
            (Some(InjectedConnectionFault::Cut), Some(InjectedConnectionFault::Cut))
        );
    }
}
