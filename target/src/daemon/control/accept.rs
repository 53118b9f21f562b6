//! The accept loop shared by the control socket and the TCP listener.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use super::http::{Gate, converse};
use super::{Manager, Refusal};
use crate::iscsi::logins::{LoginPlace, Logins};
use crate::limits::{CONTROL_STRANGERS_MAX, CONTROL_USERS_MAX};
use crate::telemetry::log_limit::LogLimit;

/// Delay after a failed accept, as when the host is out of descriptors or memory.
const PAUSE: Duration = Duration::from_millis(100);

/// A Unix or TCP listener.
pub(super) trait Door {
    /// Its name in the log.
    const NAME: &'static str;
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Accepts a connection, with the peer's address if it has one.
    fn next(&self) -> impl Future<Output = io::Result<(Self::Stream, Option<SocketAddr>)>> + Send;
}

impl Door for UnixListener {
    const NAME: &'static str = "control socket";
    type Stream = UnixStream;

    async fn next(&self) -> io::Result<(UnixStream, Option<SocketAddr>)> {
        self.accept().await.map(|(stream, _)| (stream, None))
    }
}

impl Door for TcpListener {
    const NAME: &'static str = "web";
    type Stream = TcpStream;

    async fn next(&self) -> io::Result<(TcpStream, Option<SocketAddr>)> {
        self.accept().await.map(|(stream, peer)| (stream, Some(peer)))
    }
}

/// State shared by the connections of one listener.
struct Hall {
    strangers: Arc<Logins>,
    users: Arc<Logins>,
    /// Log rate limits for unauthenticated and for authenticated clients.
    refusals: [LogLimit; 2],
}

/// A connection and its slot in the unauthenticated or authenticated pool.
pub(super) struct Visitor {
    hall: Arc<Hall>,
    peer: Option<SocketAddr>,
    displaced: CancellationToken,
    place: Mutex<Option<LoginPlace>>,
}

impl Visitor {
    fn enter(hall: &Arc<Hall>, peer: Option<SocketAddr>) -> Self {
        let displaced = CancellationToken::new();
        let place = Mutex::new(Some(hall.strangers.enter_as(displaced.clone())));
        Self { hall: hall.clone(), peer, displaced, place }
    }

    fn place(&self) -> MutexGuard<'_, Option<LoginPlace>> {
        self.place.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves the connection to the most recently used end of the authenticated pool.
    pub(super) fn admit(&self) {
        let mut place = self.place();
        // Release the old slot first, or the connection could evict itself.
        *place = None;
        *place = Some(self.hall.users.enter_as(self.displaced.clone()));
    }

    /// Protects the connection from eviction until the next `admit`.
    pub(super) fn stay(&self) {
        *self.place() = None;
    }

    /// Logs a refused request, subject to the rate limit.
    pub(super) fn log(&self, refusal: &Refusal, admitted: bool) {
        let [strangers, users] = &self.hall.refusals;
        let limit = if admitted { users } else { strangers };
        if let Some(left_out) = limit.admit(Instant::now()) {
            let (peer, reason) = (self.peer.map(tracing::field::display), &refusal.reason);
            tracing::info!(peer, %reason, left_out, "control request refused");
        }
    }
}

/// Accepts connections until `stop`; those already accepted keep running. When a pool is full, its least
/// recently used connection is evicted. Unauthenticated connections never evict authenticated ones.
pub(super) async fn accept<D: Door>(door: &D, gate: Gate, manager: Arc<Manager>, stop: CancellationToken) {
    let hall = Arc::new(Hall {
        strangers: Arc::new(Logins::new(CONTROL_STRANGERS_MAX)),
        users: Arc::new(Logins::new(CONTROL_USERS_MAX)),
        refusals: Default::default(),
    });
    let mut failing = false;
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = door.next() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                failing = false;
                let manager = manager.clone();
                let visitor = Arc::new(Visitor::enter(&hall, peer));
                tokio::spawn(async move {
                    tokio::select! {
                        () = converse(stream, manager, gate, visitor.clone()) => {}
                        () = visitor.displaced.cancelled() => {}
                    }
                });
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
