//! What `tgtadm` and `tgtd` exchange: one JSON document each way, ended by closing the connection.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(super) struct Call {
    pub(super) arguments: Vec<String>,
    /// A backing store for `image state reset --tgtd`, in place of `arguments`.
    pub(super) reset: Option<PathBuf>,
    /// The working directory of `tgtadm`, for resolving relative paths.
    pub(super) directory: Option<PathBuf>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Reply {
    pub(super) stdout: Vec<String>,
    pub(super) stderr: Vec<String>,
    pub(super) exit: u8,
}

impl Reply {
    pub(super) fn note(&mut self, notes: impl IntoIterator<Item = String>) {
        self.stderr.extend(notes.into_iter().map(|note| format!("note: {note}")));
    }
}

pub(super) fn send(mut stream: &UnixStream, document: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(document)?)
}

pub(super) fn receive<T: DeserializeOwned>(stream: &UnixStream, limit: usize) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}
