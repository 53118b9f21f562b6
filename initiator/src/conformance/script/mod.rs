//! A small script language for reservation test cases.
//!
//! ```text
//! A register 0 a; B register 0 b; A reserve a 5
//! C preempt a b 5 = conflict
//! B preempt b a 5; keys b; holder b 5; A ua 2a/05
//! ```
//!
//! | Step | Meaning |
//! |---|---|
//! | `PORT register KEY NEW [OPTION...]` | REGISTER; `ignore` for REGISTER AND IGNORE EXISTING KEY |
//! | `PORT reserve KEY TYPE`, `release` | TYPE is CDB byte 2 (scope and type) in hexadecimal |
//! | `PORT clear KEY` | CLEAR |
//! | `PORT preempt KEY VICTIM TYPE`, `abort` | PREEMPT, PREEMPT AND ABORT |
//! | `PORT move KEY NEW TO [OPTION...]` | REGISTER AND MOVE to the port TO |
//! | `PORT out ACTION KEY NEW TYPE` | PERSISTENT RESERVE OUT with any service action (hexadecimal) |
//! | `PORT in ACTION` | PERSISTENT RESERVE IN with any service action (hexadecimal) |
//! | `PORT reserve6`, `release6`, `reserve10`, `release10` | The SPC-2 commands |
//! | `PORT tur`, `inquiry`, `luns` | TEST UNIT READY, INQUIRY, REPORT LUNS |
//! | `PORT read`, `write BYTE` | READ(10) of block 0; WRITE(10) that fills it with BYTE |
//! | `PORT block BYTE` | Check that block 0 is filled with BYTE |
//! | `PORT ua CODE` | Check that this unit attention arrived since the last check |
//! | `PORT noua` | Check that no reservation unit attention arrived since the last check |
//! | `PORT login`, `logout`, `cut` | Log in (or reinstate the session), log out, drop the connection |
//! | `PORT lureset`, `warmreset`, `coldreset` | Task management functions |
//! | `keys KEY...` | Check READ KEYS, from an unregistered port |
//! | `holder KEY TYPE`, `holder none` | Check READ RESERVATION, from an unregistered port |
//! | `status PORT:KEY[*][+]...` | Check READ FULL STATUS; `*` marks a holder, `+` marks ALL_TG_PT |
//! | `persists 0`, `persists 1` | Check PTPL_A in REPORT CAPABILITIES |
//! | `mark`, `generation N` | Check that PRGENERATION has grown by N since `mark` |
//! | `restart` | Run the caller's restart command, which ends all sessions |
//!
//! Ports A, B and C belong to different nodes. D is a second port of A's node, and E has A's ISID with
//! another name. The suffix 2 selects the second portal. Keys are letters, or 0.
//!
//! The options are `aptpl`, `all` (ALL_TG_PT), `ports=B,C` (SPEC_I_PT), `ports=!` (SPEC_I_PT with a truncated
//! TransportID), `unreg`, `len=N` (parameter list length) and `port=N` (RELATIVE TARGET PORT IDENTIFIER).
//!
//! The expected result follows `=`: `good` (the default), `conflict`, `illegal CODE`, `ua CODE`, or `refused`
//! (RESERVATION CONFLICT or any CHECK CONDITION). `|` separates alternatives. A step that expects no unit
//! attention records any that arrive and is retried.

mod describe;
mod parse;
mod run;

pub(super) use run::run;

pub use parse::ScriptError;

use super::case::{Body, Case, Need};

/// A script template. It expands to one case for each entry of `types`, or to a single case if there is none.
///
/// The steps may contain these placeholders:
/// * `{T}`: the reservation type.
/// * `{U}`: a different type, which is an all registrants type exactly if `{T}` is.
/// * `{H}`: the key that READ RESERVATION shows after A has reserved with key `a`.
/// * `{P}`: `abort` in the group `preempt-and-abort`, otherwise `preempt`.
#[derive(Debug)]
pub struct Script {
    /// The case name, to which the type is appended.
    pub name: &'static str,
    /// The clause of the standard that states the requirement.
    pub clause: &'static str,
    /// The requirement, in one sentence.
    pub requirement: &'static str,
    /// The reservation types to test.
    pub types: &'static [u8],
    /// Prerequisites other than the types.
    pub needs: &'static [Need],
    /// The steps, separated by `;` or newlines.
    pub steps: &'static str,
}

impl Script {
    /// Expands the template into cases.
    #[must_use]
    pub fn cases(&'static self) -> Vec<Case> {
        let verb = if self.name.starts_with("preempt-and-abort/") { "abort" } else { "preempt" };
        let steps = self.steps.replace("{P}", verb);
        if self.types.is_empty() {
            return vec![self.case(self.name.to_owned(), steps, self.needs.to_vec())];
        }
        let case = |&kind: &u8| {
            let other = other_type(kind);
            let holder = if kind >= 7 { "0" } else { "a" };
            let text = steps
                .replace("{T}", &kind.to_string())
                .replace("{U}", &other.to_string())
                .replace("{H}", holder);
            let mut needs = self.needs.to_vec();
            needs.push(Need::Type(kind));
            if self.steps.contains("{U}") {
                needs.push(Need::Type(other));
            }
            self.case(format!("{}/type-{kind}", self.name), text, needs)
        };
        self.types.iter().map(case).collect()
    }

    fn case(&'static self, name: String, text: String, needs: Vec<Need>) -> Case {
        Case {
            name,
            clause: self.clause,
            requirement: self.requirement.to_owned(),
            needs,
            body: Body::Script(text),
        }
    }
}

impl Case {
    /// The steps of a scripted case, one per line.
    #[must_use]
    pub fn steps(&self) -> Option<String> {
        match &self.body {
            Body::Script(text) => Some(parse::lines(text).collect::<Vec<_>>().join("\n")),
            _ => None,
        }
    }

    /// Checks that the case's script parses.
    ///
    /// # Errors
    /// Returns the first invalid step.
    pub fn check(&self) -> Result<(), ScriptError> {
        match &self.body {
            Body::Script(text) => parse::parse(text).map(drop),
            _ => Ok(()),
        }
    }
}

/// Returns a reservation type other than `kind`. It is an All Registrants type if and only if `kind` is.
const fn other_type(kind: u8) -> u8 {
    match kind {
        1 => 5,
        3 => 1,
        5 => 6,
        6 => 3,
        7 => 8,
        _ => 7,
    }
}
