//! The NBD wire format: constants, headers and replies. All integers are big-endian (proto.md, "Protocol
//! phases"). The initiator's server and all clients share it.

#![allow(missing_docs, reason = "the constants have the names of proto.md")]

pub mod client;

use bytes::{BufMut, Bytes, BytesMut};

/// "NBDMAGIC": the first bytes that a server sends.
pub const NBDMAGIC: u64 = 0x4e42_444d_4147_4943;
/// "IHAVEOPT": follows NBDMAGIC in the greeting, and precedes each option.
pub const IHAVEOPT: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
const REQUEST: u32 = 0x2560_9513;
const SIMPLE_REPLY: u32 = 0x6744_6698;
const STRUCTURED_REPLY: u32 = 0x668e_33ef;

/// The server's handshake flags. The client flags have the same values (proto.md, "Flag fields").
pub mod handshake {
    pub const FIXED_NEWSTYLE: u16 = 1;
    pub const NO_ZEROES: u16 = 1 << 1;
}

/// Transmission flags ("Transmission flags").
pub mod transmission {
    pub const HAS_FLAGS: u16 = 1;
    pub const READ_ONLY: u16 = 1 << 1;
    pub const SEND_FLUSH: u16 = 1 << 2;
    pub const SEND_FUA: u16 = 1 << 3;
    pub const SEND_TRIM: u16 = 1 << 5;
    pub const SEND_WRITE_ZEROES: u16 = 1 << 6;
    pub const SEND_DF: u16 = 1 << 7;
    pub const CAN_MULTI_CONN: u16 = 1 << 8;
}

/// Supported options ("Option types").
pub mod option {
    pub const EXPORT_NAME: u32 = 1;
    pub const ABORT: u32 = 2;
    pub const LIST: u32 = 3;
    pub const INFO: u32 = 6;
    pub const GO: u32 = 7;
    pub const STRUCTURED_REPLY: u32 = 8;
    pub const LIST_META_CONTEXT: u32 = 9;
    pub const SET_META_CONTEXT: u32 = 10;
}

/// Replies to options ("Option reply types").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum OptionReply {
    Ack = 1,
    Server = 2,
    Info = 3,
    MetaContext = 4,
    ErrUnsupported = (1 << 31) + 1,
    ErrInvalid = (1 << 31) + 3,
    ErrTlsRequired = (1 << 31) + 5,
    ErrUnknown = (1 << 31) + 6,
    ErrTooBig = (1 << 31) + 9,
}

/// Information types of NBD_OPT_INFO and NBD_OPT_GO.
pub mod info {
    pub const EXPORT: u16 = 0;
    pub const NAME: u16 = 1;
    pub const DESCRIPTION: u16 = 2;
    pub const BLOCK_SIZE: u16 = 3;
}

/// Flags of requests ("Command flags").
pub mod command {
    pub const FUA: u16 = 1;
    pub const NO_HOLE: u16 = 1 << 1;
    pub const DF: u16 = 1 << 2;
    pub const REQ_ONE: u16 = 1 << 3;
}

/// State flags of the metadata context base:allocation.
pub mod allocation {
    pub const HOLE: u32 = 1;
    pub const ZERO: u32 = 1 << 1;
}

/// Request types ("Request types").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Read,
    Write,
    Disconnect,
    Flush,
    Trim,
    WriteZeroes,
    BlockStatus,
    /// Any other command, including CACHE and RESIZE.
    Unknown(u16),
}

impl Command {
    const fn new(number: u16) -> Self {
        match number {
            0 => Self::Read,
            1 => Self::Write,
            2 => Self::Disconnect,
            3 => Self::Flush,
            4 => Self::Trim,
            6 => Self::WriteZeroes,
            7 => Self::BlockStatus,
            other => Self::Unknown(other),
        }
    }

