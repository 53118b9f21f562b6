//! Untyped SCSI requests and completions, as the session handles them.

use bytes::Bytes;
use lunkeep_common::limits::CDB_LEN_MAX;
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::pdu::scsi_response::Residual;
use lunkeep_common::scsi::{Sense, Status};

use super::error::CommandError;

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
    /// The rest of a longer CDB (RFC 7143 §11.2.2.3).
    pub extended_cdb: Option<Bytes>,
    /// The data transfer.
    pub transfer: Transfer,
    /// Task attribute.
    pub attribute: TaskAttribute,
}

impl Request {
    /// Creates a request with the SIMPLE task attribute.
    #[must_use]
    pub const fn new(cdb: [u8; 16], transfer: Transfer) -> Self {
        Self { cdb, extended_cdb: None, transfer, attribute: TaskAttribute::Simple }
    }

    /// Like [`Request::new`], for a CDB of any length.
    ///
    /// # Errors
    /// [`CommandError::CdbLen`] unless `cdb` has 1 to 260 bytes.
    pub fn with_cdb(cdb: &[u8], transfer: Transfer) -> Result<Self, CommandError> {
        if !(1..=CDB_LEN_MAX).contains(&cdb.len()) {
            return Err(CommandError::CdbLen { len: cdb.len() });
        }
        let mut request = Self::new([0; 16], transfer);
        let (head, rest) = cdb.split_at(cdb.len().min(request.cdb.len()));
        request.cdb[..head.len()].copy_from_slice(head);
        if !rest.is_empty() {
            request.extended_cdb = Some(Bytes::copy_from_slice(rest));
        }
        Ok(request)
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
