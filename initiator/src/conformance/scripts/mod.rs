//! The scripted cases, written in the language of [`Script`].
//!
//! The requirements come from SPC-4, SAM-5 and RFC 7143. Where a standard allows several behaviours, the
//! steps accept each.

mod access;
mod events;
mod ports;
mod preempt;
mod register;
mod reserve;
mod spc2;

use super::case::Need;
use super::script::Script;

/// All reservation types.
const ALL: &[u8] = &[1, 3, 5, 6, 7, 8];
/// Types with a single holder.
const SINGLE: &[u8] = &[1, 3, 5, 6];
/// Types in which registration grants no access.
const EXCLUSIVE: &[u8] = &[1, 3];
/// The Registrants Only reservation types.
const REGISTRANTS_ONLY: &[u8] = &[5, 6];
/// Types that give all registrants access.
const REGISTRANT_ACCESS: &[u8] = &[5, 6, 7, 8];
/// The All Registrants reservation types.
const ALL_REGISTRANTS: &[u8] = &[7, 8];

/// Every table, in the order in which the cases run.
pub fn all() -> impl Iterator<Item = &'static Script> {
    [register::TABLE, reserve::TABLE, preempt::TABLE, ports::TABLE, access::TABLE, spc2::TABLE, events::TABLE]
        .into_iter()
        .flatten()
}

/// A script that expands to a single case.
const fn one(
    name: &'static str,
    clause: &'static str,
    requirement: &'static str,
    steps: &'static str,
) -> Script {
    Script { name, clause, requirement, types: &[], needs: &[], steps }
}

/// A script that expands to one case for each reservation type in `types`.
const fn each(
    name: &'static str,
    types: &'static [u8],
    clause: &'static str,
    requirement: &'static str,
    steps: &'static str,
) -> Script {
    Script { name, clause, requirement, types, needs: &[], steps }
}

impl Script {
    /// Sets the script's prerequisites.
    const fn needing(self, needs: &'static [Need]) -> Self {
        Self { needs, ..self }
    }
}
