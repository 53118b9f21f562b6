//! Request errors, and what they imply about the data.

use std::error::Error;
use std::sync::Arc;

use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

/// Whether a failed request may have changed the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request changed nothing and never will. It is safe to retry.
    NotDone,
    /// Any part of the request may have executed. It is no longer in flight, unless the cause is
    /// [`Cause::Lost`]. Retry a write only if nothing newer has been written to its blocks.
    Unknown,
}

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Cause {
    /// The caller's range is out of bounds, unaligned or too long.
    #[error("{0}")]
    Request(String),
    /// The device is write-protected.
    #[error("the device is write-protected")]
    ReadOnly,
    /// The device does not support the command. [`Geometry`](super::Geometry) shows which ones it does.
    #[error("the device does not support this request")]
    NotSupported,
    /// A compare and write found different data.
    #[error("the data differs from what was expected")]
    Miscompare {
        /// Byte offset of the difference within the request, if the device reports it.
        offset: Option<u64>,
    },
    /// Another initiator's reservation forbids the request.
    #[error("another node holds a reservation (RESERVATION CONFLICT)")]
    ReservationConflict,
    /// The device restarted or failed a write-back, so acknowledged but unflushed writes may be lost.
    /// Reported once, by the next flush whose result is awaited. Rewrite the data, then flush again.
    #[error("the device restarted or failed to write; writes since the last flush may be lost")]
    CacheLost,
    /// The response to a compare and write was lost with the session, and its blocks now hold neither the
    /// expected data nor the new data.
    #[error("response lost; outcome unknown")]
    InDoubt,
    /// This node has lost its claim on the LUN.
    #[error("the claim is lost: {0}")]
    ClaimLost(String),
    /// The device returned an error that has no more specific variant.
    #[error("the device returned {status}{}", sense.as_ref().map_or_else(String::new, |sense| format!(": {sense}")))]
    Device {
        /// The SCSI status.
        status: Status,
        /// The sense data, if any.
        sense: Option<Sense>,
    },
    /// The request timed out and was aborted.
    #[error("the request timed out")]
    Deadline,
    /// No path to the target was available within the path timeout.
    #[error("no path to the device: {0}")]
    Lost(#[source] Arc<dyn Error + Send + Sync>),
    /// I/O on the backing file failed.
    #[error("{0}")]
    Host(#[source] Arc<std::io::Error>),
    /// The device was closed.
    #[error("the device was closed")]
    Closed,
}

impl Cause {
    /// The additional sense code, if the device returned one.
    pub(crate) fn asc(&self) -> Option<Asc> {
        match self {
            Self::Device { sense: Some(sense), .. } => Some(sense.asc),
            _ => None,
        }
    }

    /// Whether the storage may have tried the request and failed, as opposed to refusing it. If the request
    /// was a flush, earlier writes may be lost: Linux drops the dirty pages after a failed `fsync`, and lets
    /// the next one succeed.
    #[must_use]
    pub fn is_storage_failure(&self) -> bool {
        match self {
            Self::Device { sense: Some(sense), .. } => !is_refusal(sense),
            Self::Device { status, sense: None } => {
                matches!(status, Status::CheckCondition | Status::TaskAborted)
            }
            Self::Host(_) => true,
            _ => false,
        }
    }
}

/// Whether `sense` promises that the command changed nothing. The sense key alone does not: LIO reports every
/// failure of its storage as NOT READY 08/00 (`sense_info_table` in `target_core_transport.c`).
pub(crate) fn is_refusal(sense: &Sense) -> bool {
    match (sense.key, sense.asc.code, sense.asc.qualifier) {
        // SPC-4 §4.5.5 and SAM-5 §5.14.
        _ if sense.is_attention_or_deferred() => true,
        // Starting, stopped, formatting, an ALUA state or sanitizing; no medium.
        (SenseKey::NotReady, 0x04, 0x01 | 0x02 | 0x04 | 0x0a..=0x0c | 0x12 | 0x1b)
        | (SenseKey::NotReady, 0x3a, _) => true,
        // An invalid list length, operation code, LBA, CDB field, LUN or parameter.
        (SenseKey::IllegalRequest, 0x1a | 0x20 | 0x21 | 0x24..=0x26, _) => true,
        // Write protection, but not 27/07: space can run out in the middle of a command.
        (SenseKey::DataProtect, 0x27, 0x00..=0x06) => true,
        (SenseKey::DataProtect, ..) => sense.asc == Asc::PERSISTENT_RESERVATION_INFORMATION_LOST,
        (key, ..) => key == SenseKey::Miscompare,
    }
}

/// The error of a failed request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{request}: {cause}{}", match outcome { Outcome::NotDone => "", Outcome::Unknown => "; it may have been partly executed" })]
pub struct IoError {
    /// The request's name, for messages.
    pub request: &'static str,
    /// Whether it may have changed the device.
    pub outcome: Outcome,
    /// Why it failed.
    pub cause: Cause,
}
