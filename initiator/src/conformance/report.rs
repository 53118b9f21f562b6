//! The results of a run.

use std::borrow::Cow;

use serde::Serialize;

use super::case::{Case, Verdict};
use super::lab::Facts;
use super::wire;

/// How a reason starts if the target died. The words up to the first semicolon name the case that ended it.
pub(super) const OUTAGE: &str = "the target stopped accepting logins";

/// The result of one case.
#[derive(Clone, Debug, Serialize)]
pub struct CaseReport {
    /// The case's name.
    pub name: String,
    /// The clause of the standard that states the requirement.
    pub clause: &'static str,
    /// The requirement.
    pub requirement: String,
    /// The verdict.
    pub verdict: Verdict,
    /// The reason for any verdict other than passed.
    pub reason: Option<String>,
}

/// The number of cases with each verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Totals {
    /// Cases that passed.
    pub passed: usize,
    /// Cases that failed.
    pub failed: usize,
    /// Cases for features that the target lacks.
    pub not_supported: usize,
    /// Cases whose prerequisites the caller did not supply.
    pub not_run: usize,
}

/// The results of all cases.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The suite's name, `persistent reservations`.
    pub suite: &'static str,
    /// Version of this program.
    pub version: &'static str,
    /// The target's reported identity and capabilities.
    pub target: Facts,
    /// The counts by verdict.
    pub totals: Totals,
    /// The results, in execution order.
    pub cases: Vec<CaseReport>,
}

impl CaseReport {
    pub(super) fn new(case: &Case, verdict: Verdict, reason: Option<String>) -> Self {
        let Case { name, clause, requirement, .. } = case.clone();
        Self { name, clause, requirement, verdict, reason }
    }

    /// If this case failed or was not run because the target died, says which case ended the target.
    #[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the command line prints it"))]
    pub(crate) fn outage(&self) -> Option<&str> {
        self.reason.as_deref().filter(|reason| reason.starts_with(OUTAGE))?.split(';').next()
    }

    /// The reason for text output. Cases observe the target with PERSISTENT RESERVE IN, so a missing service
    /// action must not read as if the command under test were missing.
    #[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the command line prints it"))]
    pub(crate) fn explanation(&self) -> Option<Cow<'_, str>> {
        let reason = self.reason.as_deref()?;
        let actions = [
            (wire::READ_KEYS, "READ KEYS"),
            (wire::READ_RESERVATION, "READ RESERVATION"),
            (wire::REPORT_CAPABILITIES, "REPORT CAPABILITIES"),
            (wire::READ_FULL_STATUS, "READ FULL STATUS"),
        ];
        let missing =
            actions.iter().filter(|_| self.verdict == Verdict::NotSupported).find_map(|(action, name)| {
                let answer = reason.strip_prefix(&format!("PERSISTENT RESERVE IN {action:02x}h: "))?;
                Some(format!("the case needs {name}, which the target lacks ({answer})"))
            });
        Some(missing.map_or(reason.into(), Cow::Owned))
    }

    /// The group, which is the first component of the name.
    #[must_use]
    pub fn group(&self) -> &str {
        self.name.split('/').next().unwrap_or(&self.name)
    }
}

impl Totals {
    /// Counts the verdicts of `cases`.
    pub fn of<'a>(cases: impl IntoIterator<Item = &'a CaseReport>) -> Self {
        let mut totals = Self::default();
        for case in cases {
            *match case.verdict {
                Verdict::Passed => &mut totals.passed,
                Verdict::Failed => &mut totals.failed,
                Verdict::NotSupported => &mut totals.not_supported,
                Verdict::NotRun => &mut totals.not_run,
            } += 1;
        }
        totals
    }
}

impl Report {
    pub(super) fn new(target: Facts, cases: Vec<CaseReport>) -> Self {
        let totals = Totals::of(&cases);
        Self { suite: "persistent reservations", version: env!("CARGO_PKG_VERSION"), target, totals, cases }
    }
}
