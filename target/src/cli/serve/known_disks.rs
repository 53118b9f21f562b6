//! Keeps the disks that initiators know across a restart, so that an edited configuration cannot redirect their
//! writes.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::http::registry;
use crate::server::ServerHandle;
use crate::settings::model::ServeSpec;
use crate::store::StateLocation;
use crate::store::known_disks::KnownDisks;

/// How often changes are saved, and how long a shutdown waits for the last save.
const INTERVAL: Duration = Duration::from_secs(1);

/// The record of one server.
pub(super) struct Record {
    /// `None` if the server has no lasting address, or no directory.
    path: Option<PathBuf>,
    pub(super) saved: KnownDisks,
}

impl Record {
    /// A failure is only logged, since the record is not needed to serve the disks.
    pub(super) fn load(spec: &ServeSpec) -> Self {
        let portal = spec.portals.first().map(|portal| portal.listen).filter(|listen| listen.port() != 0);
        let folder = || match &spec.state {
            StateLocation::Folder(folder) => Some(folder.clone()),
            // The state next to an image goes away with that image.
            StateLocation::BesideImage => registry::checked_directory().ok().flatten(),
        };
        let path = portal.and_then(|portal| Some(KnownDisks::path(&folder()?, portal)));
        let saved = path.as_deref().map(KnownDisks::load).transpose().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot tell which disks initiators had before the restart");
            None
        });
        Self { path, saved: saved.unwrap_or_default() }
    }

    /// Saves changes on a thread of its own. The result saves a last time when it is awaited.
    pub(super) fn keep(mut self, server: ServerHandle) -> impl Future<Output = ()> {
        let ((running, stopped), (alive, ended)) = (mpsc::channel::<()>(), oneshot::channel::<()>());
        if let Some(path) = self.path.take() {
            let work = move || {
                let (_alive, mut version, mut is_last) = (alive, None, false);
                while !is_last {
                    is_last = stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout);
                    let now = Some(server.known_disks_version());
                    if std::mem::replace(&mut version, now) == now && !is_last {
                        continue;
                    }
                    let known = server.known_disks();
                    if known != self.saved {
                        match known.save(&path) {
                            Ok(()) => self.saved = known,
                            Err(error) => {
                                tracing::warn!(%error, "cannot record the disks that initiators have")
                            }
                        }
                    }
                }
            };
            if let Err(error) = std::thread::Builder::new().name("known-disks".into()).spawn(work) {
                tracing::warn!(%error, "cannot record the disks that initiators have");
            }
        }
        async move {
            drop(running);
            drop(tokio::time::timeout(INTERVAL, ended).await);
        }
    }
}