    const fn number(self) -> u16 {
        match self {
            Self::Read => 0,
            Self::Write => 1,
            Self::Disconnect => 2,
            Self::Flush => 3,
            Self::Trim => 4,
            Self::WriteZeroes => 6,
            Self::BlockStatus => 7,
            Self::Unknown(number) => number,
        }
    }
}

/// The header of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub flags: u16,
    pub command: Command,
    /// The client's identifier for the request, echoed in the reply.
    pub cookie: u64,
    pub offset: u64,
    pub len: u32,
}

/// Length of a request header.
pub const REQUEST_LEN: usize = 28;

impl Request {
    /// Decodes a header. Returns `None` on a bad magic number, which means that the stream is out of sync.
    pub fn decode(bytes: &[u8; REQUEST_LEN]) -> Option<Self> {
        let mut fields = Fields(bytes);
        if fields.u32()? != REQUEST {
            return None;
        }
        Some(Self {
            flags: fields.u16()?,
            command: Command::new(fields.u16()?),
            cookie: fields.u64()?,
            offset: fields.u64()?,
            len: fields.u32()?,
        })
    }

    /// The header as a client sends it; the data of a write follows.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(REQUEST_LEN);
        out.put_u32(REQUEST);
        out.put_u16(self.flags);
        out.put_u16(self.command.number());
        out.put_u64(self.cookie);
        out.put_u64(self.offset);
        out.put_u32(self.len);
        out.freeze()
    }
}

/// Length of an option header.
pub const OPTION_LEN: usize = 16;

/// Decodes an option header into the option code and data length. `None` on a bad magic number.
pub fn option_header(bytes: &[u8; OPTION_LEN]) -> Option<(u32, u32)> {
    let mut fields = Fields(bytes);
    (fields.u64()? == IHAVEOPT).then_some(())?;
    Some((fields.u32()?, fields.u32()?))
}

/// An option as a client sends it.
pub fn option_request(option: u32, data: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(OPTION_LEN + data.len());
    out.put_u64(IHAVEOPT);
    out.put_u32(option);
    out.put_u32(u32::try_from(data.len()).unwrap_or(u32::MAX));
    out.put_slice(data);
    out.freeze()
}

/// Length of the header of a reply to an option.
pub const OPTION_REPLY_LEN: usize = 20;

/// Decodes an option reply header into the option code, reply type and data length. `None` on a bad magic
/// number.
pub fn read_option_reply(bytes: &[u8; OPTION_REPLY_LEN]) -> Option<(u32, u32, u32)> {
    let mut fields = Fields(bytes);
    (fields.u64()? == OPTION_REPLY).then_some(())?;
    Some((fields.u32()?, fields.u32()?, fields.u32()?))
}

/// A reply to an option.
pub fn option_reply(out: &mut BytesMut, option: u32, reply: OptionReply, data: &[u8]) {
    out.put_u64(OPTION_REPLY);
    out.put_u32(option);
    out.put_u32(reply as u32);
    out.put_u32(u32::try_from(data.len()).unwrap_or(u32::MAX));
    out.put_slice(data);
}

/// A simple reply ("Simple reply message"); the data of a read follows it.
pub fn simple_reply(cookie: u64, errno: u32) -> Bytes {
    let mut out = BytesMut::with_capacity(16);
    out.put_u32(SIMPLE_REPLY);
    out.put_u32(errno);
    out.put_u64(cookie);
    out.freeze()
}

/// Length of a simple reply.
pub const REPLY_LEN: usize = 16;

/// Error and cookie of a simple reply; `None` on a bad magic number.
pub fn read_simple_reply(bytes: &[u8; REPLY_LEN]) -> Option<(u32, u64)> {
    let mut fields = Fields(bytes);
    (fields.u32()? == SIMPLE_REPLY).then_some(())?;
    Some((fields.u32()?, fields.u64()?))
}

/// Flags and types of chunks ("Structured reply flags", "Structured reply types").
pub mod chunk {
    pub const DONE: u16 = 1;

