//! The client's side of the fixed newstyle handshake.

use std::io::{self, Read, Write};

use bytes::BufMut as _;
use lunkeep_common::nbd_wire::{self as wire, Fields, OptionReply, handshake, info, option};

const ALLOCATION_CONTEXT: &str = "base:allocation";
/// The payload size that a server must accept if it advertises no maximum (NBD spec, "Size constraints").
const PAYLOAD_MAX: u32 = 32 << 20;
/// Bounds on the replies to one option.
const REPLIES_MAX: usize = 64;
const REPLY_LEN_MAX: usize = 64 << 10;
const ERROR_BIT: u32 = 1 << 31;

/// The properties of an export, mostly as reported by the server in the handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Export {
    pub(crate) size: u64,
    pub(super) flags: u16,
    pub(super) min_block: u32,
    pub(super) preferred_block: u32,
    pub(super) max_payload: u32,
    /// The identifier of the metadata context `base:allocation`.
    pub(super) allocation: Option<u32>,
    /// Whether to request each read reply as a single chunk. Some servers cannot do this for long reads.
    pub(crate) reads_whole: bool,
    /// The allocation unit, if the export is known to be a qcow2 image.
    pub(crate) cluster: Option<u32>,
}

impl Export {
    /// Whether the export has this transmission flag.
    pub(super) const fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }
}

pub(super) fn violation(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("NBD protocol error: {what}"))
}

pub(super) fn read_array<const LEN: usize>(stream: &mut impl Read) -> io::Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    stream.read_exact(&mut bytes).map(|()| bytes)
}

fn greet(stream: &mut (impl Read + Write)) -> io::Result<()> {
    let greeting = read_array::<18>(stream)?;
    let mut fields = Fields(&greeting);
    if fields.u64() != Some(wire::NBDMAGIC) {
        return Err(io::Error::other("this is not an NBD server"));
    }
    if fields.u64() != Some(wire::IHAVEOPT) || fields.u16().unwrap_or(0) & handshake::FIXED_NEWSTYLE == 0 {
        return Err(io::Error::other("the server lacks the fixed newstyle handshake"));
    }
    stream.write_all(&u32::from(handshake::FIXED_NEWSTYLE).to_be_bytes())
}

/// Succeeds if the server greets this client. Selects no export, because `qemu-nbd` exits after the first
/// client that does.
pub(super) fn greet_and_abort(stream: &mut (impl Read + Write)) -> io::Result<()> {
    greet(stream)?;
    // The server may close the connection without a reply (NBD spec, "Option types").
    drop(request(stream, option::ABORT, &[]));
    Ok(())
}

/// Selects the export `name`, and enters the transmission phase.
pub(super) fn negotiate(stream: &mut (impl Read + Write), name: &str) -> io::Result<Export> {
    greet(stream)?;
    let mut allocation = None;
    if request(stream, option::STRUCTURED_REPLY, &[])?.is_ok() {
        let query = [&text(name)[..], &1_u32.to_be_bytes(), &text(ALLOCATION_CONTEXT)].concat();
        for (kind, data) in request(stream, option::SET_META_CONTEXT, &query)?.unwrap_or_default() {
            let mut fields = Fields(&data);
            let id = fields.u32();
            if kind == OptionReply::MetaContext as u32 && fields.0 == ALLOCATION_CONTEXT.as_bytes() {
                allocation = id;
            }
        }
    }

    let mut go = text(name);
    go.put_u16(1);
    go.put_u16(info::BLOCK_SIZE);
    let (mut export, mut blocks) = (None, (1, 4096, PAYLOAD_MAX));
    for (kind, data) in request(stream, option::GO, &go)?.map_err(|refusal| refusal.of_export(name))? {
        let mut fields = Fields(&data);
        match fields.u16().filter(|_| kind == OptionReply::Info as u32) {
            Some(info::EXPORT) => export = fields.u64().zip(fields.u16()),
            Some(info::BLOCK_SIZE) => {
                let sizes = (|| Some((fields.u32()?, fields.u32()?, fields.u32()?)))();
                let is_valid = |(min, preferred, max): &(u32, u32, u32)| {
                    min.is_power_of_two() && preferred.is_power_of_two() && min <= max
                };
                blocks = sizes.filter(is_valid).ok_or_else(|| violation("invalid block sizes"))?;
            }
            _ => {}
        }
    }
    let (size, flags) = export.ok_or_else(|| violation("the export's size is missing"))?;
    let (min_block, preferred_block, max_payload) = blocks;
    Ok(Export {
        size,
        flags,
        min_block,
        preferred_block,
        max_payload: max_payload.min(PAYLOAD_MAX),
        allocation,
        reads_whole: false,
        cluster: None,
    })
}

/// Encodes a string with a 32-bit length prefix.
fn text(text: &str) -> Vec<u8> {
    [&u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes(), text.as_bytes()].concat()
}

/// An error reply to an option.
struct Refusal {
    kind: u32,
    message: String,
}

impl Refusal {
    fn of_export(&self, name: &str) -> io::Error {
        let reason = match self.kind {
            kind if kind == OptionReply::ErrUnknown as u32 => format!("the server has no export {name:?}"),
            kind if kind == OptionReply::ErrTlsRequired as u32 => {
                "the server requires TLS, which is not supported".into()
            }
            kind if kind == OptionReply::ErrUnsupported as u32 => "the server lacks NBD_OPT_GO".into(),
            kind => format!("the server refuses the export with error {}", kind & !ERROR_BIT),
        };
        io::Error::other(match self.message.as_str() {
            "" => reason,
            message => format!("{reason} ({})", message.escape_debug()),
        })
    }
}

/// The type and data of each reply before the acknowledgement.
type Replies = Vec<(u32, Vec<u8>)>;

fn request(
    stream: &mut (impl Read + Write),
    option: u32,
    data: &[u8],
) -> io::Result<Result<Replies, Refusal>> {
    stream.write_all(&wire::option_request(option, data))?;
    let mut replies = Vec::new();
    while replies.len() < REPLIES_MAX {
        let header = wire::read_option_reply(&read_array(stream)?);
        let header = header.filter(|(echo, _, len)| *echo == option && *len as usize <= REPLY_LEN_MAX);
        let (_, kind, len) = header.ok_or_else(|| violation("invalid reply to an option"))?;
        let mut data = vec![0; len as usize];
        stream.read_exact(&mut data)?;
        if kind == OptionReply::Ack as u32 {
            return Ok(Ok(replies));
        }
        if kind & ERROR_BIT != 0 {
            return Ok(Err(Refusal { kind, message: String::from_utf8_lossy(&data).into() }));
        }
        replies.push((kind, data));
    }
    Err(violation("too many replies to an option"))
}
