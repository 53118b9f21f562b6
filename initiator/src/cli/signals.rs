//! The signals that end a long-running command.

use tokio::signal::unix::{SignalKind, signal};

use super::failure::Failure;

/// SIGINT and SIGTERM.
pub(super) struct Signals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    /// A signal has been received.
    heard: bool,
}

impl Signals {
    pub(super) fn listen() -> Result<Self, Failure> {
        let of = |kind| signal(kind).map_err(|error| Failure::local(format!("no signals: {error}")));
        Ok(Self {
            interrupt: of(SignalKind::interrupt())?,
            terminate: of(SignalKind::terminate())?,
            heard: false,
        })
    }

    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
        self.heard = true;
    }

    /// Waits until a second signal arrives. The first signal, which may have arrived before this call, only
    /// requests the orderly exit that is already in progress.
    pub(super) async fn second(&mut self) {
        if !self.heard {
            self.next().await;
        }
        self.next().await;
    }
}
