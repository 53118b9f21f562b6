//! Fault injection: rules that match commands, and faults on connections.
//!
//! No fault weakens a fence. A delayed command counts as I/O in flight, so fences, aborts and session
//! teardown wait for it. A dropped or failed command never does any I/O.
//!
//! Without rules, the cost per command is one flag check.
//!
//! The daemon decides whether fault injection is allowed at all.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::opcode_table::{Lookup, MediumAccess, ReservationRule, lookup};
use tokio_util::sync::CancellationToken;

use crate::device::{Completion, TaskId};
use crate::limits::{FAULT_HOLDS_MAX, FAULTS_MAX};
use crate::lun::unit::Unit;

/// What a rule does to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultEffect {
    /// Delay the command's first I/O by this long. Copies and erasures are not delayed.
    Delay(Duration),
    /// Complete the command with this result, without running it.
    Answer(Completion),
    /// Discard the command without running it or responding.
    Drop,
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The effect on matching commands.
    pub effect: FaultEffect,
    /// The target and LUN to match; `None` matches all.
    pub lun: Option<(IscsiName, u16)>,
    /// The initiator to match; `None` matches all.
    pub initiator: Option<IscsiName>,
    /// The kind of command to match; `None` matches all that the effect applies to.
    pub operation: Option<FaultOperation>,
    /// Number of matching commands to skip first.
    pub after: u32,
    /// Maximum number of commands to affect; `None` is unlimited.
    pub times: Option<u32>,
    /// The rule's lifetime; `None` lasts until it is removed.
    pub lasts: Option<Duration>,
}

/// A rule and its statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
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
struct Rule {
    number: u64,
    fault: Fault,
    /// The logical unit, resolved when the rule was added. Initiators may see it under other numbers.
    unit: Option<Weak<Unit>>,
    passed: u32,
    met: u32,
    until: Option<Instant>,
    /// Cancelled when the rule is removed, which releases its delayed commands.
    released: CancellationToken,
}

impl Rule {
    fn is_over(&self, now: Instant) -> bool {
        self.fault.times.is_some_and(|times| self.met >= times)
            || self.until.is_some_and(|until| until <= now)
    }

    fn is_for(&self, command: &IncomingCommand<'_>, operation: FaultOperation) -> bool {
        let Fault { effect, lun, initiator, operation: wanted, .. } = &self.fault;
        let right_operation = match wanted {
            Some(FaultOperation::Opcode(code)) => command.cdb.first() == Some(code),
            Some(wanted) => *wanted == operation,
            None => true,
        };
        right_operation
            && (operation.is_on_medium() || !matches!(effect, FaultEffect::Delay(_)))
            && lun.as_ref().is_none_or(|(target, _)| command.target == Some(target))
            && self.unit.as_ref().is_none_or(|unit| std::ptr::eq(unit.as_ptr(), Arc::as_ptr(command.unit)))
            && initiator.as_ref().is_none_or(|name| name == command.initiator)
    }
}

/// A command to match against the rules.
pub(crate) struct IncomingCommand<'a> {
    pub(crate) task: TaskId,
    pub(crate) initiator: &'a IscsiName,
    pub(crate) target: Option<&'a IscsiName>,
    pub(crate) unit: &'a Arc<Unit>,
    pub(crate) cdb: &'a [u8],
}

/// The outcome of a command that a rule failed or dropped.
#[derive(Debug)]
pub(crate) enum Injected {
    Answered(Completion),
    Dropped,
}

/// An injected delay before a command's I/O.
#[derive(Debug)]
pub(crate) struct InjectedDelay {
    delay: Duration,
    released: CancellationToken,
}

impl InjectedDelay {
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
        *self.by.lock().unwrap_or_else(PoisonError::into_inner) = Some(disturbance);
        self.flag.store(true, Ordering::Release);
    }

    /// The current fault, if any.
    pub(crate) fn now(&self) -> Option<InjectedConnectionFault> {
        if !self.flag.load(Ordering::Acquire) {
            return None;
        }
        let mut by = self.by.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(*by, Some(InjectedConnectionFault::Silent(until)) if until <= Instant::now()) {
            *by = None;
            self.flag.store(false, Ordering::Release);
        }
        *by
    }
}

#[derive(Debug, Default)]
struct State {
    rules: Vec<Rule>,
    last: u64,
    /// The delays of commands whose I/O has not started.
    holds: BTreeMap<TaskId, InjectedDelay>,
}

/// The server's fault injection rules.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    armed: AtomicBool,
    state: Mutex<State>,
}

impl Faults {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there are any rules.
    pub(crate) fn are_armed(&self) -> bool {
        self.armed.load(Ordering::Relaxed)
    }

    /// Adds a rule and returns its number. Cancelling `stop` releases its delayed commands.
    pub(crate) fn add(
        &self,
        fault: Fault,
        unit: Option<&Arc<Unit>>,
        stop: &CancellationToken,
    ) -> Result<u64, TooManyFaults> {
        let mut state = self.state();
        let now = Instant::now();
        if state.rules.len() >= FAULTS_MAX {
            // Make room by evicting an expired rule, which was kept only for its statistics.
            let over = state.rules.iter().position(|rule| rule.is_over(now)).ok_or(TooManyFaults)?;
            state.rules.remove(over);
        }
        state.last += 1;
        let (number, until) = (state.last, fault.lasts.map(|lasts| now + lasts));
        let (unit, released) = (unit.map(Arc::downgrade), stop.child_token());
        state.rules.push(Rule { number, fault, unit, passed: 0, met: 0, until, released });
        self.armed.store(true, Ordering::Relaxed);
        Ok(number)
    }

    /// Removes one rule or all of them, releasing their delayed commands. Returns the number removed.
    pub(crate) fn remove(&self, number: Option<u64>) -> usize {
        let mut state = self.state();
        let before = state.rules.len();
        state.rules.retain(|rule| {
            let stays = number.is_some_and(|number| number != rule.number);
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
        let status = |rule: &Rule| FaultStatus {
            number: rule.number,
            fault: rule.fault.clone(),
            met: rule.met,
            over: rule.is_over(now),
        };
        self.state().rules.iter().map(status).collect()
    }

    /// Applies the first active rule that matches a new command.
    pub(crate) fn apply_rules(&self, command: &IncomingCommand<'_>) -> Option<Injected> {
        let (mut state, now) = (self.state(), Instant::now());
        let operation = FaultOperation::of(command.cdb);
        let State { rules, holds, .. } = &mut *state;
        let rule = rules.iter_mut().find(|rule| !rule.is_over(now) && rule.is_for(command, operation))?;
        if rule.passed < rule.fault.after {
            rule.passed += 1;
            return None;
        }
        rule.met += 1;
        match &rule.fault.effect {
            FaultEffect::Answer(completion) => Some(Injected::Answered(completion.clone())),
            FaultEffect::Drop => Some(Injected::Dropped),
            FaultEffect::Delay(delay) => {
                // Bound the map, because an entry is never removed if its command ends without starting any
                // I/O.
                if holds.len() >= FAULT_HOLDS_MAX {
                    holds.pop_first();
                }
                holds.insert(command.task, InjectedDelay { delay: *delay, released: rule.released.clone() });
                None
            }
        }
    }

    /// Removes and returns the injected delay to apply before the I/O of `task`, if any.
    pub(crate) fn hold(&self, task: TaskId) -> Option<InjectedDelay> {
        self.state().holds.remove(&task)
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

    fn fault(lasts: Option<Duration>) -> Fault {
        let effect = FaultEffect::Drop;
        Fault { effect, lun: None, initiator: None, operation: None, after: 0, times: None, lasts }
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
