//! A decoded PERSISTENT RESERVE OUT, the input of [`apply`](super::apply).

use lunkeep_common::scsi::persistent::{
    BasicList, Key, ListError, OutAction, RegisterAndMoveList, ReservationType, SCOPE_LOGICAL_UNIT,
};
use lunkeep_common::scsi::{Asc, Sense};

use super::super::nexus::Nexus;
use super::record::Record;

/// PERSISTENT RESERVE OUT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrOut {
    /// Service action.
    pub action: OutAction,
    /// SCOPE, four bits.
    pub scope: u8,
    /// TYPE, four bits.
    pub kind: u8,
    /// Parameter list.
    pub parameters: Parameters,
}

/// The parameter list of a PERSISTENT RESERVE OUT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Parameters {
    /// For REGISTER AND MOVE.
    Move(RegisterAndMoveList),
    /// For all other service actions.
    Basic(BasicList),
}

impl PrOut {
    /// Decodes a parameter list.
    ///
    /// # Errors
    /// Returns the sense data for a list with a wrong length or an invalid TransportID.
    pub fn decode(action: OutAction, scope: u8, kind: u8, list: &[u8]) -> Result<Self, Sense> {
        let parameters = if action == OutAction::RegisterAndMove {
            RegisterAndMoveList::decode(list).map(Parameters::Move)
        } else {
            BasicList::decode(list).map(Parameters::Basic)
        };
        let parameters = parameters.map_err(|error| match error {
            ListError::Length(_) => Sense::illegal_request(Asc::PARAMETER_LIST_LENGTH_ERROR),
            ListError::TransportId { byte, .. } => Sense::invalid_field_in_parameter_list(byte, None),
        })?;
        Ok(Self { action, scope, kind, parameters })
    }

    /// RESERVATION KEY.
    #[must_use]
    pub const fn key(&self) -> Key {
        match &self.parameters {
            Parameters::Move(list) => list.key,
            Parameters::Basic(list) => list.key,
        }
    }

    /// SERVICE ACTION RESERVATION KEY.
    #[must_use]
    pub const fn service_action_key(&self) -> Key {
        match &self.parameters {
            Parameters::Move(list) => list.service_action_key,
            Parameters::Basic(list) => list.service_action_key,
        }
    }

    /// The key that the command registers without naming an earlier key and without APTPL, ALL_TG_PT or
    /// SPEC_I_PT. QEMU registers a migrating guest in this way.
    pub(in super::super) fn plain_registration(&self) -> Option<Key> {
        let Parameters::Basic(list) = &self.parameters else { return None };
        let is_registration =
            matches!(self.action, OutAction::Register | OutAction::RegisterAndIgnoreExistingKey);
        let has_options = list.activate_persist || list.all_target_ports || list.initiator_ports.is_some();
        let is_plain = is_registration && !has_options && list.key.is_zero();
        (is_plain && !list.service_action_key.is_zero()).then_some(list.service_action_key)
    }

    /// Whether a shared port registers the key that it already has, as a migrating guest's new login does.
    pub(in super::super) fn repeats_shared_registration(&self, record: &Record, sender: &Nexus) -> bool {
        sender.is_shared_port()
            && self.plain_registration().is_some_and(|key| record.key_of(sender) == Some(key))
    }

    /// Validates SCOPE and TYPE, and returns the reservation type.
    pub(super) fn reservation_type(&self) -> Result<ReservationType, Sense> {
        self.check_scope()?;
        ReservationType::from_bits(self.kind).ok_or_else(|| Sense::invalid_field_in_cdb(2, Some(3)))
    }

    fn check_scope(&self) -> Result<(), Sense> {
        if self.scope == SCOPE_LOGICAL_UNIT { Ok(()) } else { Err(Sense::invalid_field_in_cdb(2, Some(7))) }
    }

    /// Runs the field checks that do not depend on the current reservations (SPC-4 tables 220 and 222).
    pub(super) fn check_fields(&self) -> Result<(), Sense> {
        use OutAction::*;
        match self.action {
            Release => self.check_scope()?,
            // PREEMPT checks the type later, and only if it creates a reservation (SPC-4 §5.13.11.2.5).
            Reserve | ReplaceLostReservation => drop(self.reservation_type()?),
            _ => {}
        }
        match &self.parameters {
            Parameters::Basic(list) if list.initiator_ports.is_some() && self.action != Register => {
                Err(Sense::invalid_field_in_parameter_list(20, Some(3)))
            }
            _ => Ok(()),
        }
    }
}
