//! The accept loop shared by the control socket and the TCP listener.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use super::connection::{self, Gate, Stream};
use super::slot::{ConnectionPools, ConnectionSlot};
use super::user::Client;
use crate::manager::state::Manager;

/// Delay after a failed accept, as when the host is out of descriptors or memory.
const PAUSE: Duration = Duration::from_millis(100);

/// A Unix or TCP listener.
pub(super) trait Listener {
    /// The listener's name in log messages.
    const NAME: &'static str;
    type Stream: Stream + 'static;

    /// Accepts a connection, and says who has made it.
    fn next(&self) -> impl Future<Output = io::Result<(Self::Stream, Client)>> + Send;

    /// Whether the peer is this process.
    fn is_own(_stream: &Self::Stream) -> bool {
        false
    }
}

impl Listener for UnixListener {
    const NAME: &'static str = "control socket";
    type Stream = UnixStream;

    async fn next(&self) -> io::Result<(UnixStream, Client)> {
        let (stream, _) = self.accept().await?;
        // Lets the server send a backup's data while the client writes. The kernel may grant less.
        drop(socket2::SockRef::from(&stream).set_send_buffer_size(4 << 20));
        let client = Client::local(&stream);
        Ok((stream, client))
    }

    fn is_own(stream: &UnixStream) -> bool {
        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        pid.and_then(|pid| u32::try_from(pid).ok()) == Some(std::process::id())
    }
}

impl Listener for TcpListener {
    const NAME: &'static str = "web";
    type Stream = TcpStream;

    async fn next(&self) -> io::Result<(TcpStream, Client)> {
        self.accept().await.map(|(stream, peer)| (stream, Client::Remote(peer)))
    }
}

/// Accepts connections until `stop` is cancelled; open connections keep running. When a connection pool is
/// full, its least recently used connection is evicted. Unauthenticated connections never evict authenticated
/// ones.
pub(super) async fn accept<D: Listener>(
    listener: &D,
    gate: Gate,
    manager: Arc<Manager>,
    stop: CancellationToken,
) {
    let pools = Arc::<ConnectionPools>::default();
    let mut failing = false;
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.next() => accepted,
        };
        match accepted {
            Ok((stream, client)) => {
                failing = false;
                // In `tgtd` mode, stop other processes from changing the settings that `tgtadm` manages.
                // Exempt connections from this process, which executes `tgtadm` calls through its own control
                // socket.
                let is_guest = manager.configuration.running().is_tgtd && !D::is_own(&stream);
                let (manager, gate) = (manager.clone(), if is_guest { gate.beside_tgtadm() } else { gate });
                let slot = Arc::new(ConnectionSlot::enter(&pools, client));
                connection::spawn(Box::new(stream), manager, gate, slot);
            }
            Err(error) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!(%error, door = D::NAME, "cannot accept connections");
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
