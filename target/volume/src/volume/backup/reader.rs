//! The client's end of a capture. The capture ends when the [`Reader`] is dropped.

use std::io::{self, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;

use super::model::{Captured, Scope, Source};
use super::wire::{Command, Header, Kind};
use crate::limits::BACKUP_MANIFEST_LEN_MAX;

/// Holds several short extents. Long ones bypass it.
const BUFFER_LEN: usize = 32 << 10;

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The server has refused or ended the capture.
    #[error("{0}")]
    Failed(String),
    /// The server could not read a disk. The capture goes on.
    #[error("{0}")]
    Unreadable(String),
    #[error("the server closed the connection during the backup ({0}); check that it is running, and retry")]
    Cut(io::Error),
    #[error("invalid response from the server; use the `backup` command of its release")]
    Malformed,
}

/// A range of a disk, in whole logical blocks.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    pub offset: u64,
    pub len: u64,
    /// Whether it reads as zeros. Otherwise it has data, of at most 1 MiB.
    pub is_zero: bool,
}

pub struct Reader {
    stream: BufReader<UnixStream>,
    /// Whether the server has more to send of a source.
    is_reading: bool,
}

impl Reader {
    /// Captures the LUNs on a connection that has been upgraded.
    pub fn begin(stream: UnixStream) -> Result<(Self, Captured), ReadError> {
        let mut reader = Self { stream: BufReader::with_capacity(BUFFER_LEN, stream), is_reading: false };
        let captured = serde_json::from_slice(&reader.ask(&Command::Begin)?);
        Ok((reader, captured.map_err(|_| ReadError::Malformed)?))
    }

    /// Narrows what is read of a LUN, once. Until then the server preserves all of it from the hosts' writes.
    pub fn select(&mut self, lun: usize, scope: Scope) -> Result<(), ReadError> {
        self.ask(&Command::Select(lun, scope)).map(drop)
    }

    /// Starts to read `source`. Call [`Self::next_extent`] until it returns `None`.
    pub fn read(&mut self, source: Source) -> Result<(), ReadError> {
        self.is_reading = true;
        self.send(&Command::Read(source))
    }

    /// The next extent, in ascending order. Unless it is zero, `data` then has its length and content.
    pub fn next_extent(&mut self, data: &mut Vec<u8>) -> Result<Option<Extent>, ReadError> {
        let Header { kind, offset, len } = self.receive(data)?;
        self.is_reading = matches!(kind, Kind::Data | Kind::Zeros);
        match kind {
            Kind::Data | Kind::Zeros => Ok(Some(Extent { offset, len, is_zero: kind == Kind::Zeros })),
            Kind::Done => Ok(None),
            Kind::Unreadable => Err(ReadError::Unreadable(String::from_utf8_lossy(data).into())),
            Kind::Command | Kind::Failed => Err(ReadError::Malformed),
        }
    }

    /// Discards the rest of a source whose reading was given up, so that the next one can be read.
    pub fn skip_rest(&mut self) -> Result<(), ReadError> {
        let mut data = Vec::new();
        while self.is_reading {
            match self.next_extent(&mut data) {
                Ok(_) | Err(ReadError::Unreadable(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn ask(&mut self, command: &Command) -> Result<Vec<u8>, ReadError> {
        self.send(command)?;
        let mut answer = Vec::new();
        self.next_extent(&mut answer)?.map_or(Ok(answer), |_| Err(ReadError::Malformed))
    }

    fn send(&mut self, command: &Command) -> Result<(), ReadError> {
        let text = serde_json::to_vec(command).map_err(|_| ReadError::Malformed)?;
        let frame = [&Header::of(Kind::Command, &text).encode()[..], &text].concat();
        // A server that has closed the connection has sent its reason first.
        self.stream.get_mut().write_all(&frame).or_else(|error| {
            self.receive(&mut Vec::new())?;
            Err(ReadError::Cut(error))
        })
    }

    fn receive(&mut self, payload: &mut Vec<u8>) -> Result<Header, ReadError> {
        let mut header = [0; Header::LEN];
        self.stream.read_exact(&mut header).map_err(ReadError::Cut)?;
        let header = Header::decode(&header).ok_or(ReadError::Malformed)?;
        if header.kind != Kind::Zeros {
            let len = usize::try_from(header.len).ok().filter(|_| header.len <= BACKUP_MANIFEST_LEN_MAX);
            payload.resize(len.ok_or(ReadError::Malformed)?, 0);
            self.stream.read_exact(payload).map_err(ReadError::Cut)?;
        }
        match header.kind {
            Kind::Failed => Err(ReadError::Failed(String::from_utf8_lossy(payload).into())),
            _ => Ok(header),
        }
    }
}
