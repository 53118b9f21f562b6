//! Reads simple and structured replies into their jobs ("Transmission phase").

use std::io::{self, Read};

use lunkeep_common::nbd_wire::{self as wire, Fields, chunk};

use super::handshake::{read_array, violation};
use super::job::{Action, Job};

/// Maximum length of a reply chunk that carries no read data.
const CHUNK_LEN_MAX: u32 = 1 << 20;
const EIO: u32 = 5;

/// The start of a simple reply or of a chunk.
pub(super) struct Header {
    pub(super) cookie: u64,
    kind: Kind,
}

enum Kind {
    Simple { error: u32 },
    Chunk { kind: u16, len: u32, is_last: bool },
}

impl Header {
    pub(super) fn read(stream: &mut impl Read) -> io::Result<Self> {
        let bytes = read_array(stream)?;
        if let Some((error, cookie)) = wire::read_simple_reply(&bytes) {
            return Ok(Self { cookie, kind: Kind::Simple { error } });
        }
        let (flags, kind, cookie) =
            wire::read_chunk_header(&bytes).ok_or_else(|| violation("invalid reply"))?;
        let len = u32::from_be_bytes(read_array(stream)?);
        Ok(Self { cookie, kind: Kind::Chunk { kind, len, is_last: flags & chunk::DONE != 0 } })
    }

    /// Reads the payload into `job`, and returns whether the reply is complete.
    pub(super) fn read_payload(self, stream: &mut impl Read, job: &mut Job) -> io::Result<bool> {
        let is_last = match self.kind {
            Kind::Simple { error: 0 } => {
                if let Some(range) = job.read_range() {
                    stream.read_exact(destination(job, range.start, range.end - range.start)?)?;
                }
                true
            }
            Kind::Simple { error } => {
                job.error = Some((error, String::new()));
                true
            }
            Kind::Chunk { kind: chunk::OFFSET_DATA, len: len @ 9.., is_last } => {
                let offset = u64::from_be_bytes(read_array(stream)?);
                stream.read_exact(destination(job, offset, u64::from(len) - 8)?)?;
                is_last
            }
            Kind::Chunk { kind, len: len @ ..=CHUNK_LEN_MAX, is_last } => {
                let mut payload = vec![0; len as usize];
                stream.read_exact(&mut payload)?;
                apply(kind, Fields(&payload), job)
                    .ok_or_else(|| violation(format_args!("invalid chunk of type {kind}")))?;
                is_last
            }
            Kind::Chunk { len, .. } => return Err(violation(format_args!("a chunk of {len} bytes"))),
        };
        if is_last && job.error.is_none() && !job.is_answered() {
            return Err(violation("incomplete reply"));
        }
        Ok(is_last)
    }
}

fn destination(job: &mut Job, offset: u64, len: u64) -> io::Result<&mut [u8]> {
    job.receive(offset, len).ok_or_else(|| violation("data that was not requested"))
}

/// Applies a chunk other than read data. `None` if it is invalid.
fn apply(kind: u16, mut fields: Fields<'_>, job: &mut Job) -> Option<()> {
    match (kind, &mut job.action) {
        (chunk::NONE, _) => {}
        (chunk::OFFSET_HOLE, _) => job.receive(fields.u64()?, fields.u32()?.into())?.fill(0),
        (chunk::BLOCK_STATUS, Action::Status { extent, .. }) => {
            let _context = fields.u32()?;
            *extent = Some((fields.u32()?, fields.u32()?));
        }
        _ if kind & chunk::ERROR_BIT != 0 => {
            let (error, len) = (fields.u32()?, fields.u16()?);
            let message = String::from_utf8_lossy(fields.take(len.into())?).into_owned();
            job.error.get_or_insert((if error == 0 { EIO } else { error }, message));
        }
        _ => return None,
    }
    Some(())
}
