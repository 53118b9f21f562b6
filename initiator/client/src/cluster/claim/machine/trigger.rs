//! The unit attentions that suspend or end a claim.

use lunkeep_common::scsi::Asc;

/// The effect of a unit attention on a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// The claim is lost.
    Lose,
    /// Writes are suspended until the reservation has been checked again.
    Verify,
    /// The claim is unaffected.
    None,
}

/// Additional sense codes, with the qualifier where it matters. Other codes do not affect a claim.
const TABLE: &[(u8, Option<u8>, Trigger)] = &[
    (0x2a, Some(0x03), Trigger::Lose),   // RESERVATIONS PREEMPTED
    (0x2a, Some(0x05), Trigger::Lose),   // REGISTRATIONS PREEMPTED
    (0x2a, Some(0x04), Trigger::Verify), // RESERVATIONS RELEASED
    (0x2a, Some(0x06), Trigger::Verify), // ASYMMETRIC ACCESS STATE CHANGED
    (0x2a, Some(0x07), Trigger::Verify), // IMPLICIT ASYMMETRIC ACCESS STATE TRANSITION FAILED
    (0x29, None, Trigger::Verify),       // POWER ON, resets, I_T NEXUS LOSS
    (0x2f, None, Trigger::Verify),       // COMMANDS CLEARED BY ANOTHER INITIATOR
    (0x28, None, Trigger::Verify),       // MEDIUM MAY HAVE CHANGED
    (0x3f, Some(0x0e), Trigger::Verify), // REPORTED LUNS DATA HAS CHANGED
    (0x3f, Some(0x05), Trigger::Verify), // DEVICE IDENTIFIER CHANGED
];

impl Trigger {
    /// Looks up the effect of a unit attention.
    #[must_use]
    pub fn of(asc: Asc) -> Self {
        let fits = |(code, qualifier): (u8, Option<u8>)| {
            code == asc.code && qualifier.is_none_or(|qualifier| qualifier == asc.qualifier)
        };
        TABLE.iter().find(|row| fits((row.0, row.1))).map_or(Self::None, |row| row.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_is_lost_on_preemption_and_revalidated_on_reset() {
        assert_eq!(Trigger::of(Asc::RESERVATIONS_PREEMPTED), Trigger::Lose);
        assert_eq!(Trigger::of(Asc::REGISTRATIONS_PREEMPTED), Trigger::Lose);
        for asc in [Asc::POWER_ON, Asc::BUS_DEVICE_RESET, Asc::NEXUS_LOSS, Asc::RESERVATIONS_RELEASED] {
            assert_eq!(Trigger::of(asc), Trigger::Verify, "{asc:?}");
        }
        assert_eq!(Trigger::of(Asc::COMMANDS_CLEARED_BY_ANOTHER_INITIATOR), Trigger::Verify);
        assert_eq!(Trigger::of(Asc::CAPACITY_DATA_CHANGED), Trigger::None);
        assert_eq!(Trigger::of(Asc::MODE_PARAMETERS_CHANGED), Trigger::None);
    }
}
