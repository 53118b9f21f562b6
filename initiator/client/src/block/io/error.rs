//! Request errors, and what they imply about the data.

use std::error::Error;
use std::sync::Arc;

use lunkeep_common::scsi::{Asc, Sense, Status};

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
    #[error("the device returned {status:?}{}", sense.as_ref().map_or_else(String::new, |sense| format!(": {sense}")))]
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
