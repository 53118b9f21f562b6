//! Test cases and their verdicts.

use super::coded::Coded;
use super::matrix::Cell;

/// One conformance test case.
#[derive(Clone, Debug)]
pub struct Case {
    /// A unique, slash-separated name. The first component is the group.
    pub name: String,
    /// The clause of the standard that states the requirement.
    pub clause: &'static str,
    /// The requirement, in one sentence.
    pub requirement: String,
    /// Prerequisites. The case runs only if all are met.
    pub needs: Vec<Need>,
    pub(super) body: Body,
}

/// How a case is implemented.
#[derive(Clone, Debug)]
pub(super) enum Body {
    Script(String),
    Coded(Coded),
    Matrix(Cell),
}

/// A prerequisite of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Need {
    /// The target supports this reservation type.
    Type(u8),
    /// SIP_C: the target supports SPEC_I_PT.
    SpecifyInitiatorPorts,
    /// ATP_C: the target supports ALL_TG_PT.
    AllTargetPorts,
    /// PTPL_C: the target supports APTPL.
    PersistThroughPowerLoss,
    /// CRH: the target supports compatible handling of RESERVE and RELEASE.
    CompatibleHandling,
    /// A second portal, on another target port, was given.
    SecondPortal,
    /// A command that restarts the target was given.
    Restart,
}

/// The result of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The target behaved as the standard requires.
    Passed,
    /// The target violated the requirement.
    Failed,
    /// The target reports that it lacks the feature under test.
    NotSupported,
    /// A prerequisite that the caller must supply is missing.
    NotRun,
}

impl Verdict {
    /// All verdicts, in the order of the report's columns.
    pub const ALL: [Self; 4] = [Self::Passed, Self::Failed, Self::NotSupported, Self::NotRun];

    /// The display name.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::NotSupported => "not supported",
            Self::NotRun => "not run",
        }
    }
}

/// Why a case ended early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The target violated the requirement.
    Failed(String),
    /// The target reports that it lacks the feature.
    NotSupported(String),
}

/// Fails the case with `reason` unless `ok`.
pub(super) fn check(ok: bool, reason: impl FnOnce() -> String) -> Result<(), Stop> {
    if ok { Ok(()) } else { Err(Stop::Failed(reason())) }
}
