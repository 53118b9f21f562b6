//! The client's side of the fixed newstyle handshake, without I/O.

use std::io;

use bytes::BufMut as _;

use super::{
    Fields, IHAVEOPT, NBDMAGIC, OPTION_REPLY, OPTION_REPLY_LEN, OptionReply, handshake, info, option,
    option_request, put_text,
};

/// Length of the server's greeting.
pub const GREETING_LEN: usize = 18;
const ALLOCATION_CONTEXT: &str = "base:allocation";
/// The payload size that a server must accept if it advertises no maximum ("Size constraints").
const PAYLOAD_MAX: u32 = 32 << 20;
/// Bounds on the replies to one option.
const REPLIES_MAX: usize = 64;
const REPLY_LEN_MAX: u32 = 64 << 10;
const ERROR_BIT: u32 = 1 << 31;

/// The properties of an export, as the server reports them.
#[derive(Clone, Copy, Debug)]
pub struct Export {
    pub size: u64,
    /// Transmission flags.
    pub flags: u16,
    pub min_block: u32,
    pub preferred_block: u32,
    pub max_payload: u32,
    /// The identifier of the metadata context `base:allocation`.
    pub allocation: Option<u32>,
}

/// Why the handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("this is not an NBD server")]
    NotNbd,
    #[error("the server lacks the fixed newstyle handshake")]
    OldStyle,
    #[error("NBD protocol error: {0}")]
    Violation(&'static str),
    /// The server answered NBD_OPT_GO with the error `kind` and an optional `message`.
    #[error("{}", refusal(export, *kind, message))]
    Refused { export: String, kind: u32, message: String },
}

impl From<HandshakeError> for io::Error {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Violation(_) => Self::new(io::ErrorKind::InvalidData, error),
            _ => Self::other(error),
        }
    }
}

fn refusal(export: &str, kind: u32, message: &str) -> String {
    let reason = match kind {
        _ if kind == OptionReply::ErrUnknown as u32 => format!("the server has no export {export:?}"),
        _ if kind == OptionReply::ErrTlsRequired as u32 => {
            "the server requires TLS, which is not supported".into()
        }
        _ if kind == OptionReply::ErrUnsupported as u32 => "the server lacks NBD_OPT_GO".into(),
        _ => format!("the server refuses the export with error {}", kind & !ERROR_BIT),
    };
    if message.is_empty() { reason } else { format!("{reason} ({})", message.escape_debug()) }
}

/// Checks the server's greeting, and returns the client's flags.
pub fn answer_greeting(greeting: &[u8]) -> Result<[u8; 4], HandshakeError> {
    let mut fields = Fields(greeting);
    if fields.u64() != Some(NBDMAGIC) {
        return Err(HandshakeError::NotNbd);
    }
    if fields.u64() != Some(IHAVEOPT) || fields.u16().unwrap_or(0) & handshake::FIXED_NEWSTYLE == 0 {
        return Err(HandshakeError::OldStyle);
    }
    Ok(u32::from(handshake::FIXED_NEWSTYLE).to_be_bytes())
}

/// What the caller of [`Handshake::receive`] does next.
#[derive(Debug)]
pub enum Step {
    /// Send these bytes, which may be none, and read again.
    Send(Vec<u8>),
    /// The transmission phase has begun.
    Done(Export),
}

#[derive(Clone, Copy, Debug)]
enum Awaited {
    Greeting,
    Header,
    Data { kind: u32, len: u32 },
}

/// Selects an export. The caller reads [`wanted`](Self::wanted) bytes and passes them to
/// [`receive`](Self::receive), until that returns [`Step::Done`].
#[derive(Debug)]
pub struct Handshake<'a> {
    name: &'a str,
    awaited: Awaited,
    /// The option in progress, and the type and data of its replies so far.
    option: u32,
    replies: Vec<(u32, Vec<u8>)>,
    allocation: Option<u32>,
}

impl<'a> Handshake<'a> {
    /// If `structured`, asks for structured replies and `base:allocation`, which the server may decline.
    pub const fn new(name: &'a str, structured: bool) -> Self {
        let option = if structured { option::STRUCTURED_REPLY } else { option::GO };
        Self { name, awaited: Awaited::Greeting, option, replies: Vec::new(), allocation: None }
    }

    pub const fn wanted(&self) -> usize {
        match self.awaited {
            Awaited::Greeting => GREETING_LEN,
            Awaited::Header => OPTION_REPLY_LEN,
            Awaited::Data { len, .. } => len as usize,
        }
    }

    pub fn receive(&mut self, bytes: &[u8]) -> Result<Step, HandshakeError> {
        match std::mem::replace(&mut self.awaited, Awaited::Header) {
            Awaited::Greeting => {
                return Ok(Step::Send([&answer_greeting(bytes)?[..], &self.begin(self.option)].concat()));
            }
            Awaited::Header => {
                let header = self.header(Fields(bytes));
                self.awaited = header.ok_or(HandshakeError::Violation("invalid reply to an option"))?;
            }
            Awaited::Data { kind, .. } if kind == OptionReply::Ack as u32 => return self.accepted(),
            Awaited::Data { kind, .. } if kind & ERROR_BIT != 0 => return self.refused(kind, bytes),
            Awaited::Data { kind, .. } => self.replies.push((kind, bytes.to_vec())),
        }
        if self.replies.len() == REPLIES_MAX {
            return Err(HandshakeError::Violation("too many replies to an option"));
        }
        Ok(Step::Send(Vec::new()))
    }

