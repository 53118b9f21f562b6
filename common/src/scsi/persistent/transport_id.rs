//! TransportIDs of iSCSI (SPC-4 §7.6.4.6): an initiator device, or one of its ports.

use std::fmt;

use crate::name::{InitiatorPort, IscsiName, Isid, NameError};
use crate::scsi::bytes::{u8_at, u16_at};

/// PROTOCOL IDENTIFIER of iSCSI (SPC-4 table 429).
const PROTOCOL_ISCSI: u8 = 5;
/// FORMAT CODE 00b: the name of a device.
const FORMAT_DEVICE: u8 = 0b00;
/// FORMAT CODE 01b: the name of a port.
const FORMAT_PORT: u8 = 0b01;
/// Bytes before the name.
const HEADER_LEN: usize = 4;
/// Shortest TransportID (SPC-4 §7.6.4.6: ADDITIONAL LENGTH is at least 20).
const LEN_MIN: usize = 24;
/// The separator between the name and the ISID in format 01b.
const SEPARATOR: &str = ",i,0x";
/// Longest TransportID: a name of 223 bytes, the separator, twelve digits, a NUL and padding.
const LEN_MAX: usize = (HEADER_LEN + 223 + SEPARATOR.len() + 12 + 1).next_multiple_of(4);

/// Identifies an iSCSI initiator device or port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TransportId {
    /// Format 00b: a device, covering all its ports.
    Device(IscsiName),
    /// Format 01b: one port.
    Port(InitiatorPort),
}

impl fmt::Display for TransportId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Device(name) => name.fmt(f),
            Self::Port(port) => port.fmt(f),
        }
    }
}

/// Why an iSCSI TransportID is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportIdError {
    /// The TransportID is shorter than its header or its stated length.
    #[error("a TransportID is truncated after {0} bytes")]
    Truncated(usize),
    /// PROTOCOL IDENTIFIER or FORMAT CODE is wrong.
    #[error("byte {0:#04x} does not start an iSCSI TransportID")]
    Format(u8),
    /// ADDITIONAL LENGTH is invalid.
    #[error("ADDITIONAL LENGTH {0} is invalid for an iSCSI TransportID")]
    Length(u16),
    /// The text is not NUL-terminated UTF-8, or continues after the NUL.
    #[error("the name is not NUL-terminated, NUL-padded text")]
    Text,
    /// Not an iSCSI name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The ISID is not twelve hexadecimal digits.
    #[error("the ISID is not twelve hexadecimal digits")]
    Isid,
}

impl TransportId {
    /// Parses the printed form: a name, optionally followed by `,i,0x` and twelve hexadecimal digits (RFC
    /// 7143 §4.4.3).
    ///
    /// # Errors
    /// Fails if the name or the ISID is invalid.
    pub fn from_text(text: &str) -> Result<Self, TransportIdError> {
        // Split at the last separator, since a nonstandard name may contain the separator too.
        Ok(match text.rsplit_once(SEPARATOR) {
            Some((name, isid)) => {
                Self::Port(InitiatorPort { name: IscsiName::foreign(name)?, isid: parse_isid(isid)? })
            }
            None => Self::Device(IscsiName::foreign(text)?),
        })
    }

    /// Encodes the TransportID, NUL-padded to a multiple of four bytes and to at least 24.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let format = match self {
            Self::Device(_) => FORMAT_DEVICE,
            Self::Port(_) => FORMAT_PORT,
        };
        // Use lower case, because LIO compares this bytewise with the lowercased login name.
        let text = self.to_string();
        let len = (HEADER_LEN + text.len() + 1).next_multiple_of(4).max(LEN_MIN);
        let additional = u16::try_from(len - HEADER_LEN).unwrap_or(u16::MAX);
        let [high, low] = additional.to_be_bytes();
        let mut out = vec![format << 6 | PROTOCOL_ISCSI, 0, high, low];
        out.extend_from_slice(text.as_bytes());
        out.resize(len, 0);
        out
    }

    /// Decodes the TransportID at the start of `bytes` and returns it with its length.
    ///
    /// # Errors
    /// Fails if it is truncated, malformed or not an iSCSI TransportID.
    pub fn decode(bytes: &[u8]) -> Result<(Self, usize), TransportIdError> {
        let truncated = || TransportIdError::Truncated(bytes.len());
        let first = u8_at(bytes, 0).ok_or_else(truncated)?;
        let format = first >> 6;
        if first & 0x3f != PROTOCOL_ISCSI || !matches!(format, FORMAT_DEVICE | FORMAT_PORT) {
            return Err(TransportIdError::Format(first));
        }
        let additional = u16_at(bytes, 2).ok_or_else(truncated)?;
        let len = HEADER_LEN + usize::from(additional);
        if !(LEN_MIN..=LEN_MAX).contains(&len) || !len.is_multiple_of(4) {
            return Err(TransportIdError::Length(additional));
        }
        let field = bytes.get(HEADER_LEN..len).ok_or_else(truncated)?;
        let end = field.iter().position(|&byte| byte == 0).ok_or(TransportIdError::Text)?;
        let (text, padding) = field.split_at(end);
        if padding.iter().any(|&byte| byte != 0) {
            return Err(TransportIdError::Text);
        }
        let text = std::str::from_utf8(text).map_err(|_| TransportIdError::Text)?;
        let id = match (format, Self::from_text(text)?) {
            (FORMAT_PORT, Self::Device(_)) => return Err(TransportIdError::Isid),
            (FORMAT_DEVICE, Self::Port(_)) => {
                return Err(NameError::BadCharacter { name: text.into(), character: ',' }.into());
            }
            (_, id) => id,
        };
        Ok((id, len))
    }

    /// Decodes a list of TransportIDs that fills `bytes`.
    ///
    /// # Errors
    /// Fails at the first invalid TransportID.
    pub fn decode_all(mut bytes: &[u8]) -> Result<Vec<Self>, TransportIdError> {
        let mut all = Vec::new();
        while !bytes.is_empty() {
            let (id, len) = Self::decode(bytes)?;
            all.push(id);
            bytes = bytes.get(len..).unwrap_or_default();
        }
        Ok(all)
    }
}

/// The TransportID of a registration, which may come from any transport that reaches the LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnyTransportId {
    /// An iSCSI TransportID.
    Iscsi(TransportId),
    /// The raw bytes of another transport's ID, or of a malformed one.
    Other(Vec<u8>),
}

impl From<TransportId> for AnyTransportId {
    fn from(id: TransportId) -> Self {
        Self::Iscsi(id)
    }
}

impl fmt::Display for AnyTransportId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Iscsi(id) => id.fmt(f),
            Self::Other(bytes) => {
                f.write_str("TransportID 0x")?;
                bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }
    }
}

impl AnyTransportId {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Iscsi(id) => id.encode(),
            Self::Other(bytes) => bytes.clone(),
        }
    }

    /// Decodes the whole TransportID field of a READ FULL STATUS descriptor. Keeps the raw bytes if they are
    /// not a valid iSCSI TransportID.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        TransportId::decode(bytes).map_or_else(|_| Self::Other(bytes.to_vec()), |(id, _)| Self::Iscsi(id))
    }
}

fn parse_isid(digits: &str) -> Result<Isid, TransportIdError> {
    if digits.len() != 12 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(TransportIdError::Isid);
    }
    let value = u64::from_str_radix(digits, 16).map_err(|_| TransportIdError::Isid)?;
    let [_, _, isid @ ..] = value.to_be_bytes();
    Ok(Isid(isid))
}
