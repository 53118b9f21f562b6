//! Write protection for one nexus. A write-protected nexus cannot change anything that other initiators
//! depend on: the medium, the reservations or the shared parameters.

use lunkeep_common::scsi::opcode_table::{MediumAccess, Operation, OperationInfo};
use lunkeep_common::scsi::{Asc, Cdb, Sense, SenseKey};

use super::config::LogicalUnitConfig;

const PERSISTENT_RESERVE_OUT: u8 = 0x5f;

/// What one nexus may not do with a logical unit that others can use freely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Protection {
    /// It may change nothing.
    pub is_read_only: bool,
    /// It is answered as if there were no medium.
    pub is_offline: bool,
}

pub(super) fn sense() -> Sense {
    Sense::new(SenseKey::DataProtect, Asc::WRITE_PROTECTED)
}

/// Whether a command changes the LUN, and so is forbidden to a write-protected nexus. False for EXTENDED
/// COPY, whose writes are each checked at the destination LUN.
pub(super) fn changes_unit(config: &LogicalUnitConfig, info: &OperationInfo, cdb: &Cdb) -> bool {
    use Operation::{
        ModeSelect6, ModeSelect10, Reserve6, Reserve10, SanitizeExitFailureMode, SetIdentifyingInformation,
        SetTimestamp,
    };
    if let Cdb::StartStopUnit { start, load_eject, .. } = *cdb {
        // START STOP UNIT counts as a change only on a removable LUN, since a fixed LUN always stays ready.
        return config.removable && (load_eject || !start);
    }
    matches!(info.access, MediumAccess::Write | MediumAccess::Erase)
        || info.opcode == PERSISTENT_RESERVE_OUT
        || matches!(
            info.operation,
            ModeSelect6
                | ModeSelect10
                | Reserve6
                | Reserve10
                | SanitizeExitFailureMode
                | SetIdentifyingInformation
                | SetTimestamp
        )
}

impl Protection {
    /// The sense data for a read or a write of the medium that this protection forbids.
    pub(super) fn refusal_of(self, config: &LogicalUnitConfig, info: &OperationInfo) -> Option<Sense> {
        if self.is_offline {
            return super::state::refusal_without_medium(config, info);
        }
        (self.is_read_only && info.access == MediumAccess::Write).then(sense)
    }
}
