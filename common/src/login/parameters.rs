//! The negotiated session and connection parameters.

use crate::pdu::Digests;

/// How a task management function that affects several sessions is reported (RFC 7143 §13.23).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum TaskReporting {
    /// The response semantics of RFC 3720.
    #[default]
    Rfc3720,
    /// Responses fenced (RFC 7143 §4.2.2.3.3).
    ResponseFence,
    /// FastAbort multi-task abort (RFC 7143 §4.2.3.4).
    FastAbort,
}

impl TaskReporting {
    /// All values, in the order of RFC 7143 §13.23.
    pub const ALL: [Self; 3] = [Self::Rfc3720, Self::ResponseFence, Self::FastAbort];

    /// The value on the wire.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Rfc3720 => "RFC3720",
            Self::ResponseFence => "ResponseFence",
            Self::FastAbort => "FastAbort",
        }
    }
}

/// A session's negotiated parameters. Lengths are in bytes, times in seconds. The defaults are those of RFC
/// 7143 §13.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionParameters {
    /// Maximum number of connections.
    pub max_connections: u16,
    /// Whether the first burst needs an R2T, which rules out unsolicited Data-Out.
    pub initial_r2t: bool,
    /// Whether a command may carry data.
    pub immediate_data: bool,
    /// Longest solicited sequence.
    pub max_burst_length: u32,
    /// Longest unsolicited data, immediate data included; never above `max_burst_length`.
    pub first_burst_length: u32,
    /// Seconds to wait before a reconnect.
    pub default_time2wait: u16,
    /// Seconds that a session is kept without a connection.
    pub default_time2retain: u16,
    /// Maximum outstanding R2Ts per task.
    pub max_outstanding_r2t: u16,
    /// Whether data PDUs of a sequence come in order.
    pub data_pdu_in_order: bool,
    /// Whether sequences come in order.
    pub data_sequence_in_order: bool,
    /// ErrorRecoveryLevel: 0, 1 or 2.
    pub error_recovery_level: u8,
    /// Task reporting.
    pub task_reporting: TaskReporting,
    /// iSCSIProtocolLevel.
    pub protocol_level: u8,
}

impl Default for SessionParameters {
    fn default() -> Self {
        Self {
            max_connections: 1,
            initial_r2t: true,
            immediate_data: true,
            max_burst_length: 262_144,
            first_burst_length: 65_536,
            default_time2wait: 2,
            default_time2retain: 20,
            max_outstanding_r2t: 1,
            data_pdu_in_order: true,
            data_sequence_in_order: true,
            error_recovery_level: 0,
            task_reporting: TaskReporting::Rfc3720,
            protocol_level: 1,
        }
    }
}

/// A connection's negotiated parameters. Lengths are in bytes. The defaults are those of RFC 7143 §13.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionParameters {
    /// The digests of PDUs in both directions, from the first PDU of the full feature phase on.
    pub digests: Digests,
    /// The longest data segment that this side receives.
    pub max_recv_data_segment_length: u32,
    /// The longest data segment that the peer receives, and so that this side may send.
    pub peer_max_recv_data_segment_length: u32,
}

impl Default for ConnectionParameters {
    fn default() -> Self {
        use crate::limits::DATA_SEGMENT_LEN_DEFAULT;
        Self {
            digests: Digests::NONE,
            max_recv_data_segment_length: DATA_SEGMENT_LEN_DEFAULT,
            peer_max_recv_data_segment_length: DATA_SEGMENT_LEN_DEFAULT,
        }
    }
}
