//! Untyped SCSI requests and completions, as the session handles them.

use bytes::Bytes;
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::pdu::scsi_response::Residual;
use lunkeep_common::scsi::{Sense, Status};

/// A command's data transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// No data.
    None,
    /// Receive at most this many bytes.
    In(u32),
    /// Send these bytes.
    Out(Bytes),
}

/// A command for one logical unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The CDB, zero-padded to 16 bytes (RFC 7143 §11.3.5).
    pub cdb: [u8; 16],
    /// The data transfer.
    pub transfer: Transfer,
    /// Task attribute.
    pub attribute: TaskAttribute,
}

impl Request {
    /// Creates a request with the SIMPLE task attribute.
    #[must_use]
    pub const fn new(cdb: [u8; 16], transfer: Transfer) -> Self {
        Self { cdb, transfer, attribute: TaskAttribute::Simple }
    }
}

/// The target's response to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// SCSI status.
    pub status: Status,
    /// Raw sense data, or empty.
    pub sense: Bytes,
    /// The data received, without gaps.
    pub data: Bytes,
    /// The difference from the expected transfer length.
    pub residual: Residual,
}

impl Completion {
    /// Decodes the sense data. `None` if it is absent or malformed.
    #[must_use]
    pub fn decoded_sense(&self) -> Option<Sense> {
        Sense::decode(&self.sense)
    }
}
