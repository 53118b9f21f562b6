//! The values that one side offers and accepts for each negotiated key.
//!
//! Both sides use the same type. [`Offer::target`] and [`Offer::initiator`] give their defaults.

use std::ops::Deref;
use std::sync::Arc;

use super::parameters::TaskReporting;
use crate::limits::{DATA_SEGMENT_LEN_MAX, DATA_SEGMENT_LEN_MIN};
use crate::text::keys::{Key, Kind};

/// One side's policy for a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DigestPolicy {
    /// Never use the digest.
    Refuse,
    /// Use the digest only if the peer prefers it.
    Accept,
    /// Use the digest unless the peer does not support it.
    Prefer,
    /// Always use the digest, and fail the login if the peer does not support it.
    Require,
}

impl DigestPolicy {
    /// The values to offer and accept, in order of preference.
    #[must_use]
    pub const fn values(self) -> &'static [&'static str] {
        match self {
            Self::Refuse => &["None"],
            Self::Accept => &["None", "CRC32C"],
            Self::Prefer => &["CRC32C", "None"],
            Self::Require => &["CRC32C"],
        }
    }
}

/// What one side offers and accepts. Lengths are in bytes, times in seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// HeaderDigest.
    pub header_digest: DigestPolicy,
    /// DataDigest.
    pub data_digest: DigestPolicy,
    /// Connections per session, 1 to 65535.
    pub max_connections: u16,
    /// InitialR2T: whether to forbid unsolicited Data-Out.
    pub initial_r2t: bool,
    /// ImmediateData: whether a command may carry data.
    pub immediate_data: bool,
    /// Longest data segment that this side receives, 512 to 2^24-1.
    pub max_recv_data_segment_length: u32,
    /// Longest solicited sequence, 512 to 2^24-1.
    pub max_burst_length: u32,
    /// Longest unsolicited data, 512 to `max_burst_length`.
    pub first_burst_length: u32,
    /// Seconds to wait before a reconnect, 0 to 3600.
    pub default_time2wait: u16,
    /// Seconds that a session is kept without a connection, 0 to 3600.
    pub default_time2retain: u16,
    /// Outstanding R2Ts per task, 1 to 65535.
    pub max_outstanding_r2t: u16,
    /// Whether data PDUs of a sequence must come in order.
    pub data_pdu_in_order: bool,
    /// Whether sequences must come in order.
    pub data_sequence_in_order: bool,
    /// ErrorRecoveryLevel, 0 to 2.
    pub error_recovery_level: u8,
    /// The supported TaskReporting values, in order of preference.
    pub task_reporting: &'static [TaskReporting],
    /// iSCSIProtocolLevel, 0 to 31.
    pub protocol_level: u8,
}

/// An offer that the protocol does not allow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OfferError {
    /// A value is out of its key's range.
    #[error("{key}={value} is out of range: RFC 7143 {clause} allows {low} to {high}", clause = key.row().clause)]
    OutOfRange {
        /// The key.
        key: Key,
        /// The value given.
        value: u32,
        /// Smallest value.
        low: u32,
        /// Largest value.
        high: u32,
    },
    /// FirstBurstLength exceeds MaxBurstLength.
    #[error("FirstBurstLength={first} is larger than MaxBurstLength={max} (RFC 7143 13.14)")]
    FirstBurstTooLong {
        /// FirstBurstLength.
        first: u32,
        /// MaxBurstLength.
        max: u32,
    },
    /// A list has no values.
    #[error("{key} has no value to offer")]
    Empty {
        /// The key.
        key: Key,
    },
}

impl Offer {
    /// A target's defaults: unsolicited and immediate data are allowed, and digests are optional. Time2Wait
    /// is 0, because a login that reinstates a session already waits for that session's tasks to end.
    #[must_use]
    pub const fn target() -> Self {
        Self {
            header_digest: DigestPolicy::Accept,
            data_digest: DigestPolicy::Accept,
            max_connections: 1,
            initial_r2t: false,
            immediate_data: true,
            max_recv_data_segment_length: 256 * 1024,
            max_burst_length: 1024 * 1024,
            first_burst_length: 256 * 1024,
            default_time2wait: 0,
            default_time2retain: 20,
            max_outstanding_r2t: 8,
            data_pdu_in_order: true,
            data_sequence_in_order: true,
            error_recovery_level: 0,
            task_reporting: &[TaskReporting::Rfc3720],
            protocol_level: 1,
        }
    }

    /// An initiator's default parameters. They differ from a target's in two values. DefaultTime2Retain is 0,
    /// so that a node taking over a LUN need not wait. MaxRecvDataSegmentLength is raised to MaxBurstLength:
    /// larger Data-In PDUs have less overhead, and larger socket reads make Linux grow the receive buffer.
    #[must_use]
    pub const fn initiator() -> Self {
        let target = Self::target();
        Self { default_time2retain: 0, max_recv_data_segment_length: target.max_burst_length, ..target }
    }

    /// Checks every value against its key's range.
    ///
    /// # Errors
    /// Fails for the first invalid key.
    pub fn validate(self) -> Result<ValidOffer, OfferError> {
        let segment = (DATA_SEGMENT_LEN_MIN, DATA_SEGMENT_LEN_MAX);
        for (key, value) in [
            (Key::MaxConnections, u32::from(self.max_connections)),
            (Key::MaxBurstLength, self.max_burst_length),
            (Key::FirstBurstLength, self.first_burst_length),
            (Key::MaxRecvDataSegmentLength, self.max_recv_data_segment_length),
            (Key::DefaultTime2Wait, u32::from(self.default_time2wait)),
            (Key::DefaultTime2Retain, u32::from(self.default_time2retain)),
            (Key::MaxOutstandingR2T, u32::from(self.max_outstanding_r2t)),
            (Key::ErrorRecoveryLevel, u32::from(self.error_recovery_level)),
            (Key::IscsiProtocolLevel, u32::from(self.protocol_level)),
        ] {
            let (low, high) = match key.row().kind {
                Kind::Minimum { low, high } | Kind::Maximum { low, high } => (low, high),
                _ => segment,
            };
            if !(low..=high).contains(&value) {
                return Err(OfferError::OutOfRange { key, value, low, high });
            }
        }
        if self.first_burst_length > self.max_burst_length {
            let (first, max) = (self.first_burst_length, self.max_burst_length);
            return Err(OfferError::FirstBurstTooLong { first, max });
        }
        if self.task_reporting.is_empty() {
            return Err(OfferError::Empty { key: Key::TaskReporting });
        }
        Ok(ValidOffer { offer: Arc::new(self), alias: None, is_strict: false, pings_idle: false })
    }
}

/// A validated offer. Cheap to clone, so that all logins of a target can share one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidOffer {
    offer: Arc<Offer>,
    /// The InitiatorAlias that is declared with the offer (RFC 7143 §13.7).
    #[doc(hidden)]
    pub alias: Option<Arc<str>>,
    /// Whether a target refuses the deviations that it would otherwise log.
    #[doc(hidden)]
    pub is_strict: bool,
    /// Whether a target pings connections from which it awaits nothing.
    #[doc(hidden)]
    pub pings_idle: bool,
}

impl Deref for ValidOffer {
    type Target = Offer;

    fn deref(&self) -> &Offer {
        &self.offer
    }
}
