//! Runs the client's handshake on a blocking socket.

use std::io::{self, Read, Write};

use lunkeep_common::nbd_wire::client::{self, GREETING_LEN, Handshake, Step, answer_greeting};
use lunkeep_common::nbd_wire::{OPTION_REPLY_LEN, option, option_request};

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

/// Succeeds if the server greets this client. Selects no export, because `qemu-nbd` exits after the first
/// client that does.
pub(super) fn greet_and_abort(stream: &mut (impl Read + Write)) -> io::Result<()> {
    let flags = answer_greeting(&read_array::<GREETING_LEN>(stream)?)?;
    stream.write_all(&flags)?;
    // The server may close the connection without a reply (NBD spec, "Option types").
    drop(stream.write_all(&option_request(option::ABORT, &[])));
    drop(read_array::<OPTION_REPLY_LEN>(stream));
    Ok(())
}

/// Selects the export `name`, and enters the transmission phase.
pub(super) fn negotiate(stream: &mut (impl Read + Write), name: &str) -> io::Result<Export> {
    let mut handshake = Handshake::new(name, true);
    let client::Export { size, flags, min_block, preferred_block, max_payload, allocation } = loop {
        let mut input = vec![0; handshake.wanted()];
        stream.read_exact(&mut input)?;
        match handshake.receive(&input)? {
            Step::Send(output) => stream.write_all(&output)?,
            Step::Done(export) => break export,
        }
    };
    Ok(Export {
        size,
        flags,
        min_block,
        preferred_block,
        max_payload,
        allocation,
        reads_whole: false,
        cluster: None,
    })
}
