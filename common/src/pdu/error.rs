//! PDU decoding errors with their Reject reasons (RFC 7143 §11.17, §7.8), and encoding errors.

use super::RejectReason;

/// A protocol error in a received header, additional header segment or data segment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PduError {
    /// An opcode that RFC 7143 does not define for the sender's role (initiator or target). A target sends a
    /// Reject with reason 05h.
    #[error("opcode {opcode:#04x} is not valid from {sender}")]
    UnknownOpcode {
        /// The opcode without the I bit.
        opcode: u8,
        /// `an initiator` or `a target`.
        sender: &'static str,
    },
    /// A field has an undefined value. A target sends a Reject with reason 09h.
    #[error("{pdu}: field {field} holds {value:#x}, which RFC 7143 leaves undefined")]
    UndefinedValue {
        /// Name of the PDU.
        pdu: &'static str,
        /// Name of the field.
        field: &'static str,
        /// The received value.
        value: u32,
    },
    /// Individually valid fields contradict each other. A target sends a Reject with reason 04h.
    #[error("{pdu}: {rule}")]
    Contradiction {
        /// Name of the PDU.
        pdu: &'static str,
        /// The rule that was broken, with its clause.
        rule: &'static str,
    },
    /// Additional header segments on a PDU that allows none. A target sends a Reject with reason 09h.
    #[error("{pdu}: carries {len} bytes of additional header segments; only SCSI Command has any")]
    UnexpectedAhs {
        /// Name of the PDU.
        pdu: &'static str,
        /// TotalAHSLength in bytes.
        len: usize,
    },
    /// A data segment on a PDU that allows none. A target sends a Reject with reason 09h.
    #[error("{pdu}: DataSegmentLength is {len}, but this PDU has no data segment")]
    UnexpectedData {
        /// Name of the PDU.
        pdu: &'static str,
        /// DataSegmentLength.
        len: usize,
    },
    /// The sense data of a SCSI Response is shorter than SenseLength. No Reject is sent, since only
    /// initiators see this.
    #[error("SCSI Response: SenseLength is {sense_len}, but only {available} bytes follow it")]
    SenseTruncated {
        /// SenseLength, or 2 if that field itself is truncated.
        sense_len: usize,
        /// Bytes available.
        available: usize,
    },
    /// The chain of additional header segments is malformed. A target sends a Reject with reason 09h.
    #[error("SCSI Command: additional header segment {index}: {fault}")]
    BadAhs {
        /// Zero-based index of the segment in the chain.
        index: usize,
        /// The cause.
        fault: AhsFault,
    },
}

/// Why an additional header segment is malformed (RFC 7143 §11.2.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AhsFault {
    /// AHSLength is zero, which leaves no room for the AHS-specific byte.
    #[error("AHSLength is 0")]
    ZeroLength,
    /// The segment extends past TotalAHSLength.
    #[error("AHSLength {ahs_len} needs {needed} bytes, but {available} are left")]
    Truncated {
        /// AHSLength as received.
        ahs_len: usize,
        /// The segment's length with header and padding.
        needed: usize,
        /// Bytes left in the chain.
        available: usize,
    },
    /// AHSLength is invalid for the segment's AHSType.
    #[error("AHSLength {ahs_len} does not fit AHSType {kind}")]
    WrongLength {
        /// AHSType.
        kind: u8,
        /// AHSLength as received.
        ahs_len: usize,
    },
    /// A type that may appear only once is repeated.
    #[error("AHSType {kind} appears twice")]
    Duplicate {
        /// AHSType.
        kind: u8,
    },
}

impl PduError {
    /// The reason code of the Reject that a target sends for this error (RFC 7143 §11.17.1).
    #[must_use]
    pub const fn reject_reason(&self) -> RejectReason {
        match self {
            Self::UnknownOpcode { .. } => RejectReason::CommandNotSupported,
            Self::Contradiction { .. } => RejectReason::ProtocolError,
            Self::UndefinedValue { .. }
            | Self::UnexpectedAhs { .. }
            | Self::UnexpectedData { .. }
            | Self::SenseTruncated { .. }
            | Self::BadAhs { .. } => RejectReason::InvalidPduField,
        }
    }
}

/// A PDU that cannot be encoded, which is a bug in the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The data segment's length does not fit in 24 bits.
    #[error("a data segment of {len} bytes does not fit the 24 bits of DataSegmentLength")]
    DataTooLong {
        /// The data segment's length in bytes.
        len: usize,
    },
    /// The additional header segments are longer than 255 words.
    #[error("additional header segments of {len} bytes do not fit TotalAHSLength")]
    AhsTooLong {
        /// The segments' total length in bytes, with padding.
        len: usize,
    },
    /// The caller supplied data for a PDU type that allows no data segment.
    #[error("{pdu} has no data segment, but {len} bytes were given")]
    UnexpectedData {
        /// Name of the PDU.
        pdu: &'static str,
        /// The length of the supplied data in bytes.
        len: usize,
    },
    /// Additional header segments were given for a PDU other than SCSI Command.
    #[error("{pdu} has no additional header segments")]
    UnexpectedAhs {
        /// Name of the PDU.
        pdu: &'static str,
    },
}
