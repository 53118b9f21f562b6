//! The exports through which programs reach claimed disks, and the environment variables that name them. `claim`
//! and the node daemon both use this, so a program runs unchanged under either.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;

use super::{Export, ExportError, Server, Socket};
use crate::block::BlockDevice;
use crate::tasks;

/// All but the unreserved characters of RFC 3986.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PATH: &AsciiSet = &SEGMENT.remove(b'/');

/// A claimed disk that is served on a socket of its own.
#[derive(Debug)]
pub struct ExportedDisk {
    name: String,
    socket: PathBuf,
    end: CancellationToken,
    writes_lost: CancellationToken,
    serving: JoinHandle<io::Result<()>>,
}

impl ExportedDisk {
    /// Starts serving `device`. `name` is the suffix of the disk's environment variables.
    ///
    /// # Errors
    /// Fails if NBD cannot represent the device.
    pub fn start(
        name: String,
        socket: Socket,
        description: String,
        device: Arc<dyn BlockDevice>,
    ) -> Result<Self, ExportError> {
        let path = socket.path().to_owned();
        let read_only = device.geometry().read_only;
        let server = Server::new(socket, Export { name: String::new(), description, read_only, device })?;
        Ok(Self {
            name,
            socket: path,
            end: server.end(),
            writes_lost: server.writes_lost(),
            serving: tasks::spawn(server.run()),
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    pub fn uri(&self) -> String {
        uri(&self.socket, "")
    }

    /// Completes with true when the disk has lost acknowledged writes, or with false when its export is stopped.
    pub fn loses_writes(&self) -> impl Future<Output = bool> + Send + 'static {
        let end = self.end.clone();
        let writes_lost = self.writes_lost.clone();
        async move {
            tokio::select! {
                biased;
                () = writes_lost.cancelled() => true,
                () = end.cancelled() => false,
            }
        }
    }

    pub fn has_lost_writes(&self) -> bool {
        self.writes_lost.is_cancelled()
    }

    /// Completes the accepted requests and removes the socket. Call it once.
    ///
    /// # Errors
    /// The inner error is that of [`Server::run`].
    pub async fn stop(&mut self) -> Result<io::Result<()>, JoinError> {
        self.end.cancel();
        (&mut self.serving).await
    }
}

/// `LUNKEEP_LUNS`, and the `NBD_SOCKET` and `NBD_URI` of each disk.
pub fn variables(disks: &[&ExportedDisk]) -> Vec<(String, OsString)> {
    let names: Vec<_> = disks.iter().map(|disk| disk.name()).collect();
    let mut variables = vec![("LUNKEEP_LUNS".to_owned(), names.join(" ").into())];
    for (index, disk) in disks.iter().enumerate() {
        variables.extend(disk_variable("NBD_SOCKET", index, disk.name(), disk.socket().into()));
        variables.extend(disk_variable("NBD_URI", index, disk.name(), disk.uri().into()));
    }
    variables
}

/// `variable` with the disk's name as a suffix and, for the first disk, also without.
pub fn disk_variable(variable: &str, index: usize, name: &str, value: OsString) -> Vec<(String, OsString)> {
    let mut variables = Vec::new();
    if index == 0 {
        variables.push((variable.to_owned(), value.clone()));
    }
    variables.push((format!("{variable}_{name}"), value));
    variables
}

/// The URI of an export, as defined by the NBD project's `doc/uri.md`.
pub fn uri(socket: &Path, export: &str) -> String {
    format!("nbd+unix://{}", path_and_query(socket, export))
}

/// The part of an export's URI that follows the empty host.
pub fn path_and_query(socket: &Path, export: &str) -> String {
    let socket = percent_encode(socket.as_os_str().as_encoded_bytes(), PATH);
    format!("/{}?socket={socket}", utf8_percent_encode(export, SEGMENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uri_escapes_path_and_export() {
        let socket = Path::new("/run/my disk/nbd?.sock");
        assert_eq!(uri(socket, ""), "nbd+unix:///?socket=/run/my%20disk/nbd%3F.sock");
        assert_eq!(uri(Path::new("/a"), "x/y"), "nbd+unix:///x%2Fy?socket=/a");
    }
}
