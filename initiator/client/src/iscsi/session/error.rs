//! Why a session ends, and why a single request fails.

use std::time::Duration;

use lunkeep_common::pdu::async_message::AsyncEvent;
use lunkeep_common::pdu::logout::LogoutResult;
use lunkeep_common::pdu::task_management::TaskManagementResult;
use lunkeep_common::pdu::{FrameError, InitiatorTaskTag, PduError, RejectReason};
use lunkeep_common::serial::{DataSn, R2tSn, StatSn};
use lunkeep_common::text::TextError;

/// Why a session ended. In every case the connection is closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The target's byte stream cannot be split into PDUs.
    #[error("cannot parse the data stream from the target: {0}")]
    Frame(#[from] FrameError),
    /// The target sent a malformed PDU.
    #[error("malformed PDU from the target: {0}")]
    Pdu(#[from] PduError),
    /// The target sent a PDU that is invalid in the full feature phase.
    #[error("the target sent {name}, which is not allowed in the full feature phase")]
    UnexpectedPdu {
        /// The PDU's name.
        name: &'static str,
    },
    /// The target skipped or repeated a StatSN, which error recovery level 0 cannot recover from.
    #[error("the target sent {found}, expected {expected} (RFC 7143 4.2.2.2)")]
    StatSn {
        /// The expected StatSN.
        expected: StatSn,
        /// The received StatSN.
        found: StatSn,
    },
    /// The target sent an invalid Data-In PDU.
    #[error("Data-In for task {:#x}: {fault}", itt.0)]
    DataIn {
        /// The task.
        itt: InitiatorTaskTag,
        /// What is wrong.
        fault: DataInFault,
    },
    /// The target sent an invalid R2T.
    #[error("R2T for task {:#x}: {fault}", itt.0)]
    R2t {
        /// The task.
        itt: InitiatorTaskTag,
        /// What is wrong.
        fault: R2tFault,
    },
    /// The target sent an invalid Text Response.
    #[error("Text Response for task {:#x}: {rule}", itt.0)]
    Text {
        /// The task.
        itt: InitiatorTaskTag,
        /// The rule that was broken.
        rule: &'static str,
    },
    /// The target rejected a PDU, and the session cannot continue consistently.
    #[error("the target rejected a PDU with opcode {opcode:#04x}: {reason}")]
    Rejected {
        /// Opcode of our PDU.
        opcode: u8,
        /// The reason.
        reason: RejectReason,
    },
    /// The target announced that it is dropping the connection or the session.
    #[error(
        "the target is dropping the session ({event}) and asks to wait {time2wait} s before reconnecting"
    )]
    Dropped {
        /// The asynchronous event.
        event: AsyncEvent,
        /// Seconds to wait before a reconnect.
        time2wait: u16,
        /// Seconds that the target keeps the session's state, counted after the wait.
        time2retain: u16,
    },
    /// The target did not respond in time.
    #[error("the target did not answer {what} within {}", seconds(*limit))]
    Unanswered {
        /// The request that timed out.
        what: &'static str,
        /// The timeout.
        limit: Duration,
    },
    /// A command timed out and the target did not abort it, so its outcome is unknown.
    #[error("a command timed out and the target did not abort it ({result})")]
    NotAborted {
        /// The target's answer to ABORT TASK.
        result: TaskManagementResult,
    },
    /// A PDU from the target has a wrong data digest, which error recovery level 0 cannot recover from.
    #[error(
        "a PDU of the target with opcode {opcode:#04x} has a wrong data digest; error recovery level 0 cannot recover it"
    )]
    Unrecoverable {
        /// Its opcode.
        opcode: u8,
    },
    /// The target closed the connection without a logout.
    #[error("the target closed the connection")]
    Closed,
    /// The session logged out cleanly.
    #[error("the session is logged out")]
    LoggedOut,
    /// The target refused the logout.
    #[error("the target refused the logout: {result}")]
    LogoutRefused {
        /// The logout response.
        result: LogoutResult,
    },
}

