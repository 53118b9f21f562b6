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
    /// In the state directory and the runtime directory. Empty if the server has no lasting address.
    paths: Vec<PathBuf>,
    pub(super) saved: KnownDisks,
}

impl Record {
    /// A failure is only logged, since the record is not needed to serve the disks.
    pub(super) fn load(spec: &ServeSpec) -> Self {
        let portal = spec.portals.first().map(|portal| portal.listen).filter(|listen| listen.port() != 0);
        // The state next to an image goes away with that image.
        let state = match &spec.state {
            StateLocation::Folder(folder) => Some(folder.clone()),
            StateLocation::BesideImage => None,
        };
        let runtime = portal.and_then(|_| registry::checked_directory().ok()?);
        let folders = state.into_iter().chain(runtime);
        let paths: Vec<_> = folders.filter_map(|folder| Some(KnownDisks::path(&folder, portal?))).collect();
        let newest = paths.iter().max_by_key(|path| path.metadata().and_then(|found| found.modified()).ok());
        let saved = newest.map(PathBuf::as_path).map(KnownDisks::load).transpose().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot tell which disks initiators had before the restart");
            None
        });
        Self { paths, saved: saved.unwrap_or_default() }
    }

    /// Saves changes on a thread of its own. The result saves a last time when it is awaited.
    pub(super) fn keep(mut self, server: ServerHandle) -> impl Future<Output = ()> {
        let ((running, stopped), (alive, ended)) = (mpsc::channel::<()>(), oneshot::channel::<()>());
        if !self.paths.is_empty() {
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
                        match self.paths.iter().try_for_each(|path| known.save(path)) {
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
