//! The asymmetric access state of this process's ports (ALUA, SPC-4 §5.15.2).
//!
//! When several gateways share a medium, only one serves it. This module defines how the others respond. The
//! caller selects the active gateway and calls [`LogicalUnit::set_access`] before each step, so a command is
//! checked against the state when its I/O would start, not when it arrived.

use lunkeep_common::scsi::opcode_table::{Operation, OperationInfo};
use lunkeep_common::scsi::{Asc, Sense, SenseKey, target_port_groups};

use super::media::MediaFailure;
use super::unit::LogicalUnit;

/// Asymmetric access state of every port of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccessState {
    /// This process serves the medium.
    #[default]
    Active,
    /// Another gateway serves the medium. Reservation commands still work here.
    Standby,
    /// This process has left the LUN's gateway group.
    Unavailable,
}

/// The target port group of one gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortGroup {
    /// TARGET PORT GROUP, which is also the gateway's portal group tag.
    pub id: u16,
    /// The relative identifier of its one target port.
    pub relative_port: u16,
    /// Its asymmetric access state.
    pub state: target_port_groups::AccessState,
}

impl AccessState {
    /// ASYMMETRIC ACCESS STATE (SPC-4 table 291).
    pub(super) const fn code(self) -> u8 {
        match self {
            Self::Active => 0x0,
            Self::Standby => 0x2,
            Self::Unavailable => 0x3,
        }
    }

    /// The sense data for media access in this state, or `None` if access is allowed.
    pub(super) const fn refusal(self) -> Option<Sense> {
        let asc = match self {
            Self::Active => return None,
            Self::Standby => Asc::TARGET_PORT_IN_STANDBY_STATE,
            Self::Unavailable => Asc::TARGET_PORT_IN_UNAVAILABLE_STATE,
        };
        Some(Sense::new(SenseKey::NotReady, asc))
    }
}

impl LogicalUnit {
    /// Sets the access state of this process's ports.
    pub const fn set_access(&mut self, access: AccessState) {
        self.access = access;
    }

    /// The sense data for media access through this process's ports, or `None` if access is allowed.
    pub fn access_refusal(&self) -> Option<Sense> {
        if self.groups.is_transitioning() && self.access != AccessState::Unavailable {
            return Some(Sense::new(SenseKey::NotReady, Asc::ASYMMETRIC_ACCESS_STATE_TRANSITION));
        }
        self.access.refusal()
    }

    /// The sense data for I/O that failed because this gateway no longer owns the LUN; `None` for other
    /// failures.
    pub(super) fn not_served(&self, failure: MediaFailure) -> Option<Sense> {
        matches!(failure, MediaFailure::NotServed(_))
            .then(|| self.access_refusal().unwrap_or_else(|| failure.into()))
    }

    /// Checks a command against the access state (SPC-4 §5.15.2.5 and §5.15.2.6). A transitioning port
    /// accepts the same commands as a standby port, so that fencing works during a takeover.
    pub(super) fn check_access(&self, info: &OperationInfo) -> Option<Sense> {
        use Operation::{
            Inquiry, LogSense, ModeSense6, ModeSense10, ReadCapacity10, ReadCapacity16, ReportLuns,
            ReportSupportedOperationCodes, ReportSupportedTaskManagementFunctions, ReportTargetPortGroups,
            RequestSense, SetTargetPortGroups,
        };
        let refusal = self.access_refusal()?;
        let anywhere = matches!(
            info.operation,
            Inquiry | ReportLuns | RequestSense | ReportTargetPortGroups | SetTargetPortGroups
        );
        // Allow READ CAPACITY on a standby port. Otherwise Linux sets the path's capacity to zero, and
        // multipathd ignores the path.
        let standby = matches!(
            info.operation,
            LogSense
                | ModeSense6
                | ModeSense10
                | ReadCapacity10
                | ReadCapacity16
                | ReportSupportedOperationCodes
                | ReportSupportedTaskManagementFunctions
        ) || matches!(info.opcode, 0x5e | 0x5f);
        (!(anywhere || standby && self.access != AccessState::Unavailable)).then_some(refusal)
    }
}
