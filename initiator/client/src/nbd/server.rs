//! The NBD server's accept loop and shutdown.

use std::io;
use std::sync::Arc;

use socket2::SockRef;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::connection::serve_one_of;
use super::export::{Export, ExportError};
use super::fail_stop::FailStop;
use super::failed_writes::FailedWrite;
use super::socket::Socket;
use super::zeroing;
use crate::limits::{NBD_CLIENTS_MAX, NBD_SEND_BUFFER_LEN};
use crate::tasks;

/// An NBD server with one or more exports.
pub struct Server {
    socket: Socket,
    exports: Vec<Export>,
    /// The device of each export.
    devices: Vec<FailStop>,
    end: CancellationToken,
    writes_lost: CancellationToken,
}

impl Server {
    /// Creates a server. It accepts clients once [`Server::run`] is called.
    ///
    /// # Errors
    /// Fails if NBD cannot represent the export; see [`Export::check`].
    pub fn new(socket: Socket, export: Export) -> Result<Self, ExportError> {
        let server = Self {
            socket,
            exports: Vec::new(),
            devices: Vec::new(),
            end: CancellationToken::new(),
            writes_lost: CancellationToken::new(),
        };
        server.and(export)
    }

    /// Adds an export. Clients that request the empty name get the first one.
    ///
    /// # Errors
    /// Fails if NBD cannot represent the export, or if its name is empty or already in use.
    pub fn and(mut self, export: Export) -> Result<Self, ExportError> {
        export.check()?;
        if self.exports.iter().any(|other| other.matches_name(&export.name)) {
            return Err(ExportError::Taken(export.name));
        }
        let device = FailStop::new(export.device, self.writes_lost.clone());
        self.exports.push(Export { device: Arc::new(device.clone()), ..export });
        self.devices.push(device);
        Ok(self)
    }

    /// A token that shuts the server down when cancelled. The server stops accepting, completes the requests
    /// that it has accepted, and disconnects its clients.
    #[must_use]
    pub fn end(&self) -> CancellationToken {
        self.end.clone()
    }

    /// A token that is cancelled when a device has lost acknowledged writes. All requests to all exports fail
    /// from then on, so that applications recover as from a power failure. The caller should stop those
    /// applications and start a new server.
    #[must_use]
    pub fn writes_lost(&self) -> CancellationToken {
        self.writes_lost.child_token()
    }

    /// Returns a function that tells whether clients have left unflushed writes on the export with an index.
    #[doc(hidden)]
    pub fn unflushed(&self) -> impl Fn(usize) -> bool + use<> {
        let devices = self.devices.clone();
        move |index| devices.get(index).is_some_and(FailStop::is_dirty)
    }

    /// Serves until [`Server::end`] is cancelled. On return the socket is removed and no request is in
    /// flight.
    ///
    /// # Errors
    /// Fails if the listening socket returns a permanent error, or with a [`FailedWrite`] inside.
    pub async fn run(mut self) -> io::Result<()> {
        let listener = self.socket.take_listener()?;
        let places = Arc::new(Semaphore::new(NBD_CLIENTS_MAX));
        let mut monitors = JoinSet::new();
        for device in &self.devices {
            monitors.spawn(tasks::boxed(device.clone().monitor()));
        }
        let mut exports = self.exports;
        exports.extend(exports.first().map(zeroing::view));
        let mut clients = JoinSet::new();
        let result = loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = self.end.cancelled() => break Ok(()),
            };
            while clients.try_join_next().is_some() {}
            let stream = match accepted {
                Ok((stream, _)) => stream,
                // Transient: out of descriptors or memory, or the client has already disconnected.
                Err(error) if is_transient(&error) => {
                    warn!(%error, "cannot accept an NBD client");
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                    continue;
                }
                Err(error) => break Err(error),
            };
            let Ok(place) = places.clone().try_acquire_owned() else {
                warn!("NBD client rejected: the limit of {NBD_CLIENTS_MAX} is reached");
                continue;
            };
            start_client(&mut clients, stream, exports.clone(), self.end.clone(), place);
        };
        drop(listener);
        drop(self.socket);
        self.end.cancel();
        while clients.join_next().await.is_some() {}
        // Stop the `FailStop` monitor tasks. If this cancels a flush, the caller's final flush still reports
        // any lost writes.
        monitors.shutdown().await;
        self.devices
            .iter()
            .find_map(FailStop::failed_write)
            .map_or(result, |error| Err(io::Error::other(FailedWrite(error))))
    }
}

/// Not `async`, so that the task is compiled in this crate, which is optimised for speed.
fn start_client(
    clients: &mut JoinSet<()>,
    stream: UnixStream,
    exports: Vec<Export>,
    end: CancellationToken,
    place: OwnedSemaphorePermit,
) {
    clients.spawn(tasks::boxed(async move {
        serve(stream, &exports, end).await;
        drop(place);
    }));
}

async fn serve(stream: UnixStream, exports: &[Export], end: CancellationToken) {
    debug!("an NBD client connected");
    // With the default of 208 KiB, a long reply wakes both ends several times. The kernel may grant less.
    drop(SockRef::from(&stream).set_send_buffer_size(NBD_SEND_BUFFER_LEN));
    match serve_one_of(stream, exports, &end).await {
        Ok(()) => debug!("an NBD client disconnected"),
        Err(error) => info!(%error, "an NBD client connection failed"),
    }
}

fn is_transient(error: &io::Error) -> bool {
    const EMFILE: i32 = 24;
    const ENFILE: i32 = 23;
    error.kind() == io::ErrorKind::ConnectionAborted
        || matches!(error.raw_os_error(), Some(EMFILE | ENFILE))
        || error.kind() == io::ErrorKind::OutOfMemory
}