fn seconds(limit: Duration) -> String {
    format!("{:.1} s", limit.as_secs_f64())
}

/// What is wrong with a Data-In PDU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DataInFault {
    /// A PDU is missing or duplicated.
    #[error("received {found}, expected {expected}")]
    DataSn {
        /// The expected DataSN.
        expected: DataSn,
        /// The received DataSN.
        found: DataSn,
    },
    /// The data is not contiguous, although DataPDUInOrder=Yes and DataSequenceInOrder=Yes were negotiated.
    #[error("received Buffer Offset {found}, expected {expected}")]
    Offset {
        /// Where the last PDU ended.
        expected: u32,
        /// The received Buffer Offset.
        found: u32,
    },
    /// The data exceeds the command's transfer length.
    #[error("received {end} bytes, requested {limit}")]
    TooLong {
        /// End offset of the received data.
        end: u64,
        /// Expected Data Transfer Length.
        limit: u32,
    },
}

/// What is wrong with an R2T.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum R2tFault {
    /// An R2T is missing or duplicated.
    #[error("received {found}, expected {expected}")]
    R2tSn {
        /// The expected R2TSN.
        expected: R2tSn,
        /// The received R2TSN.
        found: R2tSn,
    },
    /// The requested range is outside the command's data.
    #[error("it asks for bytes {offset} to {end}, the command has {available}")]
    OutOfRange {
        /// Buffer Offset.
        offset: u32,
        /// End offset of the requested range.
        end: u64,
        /// Length of the command's data.
        available: u32,
    },
    /// Longer than MaxBurstLength.
    #[error("it asks for {len} bytes, MaxBurstLength is {limit}")]
    TooLong {
        /// The R2T's Desired Data Transfer Length field.
        len: u32,
        /// MaxBurstLength.
        limit: u32,
    },
    /// More R2Ts are outstanding than MaxOutstandingR2T allows.
    #[error("more than MaxOutstandingR2T={limit} are outstanding")]
    TooMany {
        /// MaxOutstandingR2T.
        limit: u16,
    },
}

/// Why a command has no SCSI status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TaskFailure {
    /// The target could not process the command (RFC 7143 §11.4.3).
    #[error("the target failed to process the command (iSCSI response {response:#04x})")]
    Target {
        /// Response code.
        response: u8,
    },
    /// The target rejected the command's PDU.
    #[error("the target rejected the command: {reason}")]
    Rejected {
        /// The reason.
        reason: RejectReason,
    },
    /// The command's connection was lost, and the target could not reassign it. Its outcome is unknown.
    #[error("the command was lost with its connection ({result})")]
    NotReassigned {
        /// The target's answer to TASK REASSIGN.
        result: TaskManagementResult,
    },
    /// The command was aborted by the caller or by a task management function.
    #[error("the command was aborted")]
    Aborted,
    /// The command timed out, and was aborted or never sent.
    #[error("the command timed out{}", if *sent { " and was aborted" } else { " before it could be sent" })]
    TimedOut {
        /// Whether the command was sent. If not, it has had no effect.
        sent: bool,
    },
    /// The response's sense data is malformed.
    #[error("malformed response from the target: {0}")]
    Response(PduError),
}

/// Why a text exchange has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextFailure {
    /// The target's text is malformed.
    #[error("invalid text from the target: {0}")]
    Text(#[from] TextError),
    /// The target rejected the request.
    #[error("the target rejected the text request: {reason}")]
    Rejected {
        /// The reason.
        reason: RejectReason,
    },
}

/// Why the session rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The queue is full. Wait for a request to complete.
    #[error("the session's command queue is full")]
    Full,
    /// The session is logging out.
    #[error("the session is logging out")]
    Ending,
    /// The data exceeds the limit for one request.
    #[error("{len} bytes are too long for one request; the limit is {limit}")]
    TooLong {
        /// The data's length.
        len: usize,
        /// The limit.
        limit: u32,
    },
}
