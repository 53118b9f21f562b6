//! Conformance tests for any iSCSI target, derived only from the standards.
//!
//! ```text
//! scripts, matrix, coded --> cases() --> run() --> Report
//!                                         |
//!                     Lab: the target, a control port, and ports A to E with new ISIDs for each case
//! ```
//!
//! The one suite covers persistent reservations (SPC-4 §5.13, §6.15, §6.16). Its cases come from [`scripts`]
//! (tables of readable steps), `matrix` (every command against every reservation type and role) and `coded`
//! (checks of exact bytes or timing).
//! * Cases are isolated: each starts with no registrations and uses ISIDs that no other case uses.
//! * Cases always terminate: commands, logins and whole cases have timeouts.
//! * The suite shares no reservation encoding with the target. `wire` encodes and decodes parameter lists,
//!   TransportIDs and parameter data independently of `lunkeep_common`, and the matrix is transcribed from
//!   the standards. Only command names and opcodes come from the common opcode table, so that none is missed.
//! * "Not supported" means that the device declined in a way that the standards allow: ILLEGAL REQUEST with
//!   INVALID COMMAND OPERATION CODE or INVALID FIELD IN CDB, or a clear bit in REPORT CAPABILITIES. Any other
//!   wrong response is a failure.
//!
//! Case selection and output are in `cli`.

mod case;
mod coded;
mod lab;
mod matrix;
mod port;
mod report;
mod script;
#[doc(hidden)]
pub mod scripts;
#[cfg(test)]
mod tests;
mod wire;
mod words;

pub use case::{Case, Need, Stop, Verdict};
pub use lab::{Facts, Portal, Settings};
pub use report::{CaseReport, Report, Totals};
pub use script::{Script, ScriptError};

use lab::Lab;

/// The cases of the persistent reservation suite, in the order in which they run.
#[must_use]
pub fn cases() -> Vec<Case> {
    let mut all: Vec<Case> = scripts::all().flat_map(Script::cases).collect();
    all.extend(coded::cases());
    all.extend(matrix::cases());
    all
}

/// Runs `cases` in order and calls `progress` after each.
///
/// This destroys the reservations, registrations and data of the logical unit.
///
/// # Errors
/// Fails if the initial login, INQUIRY or READ CAPACITY fails.
pub async fn run(
    settings: Settings,
    cases: &[Case],
    mut progress: impl FnMut(&CaseReport),
) -> Result<Report, String> {
    let mut lab = Lab::open(settings).await.map_err(|error| error.to_string())?;
    let mut reports = Vec::with_capacity(cases.len());
    for (number, case) in cases.iter().enumerate() {
        let report = lab.run_case(number, case).await;
        progress(&report);
        reports.push(report);
    }
    Ok(Report::new(lab.close().await, reports))
}
