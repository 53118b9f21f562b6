//! The rule types of releases 0.1.0 to 0.1.2, frozen.

use std::time::Duration;

use lunkeep_common::name::IscsiName;

use super::{Chance, Effect, FaultOperation, Rule, RuleStatus};
use crate::device::Completion;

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

impl Fault {
    pub(crate) fn current(self) -> Rule {
        let Self { effect, lun, initiator, operation, after, times, lasts } = self;
        let effect = match effect {
            FaultEffect::Delay(time) => Effect::Delay(time),
            FaultEffect::Answer(completion) => Effect::Answer(completion),
            FaultEffect::Drop => Effect::Drop,
        };
        let (blocks, portal, session, chance) = (None, None, None, Chance::ALWAYS);
        Rule { effect, lun, initiator, operation, blocks, portal, session, chance, after, times, lasts }
    }
}

impl FaultStatus {
    /// `None` for a rule that [`Fault`] cannot express.
    pub(crate) fn frozen(RuleStatus { number, rule, met, over }: RuleStatus) -> Option<Self> {
        let Rule { effect, lun, initiator, operation, after, times, lasts, .. } = rule.clone();
        let effect = match effect {
            Effect::Delay(time) => FaultEffect::Delay(time),
            Effect::Answer(completion) => FaultEffect::Answer(completion),
            Effect::Drop => FaultEffect::Drop,
            _ => return None,
        };
        let fault = Fault { effect, lun, initiator, operation, after, times, lasts };
        (fault.clone().current() == rule).then_some(Self { number, fault, met, over })
    }
}
