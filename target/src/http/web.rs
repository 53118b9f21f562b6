//! The optional control interface over TCP, with a token: for browsers, Prometheus and other hosts.
//!
//! It is not encrypted. On a shared network, put it behind a tunnel or a TLS proxy.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::accept::accept;
use super::connection::Gate;
use crate::manager::state::Manager;

/// The control interface's TCP listener. Clients need the bearer token from the active configuration.
#[derive(Debug)]
pub(crate) struct WebListener {
    listener: TcpListener,
    address: SocketAddr,
}

/// The listener's address cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on {listen} for the control interface: {source}; choose another with `listen` in [web]"
)]
pub(crate) struct BindError {
    listen: SocketAddr,
    source: std::io::Error,
}

impl WebListener {
    /// Binds the listener.
    pub(crate) async fn bind(listen: SocketAddr) -> Result<Self, BindError> {
        let failed = |source| BindError { listen, source };
        let listener = TcpListener::bind(listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        Ok(Self { listener, address })
    }

    /// The bound address.
    #[must_use]
    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts connections until `stop` is cancelled; open connections keep running.
    pub(crate) async fn serve(self, manager: Arc<Manager>, stop: CancellationToken) {
        accept(&self.listener, Gate::Token, manager, stop).await;
    }
}
