//! The protocol of a capture, on a control connection that has been upgraded. It is not a stable interface: the
//! `backup` command and the server must be of one release.
//!
//! Each frame is a [`Header`] and its payload. The client sends a [`Command`], and the server answers with
//! frames up to [`Kind::Done`]. It can send [`Kind::Failed`] at any time, and then closes the connection.

use serde::{Deserialize, Serialize};

use super::model::{Scope, Source};

/// The route that is upgraded.
pub const PATH: &str = "/v1/backups/capture";
/// The value of the header `Upgrade`.
pub const PROTOCOL: &str = "lunkeep-backup/1";

#[derive(Debug, Serialize, Deserialize)]
pub enum Command {
    /// Captures the LUNs. The answer is a [`Captured`](super::model::Captured).
    Begin,
    Select(usize, Scope),
    Read(Source),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The payload is JSON.
    Command,
    Data,
    /// A range that reads as zeros. It has no payload.
    Zeros,
    /// The payload is the answer to the command, as JSON.
    Done,
    /// The payload is a message for the user.
    Failed,
    /// Ends a read that has failed, in place of `Done`. The payload is a message for the user.
    Unreadable,
}

#[derive(Clone, Copy, Debug)]
pub struct Header {
    pub kind: Kind,
    /// Where the range of `Data` or `Zeros` begins.
    pub offset: u64,
    pub len: u64,
}

impl Header {
    pub const LEN: usize = 17;

    pub const fn of(kind: Kind, payload: &[u8]) -> Self {
        Self { kind, offset: 0, len: payload.len() as u64 }
    }

    pub fn encode(self) -> [u8; Self::LEN] {
        let mut bytes = [self.kind as u8; Self::LEN];
        bytes[1..9].copy_from_slice(&self.offset.to_be_bytes());
        bytes[9..].copy_from_slice(&self.len.to_be_bytes());
        bytes
    }

    pub fn decode([kind, rest @ ..]: &[u8; Self::LEN]) -> Option<Self> {
        let kinds = [Kind::Command, Kind::Data, Kind::Zeros, Kind::Done, Kind::Failed, Kind::Unreadable];
        Some(Self {
            kind: kinds.into_iter().find(|known| *known as u8 == *kind)?,
            offset: u64::from_be_bytes(*rest.first_chunk()?),
            len: u64::from_be_bytes(*rest.last_chunk()?),
        })
    }
}
