//! The signals that end a long-running command.

use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::failure::Failure;
use super::output;

/// How long a step of an exit may take before the user is told how to end it.
const NOTE_AFTER: Duration = Duration::from_secs(2);

/// SIGINT and SIGTERM.
pub(super) struct Signals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    /// A signal has been received.
    heard: bool,
    /// A second signal has ended the orderly exit.
    is_forced: bool,
}

impl Signals {
    pub(super) fn listen() -> Result<Self, Failure> {
        let of = |kind| signal(kind).map_err(|error| Failure::local(format!("no signals: {error}")));
        Ok(Self {
            interrupt: of(SignalKind::interrupt())?,
            terminate: of(SignalKind::terminate())?,
            heard: false,
            is_forced: false,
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
        if timeout(NOTE_AFTER, self.next()).await.is_err() {
            output::note("waiting for the target or a client; another signal exits at once, without a flush");
            self.next().await;
        }
        self.is_forced = true;
    }

    /// Whether [`Self::second`] has returned, so that no further step may wait.
    pub(super) const fn is_forced(&self) -> bool {
        self.is_forced
    }
}