    fn header(&self, mut fields: Fields<'_>) -> Option<Awaited> {
        (fields.u64()? == OPTION_REPLY && fields.u32()? == self.option).then_some(())?;
        Some(Awaited::Data { kind: fields.u32()?, len: fields.u32().filter(|len| *len <= REPLY_LEN_MAX)? })
    }

    /// Makes `option` the option in progress, and returns its request.
    fn begin(&mut self, option: u32) -> Vec<u8> {
        self.option = option;
        self.replies.clear();
        let mut data = Vec::new();
        if option == option::SET_META_CONTEXT {
            put_text(&mut data, self.name);
            data.put_u32(1);
            put_text(&mut data, ALLOCATION_CONTEXT);
        } else if option == option::GO {
            put_text(&mut data, self.name);
            data.put_u16(1);
            data.put_u16(info::BLOCK_SIZE);
        }
        option_request(option, &data).into()
    }

    fn accepted(&mut self) -> Result<Step, HandshakeError> {
        match self.option {
            option::STRUCTURED_REPLY => Ok(Step::Send(self.begin(option::SET_META_CONTEXT))),
            option::SET_META_CONTEXT => {
                let allocation = self.replies(OptionReply::MetaContext).find_map(|mut fields| {
                    fields.u32().filter(|_| fields.0 == ALLOCATION_CONTEXT.as_bytes())
                });
                self.allocation = allocation;
                Ok(Step::Send(self.begin(option::GO)))
            }
            _ => self.export().map(Step::Done),
        }
    }

    fn refused(&mut self, kind: u32, message: &[u8]) -> Result<Step, HandshakeError> {
        if self.option != option::GO {
            return Ok(Step::Send(self.begin(option::GO)));
        }
        let message = String::from_utf8_lossy(message).into();
        Err(HandshakeError::Refused { export: self.name.into(), kind, message })
    }

    fn replies(&self, wanted: OptionReply) -> impl Iterator<Item = Fields<'_>> {
        self.replies.iter().filter(move |(kind, _)| *kind == wanted as u32).map(|(_, data)| Fields(data))
    }

    fn export(&self) -> Result<Export, HandshakeError> {
        let mut export = None;
        let mut blocks = (1, 4096, PAYLOAD_MAX);
        for mut fields in self.replies(OptionReply::Info) {
            match fields.u16() {
                Some(info::EXPORT) => export = fields.u64().zip(fields.u16()),
                Some(info::BLOCK_SIZE) => {
                    blocks = block_sizes(fields).ok_or(HandshakeError::Violation("invalid block sizes"))?;
                }
                _ => {}
            }
        }
        let (size, flags) = export.ok_or(HandshakeError::Violation("the export's size is missing"))?;
        let (min_block, preferred_block, max_payload) = blocks;
        let max_payload = max_payload.min(PAYLOAD_MAX);
        Ok(Export { size, flags, min_block, preferred_block, max_payload, allocation: self.allocation })
    }
}

fn block_sizes(mut fields: Fields<'_>) -> Option<(u32, u32, u32)> {
    let min = fields.u32().filter(|min| min.is_power_of_two())?;
    let preferred = fields.u32().filter(|preferred| preferred.is_power_of_two())?;
    Some((min, preferred, fields.u32().filter(|max| *max >= min)?))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::super::option_reply;
    use super::*;

    type Reply<'a> = (u32, OptionReply, &'a [u8]);

    const SIZE: Reply<'_> = (option::GO, OptionReply::Info, &[0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 5]);
    const GO: Reply<'_> = (option::GO, OptionReply::Ack, &[]);

    fn run(structured: bool, replies: &[Reply<'_>]) -> Result<Export, HandshakeError> {
        let mut input = BytesMut::from(&b"NBDMAGICIHAVEOPT\0\x01"[..]);
        replies.iter().for_each(|&(option, kind, data)| option_reply(&mut input, option, kind, data));
        let mut handshake = Handshake::new("disk", structured);
        loop {
            if let Step::Done(export) = handshake.receive(&input.split_to(handshake.wanted()))? {
                assert!(input.is_empty());
                return Ok(export);
            }
        }
    }

    #[test]
    fn allocation_context_is_used_only_if_acknowledged() {
        let structured = (option::STRUCTURED_REPLY, OptionReply::Ack, &[][..]);
        let context = (option::SET_META_CONTEXT, OptionReply::MetaContext, &b"\0\0\0\x07base:allocation"[..]);
        for (end, expected) in [(OptionReply::Ack, Some(7)), (OptionReply::ErrInvalid, None)] {
            let export = run(true, &[structured, context, (option::SET_META_CONTEXT, end, &[]), SIZE, GO]);
            let export = export.unwrap();
            assert_eq!((export.size, export.flags, export.allocation), (512, 5, expected));
        }
    }

    #[test]
    fn refusals_and_violations_are_reported() {
        let sizes = (option::GO, OptionReply::Info, &[0, 3, 0, 0, 0, 3, 0, 0, 0, 4, 0, 0, 0, 4][..]);
        for (replies, expected) in [
            (&[(option::GO, OptionReply::ErrUnknown, &b"gone"[..])][..], "no export \"disk\" (gone)"),
            (&[GO], "size is missing"),
            (&[SIZE, sizes, GO], "invalid block sizes"),
            (&[(option::LIST, OptionReply::Ack, &[])], "invalid reply"),
            (&[SIZE; REPLIES_MAX], "too many replies"),
        ] {
            let error = run(false, replies).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
