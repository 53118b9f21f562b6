//! The reservation conflict matrix (SPC-4 §5.13.1 tables 65 and 66, SBC-3 table 11, SPC-2 §5.5.1).
//!
//! The opcode table assigns each command a [`ReservationRule`]. This module evaluates the rule for each
//! reservation type and kind of sender. The data direction plays no part.

use lunkeep_common::scsi::opcode_table::ReservationRule;
use lunkeep_common::scsi::persistent::ReservationType;

/// The relation of a nexus to the reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Relation {
    /// Holds the reservation.
    Holder,
    /// Registered, but not a holder.
    Registrant,
    /// Not registered.
    Stranger,
}

impl Relation {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::Holder, Self::Registrant, Self::Stranger];
}

/// Whether a persistent reservation allows a command. `starts` is the START bit of START STOP UNIT.
/// PERSISTENT RESERVE OUT, RESERVE and RELEASE have further checks elsewhere.
#[must_use]
pub fn passes(rule: ReservationRule, starts: bool, kind: ReservationType, relation: Relation) -> bool {
    let has_access = match relation {
        Relation::Holder => true,
        Relation::Registrant => kind.admits_registrants(),
        Relation::Stranger => false,
    };
    match rule {
        ReservationRule::Always
        | ReservationRule::Allowed
        | ReservationRule::PersistentIn
        | ReservationRule::PersistentOut
        | ReservationRule::Reserve
        | ReservationRule::Release => true,
        ReservationRule::StartStop if starts => true,
        ReservationRule::Read => has_access || kind.admits_reads(),
        ReservationRule::StartStop | ReservationRule::Write => has_access,
    }
}

/// Whether an SPC-2 reservation allows a command. `own` is true if the sender holds it.
#[must_use]
pub const fn passes_reserved(rule: ReservationRule, own: bool) -> bool {
    match rule {
        // RELEASE from a non-holder is a no-op and returns GOOD (SPC-2 §7.17.2).
        ReservationRule::Always | ReservationRule::Release => true,
        // SPC-2 and persistent reservations are mutually exclusive (SPC-4 §5.13.3).
        ReservationRule::PersistentIn | ReservationRule::PersistentOut => false,
        ReservationRule::Allowed
        | ReservationRule::Read
        | ReservationRule::Write
        | ReservationRule::StartStop
        | ReservationRule::Reserve => own,
    }
}
