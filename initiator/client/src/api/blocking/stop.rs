//! The request to shut a blocking daemon down.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::api::background::Background;

/// Ends [`Standby::run`](super::Standby::run). Clones share the request.
#[derive(Clone, Debug, Default)]
pub struct Stop(watch::Sender<bool>);

impl Stop {
    /// A stop that has not been requested yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A stop that SIGINT and SIGTERM request. From then on, these signals no longer end the process.
    pub fn on_signals() -> io::Result<Self> {
        let background = Background::shared()?;
        let _context = background.enter();
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let stop = Self::new();
        let signalled = stop.clone();
        background.spawn(async move {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            signalled.request();
        });
        Ok(stop)
    }

    /// Requests the stop, from any thread.
    pub fn request(&self) {
        self.0.send_replace(true);
    }

    pub(super) async fn requested(&self) {
        drop(self.0.subscribe().wait_for(|is_requested| *is_requested).await);
    }
}