    pub const NONE: u16 = 0;
    pub const OFFSET_DATA: u16 = 1;
    pub const OFFSET_HOLE: u16 = 2;
    pub const BLOCK_STATUS: u16 = 5;
    /// Set in every type that reports an error.
    pub const ERROR_BIT: u16 = 1 << 15;
    pub const ERROR: u16 = ERROR_BIT + 1;
}

/// Decodes the flags, type and cookie from the first [`REPLY_LEN`] bytes of a chunk. The 32-bit payload
/// length comes after those bytes. `None` on a bad magic number.
pub fn read_chunk_header(bytes: &[u8; REPLY_LEN]) -> Option<(u16, u16, u64)> {
    let mut fields = Fields(bytes);
    (fields.u32()? == STRUCTURED_REPLY).then_some(())?;
    Some((fields.u16()?, fields.u16()?, fields.u64()?))
}

/// A structured reply ("Structured reply chunk message"). Every reply is sent as a single chunk, so
/// NBD_REPLY_FLAG_DONE is always set.
pub enum Chunk<'a> {
    /// A successful reply without a payload.
    None,
    /// The header for `len` bytes of read data at `offset`.
    Data { offset: u64, len: u32 },
    /// Extents of a metadata context: length and state flags of each.
    BlockStatus { context: u32, extents: &'a [(u32, u32)] },
    /// An error, with a human-readable message.
    Error { errno: u32, message: &'a str },
}

impl Chunk<'_> {
    /// Encodes the chunk. For [`Chunk::Data`], the caller must send the read data after it.
    pub fn encode(&self, cookie: u64) -> Bytes {
        let mut body = BytesMut::new();
        let (kind, follows) = match *self {
            Self::None => (chunk::NONE, 0),
            Self::Data { offset, len } => {
                body.put_u64(offset);
                (chunk::OFFSET_DATA, len)
            }
            Self::BlockStatus { context, extents } => {
                body.put_u32(context);
                for &(len, state) in extents {
                    body.put_u32(len);
                    body.put_u32(state);
                }
                (chunk::BLOCK_STATUS, 0)
            }
            Self::Error { errno, message } => {
                let message = cut(message, MESSAGE_LEN_MAX);
                body.put_u32(errno);
                body.put_u16(u16::try_from(message.len()).unwrap_or(0));
                body.put_slice(message.as_bytes());
                (chunk::ERROR, 0)
            }
        };
        let mut out = BytesMut::with_capacity(20 + body.len());
        out.put_u32(STRUCTURED_REPLY);
        out.put_u16(chunk::DONE);
        out.put_u16(kind);
        out.put_u64(cookie);
        out.put_u32(u32::try_from(body.len()).unwrap_or(u32::MAX).saturating_add(follows));
        out.put_slice(&body);
        out.freeze()
    }
}

/// Maximum length of an error message in bytes. NBD allows strings of up to 4096 bytes (proto.md, "Values").
const MESSAGE_LEN_MAX: usize = 1024;

/// Truncates `text` to at most `len` bytes, at a character boundary.
fn cut(text: &str, len: usize) -> &str {
    text.get(..text.floor_char_boundary(len)).unwrap_or_default()
}

/// Appends a string with a 32-bit length prefix.
pub fn put_text(out: &mut impl BufMut, text: &str) {
    out.put_u32(u32::try_from(text.len()).unwrap_or(u32::MAX));
    out.put_slice(text.as_bytes());
}

/// A cursor that decodes fields from a byte slice.
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    pub fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(self.take(2)?.try_into().ok()?))
    }

    pub fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    pub fn u64(&mut self) -> Option<u64> {
        Some(u64::from_be_bytes(self.take(8)?.try_into().ok()?))
    }

    /// Reads a length-prefixed UTF-8 string of at most 4096 bytes (proto.md, "Values").
    pub fn text(&mut self) -> Option<&'a str> {
        let len = usize::try_from(self.u32()?).ok().filter(|len| *len <= 4096)?;
        std::str::from_utf8(self.take(len)?).ok()
    }
}
