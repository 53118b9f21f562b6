//! Command failures that leave the session intact.

use lunkeep_common::limits::CDB_LEN_MAX;
use lunkeep_common::pdu::scsi_response::Residual;
use lunkeep_common::scsi::asc::Asc;
use lunkeep_common::scsi::cdb::FieldOverflow;
use lunkeep_common::scsi::{Sense, SenseKey, Status};

/// Why a command failed or could not be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The command completed with a status other than GOOD.
    #[error("{operation} ended with {status}{}", sense.as_ref().map_or_else(String::new, |sense| format!(": {sense}")))]
    Status {
        /// The command.
        operation: &'static str,
        /// Its status.
        status: Status,
        /// The sense data of a CHECK CONDITION, if it can be decoded.
        sense: Option<Sense>,
    },
    /// The device returned GOOD with too little data.
    #[error("{operation} succeeded, but returned {got} of {expected} bytes")]
    Short {
        /// The command.
        operation: &'static str,
        /// Bytes expected.
        expected: u64,
        /// Bytes received.
        got: u64,
    },
    /// The registrations exceed the command's maximum allocation length.
    #[error(
        "the LUN has more registrations than {operation} can report: {expected} bytes, limit {most}. Stop the nodes \
         that use the LUN, then register any key and clear the registrations with it"
    )]
    Registrations {
        /// The command.
        operation: &'static str,
        /// Bytes needed.
        expected: u64,
        /// The maximum allocation length.
        most: u16,
    },
    /// The device returned GOOD with an incomplete transfer.
    #[error("{operation} succeeded with an incomplete transfer: {residual}")]
    Residual {
        /// The command.
        operation: &'static str,
        /// The reported residual.
        residual: Residual,
    },
    /// The device returned malformed data.
    #[error("{operation} returned malformed data")]
    Unreadable {
        /// The command.
        operation: &'static str,
    },
    /// The caller gave a value that does not fit its CDB field.
    #[error(transparent)]
    Field(#[from] FieldOverflow),
    /// The caller requested more data than one command can transfer.
    #[error("{operation} of {len} bytes is too long for one command")]
    TransferTooLong {
        /// The command.
        operation: &'static str,
        /// Bytes requested.
        len: u64,
    },
    /// The caller's CDB is empty or too long.
    #[error("a CDB has 1 to {CDB_LEN_MAX} bytes, not {len}")]
    CdbLen {
        /// Bytes given.
        len: usize,
    },
    /// The caller's data is not a whole number of blocks.
    #[error("{len} bytes are not a multiple of the block size of {block_len} bytes")]
    PartialBlock {
        /// Bytes given.
        len: u64,
        /// Block size in bytes.
        block_len: u32,
    },
}

impl CommandError {
    /// The sense data, if the device returned any.
    #[must_use]
    pub const fn sense(&self) -> Option<&Sense> {
        match self {
            Self::Status { sense, .. } => sense.as_ref(),
            _ => None,
        }
    }

    /// The additional sense code, if this is a unit attention. The command was then not executed.
    #[must_use]
    pub fn unit_attention(&self) -> Option<Asc> {
        match self {
            Self::Status { sense: Some(sense), .. }
                if sense.key == SenseKey::UnitAttention && !sense.deferred =>
            {
                Some(sense.asc)
            }
            _ => None,
        }
    }

    /// Whether this is a unit attention or a deferred error. The command was then not executed and can be
    /// retried.
    #[must_use]
    pub fn is_attention_or_deferred(&self) -> bool {
        matches!(self, Self::Status { sense: Some(sense), .. } if sense.is_attention_or_deferred())
    }

    /// Whether the status is RESERVATION CONFLICT.
    #[must_use]
    pub const fn is_conflict(&self) -> bool {
        matches!(self, Self::Status { status: Status::ReservationConflict, .. })
    }

    /// Whether the device does not support the operation code or a field of the CDB.
    #[must_use]
    pub fn is_not_supported(&self) -> bool {
        match self {
            Self::Status { sense: Some(sense), .. } => {
                sense.key == SenseKey::IllegalRequest
                    && [Asc::INVALID_OPERATION_CODE, Asc::INVALID_FIELD_IN_CDB].contains(&sense.asc)
            }
            _ => false,
        }
    }

    /// Whether the target port has no such logical unit (SAM-5 §5.11).
    #[must_use]
    pub fn is_absence(&self) -> bool {
        matches!(self, Self::Status { sense: Some(sense), .. } if sense.asc == Asc::LOGICAL_UNIT_NOT_SUPPORTED)
    }

    /// Whether the status is BUSY or TASK SET FULL. The command was then not executed.
    #[must_use]
    pub const fn is_busy(&self) -> bool {
        matches!(self, Self::Status { status: Status::Busy | Status::TaskSetFull, .. })
    }
}
