//! Keeps the disks that initiators know across a restart, so that an edited configuration cannot redirect their
//! writes.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use futures_util::future::join_all;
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

    /// Saves changes from now on. The result saves a last time when it is awaited.
    pub(super) fn keep(self, server: &ServerHandle) -> impl Future<Output = ()> + use<> {
        // A thread for each file, since a file system may hang.
        let start = |path: PathBuf| {
            let ((running, stopped), (alive, ended)) = (mpsc::channel::<()>(), oneshot::channel::<()>());
            let server = server.clone();
            let work = move || {
                save_changes(&server, &path, &stopped);
                drop(alive);
            };
            if let Err(error) = std::thread::Builder::new().name("known-disks".into()).spawn(work) {
                tracing::warn!(%error, "cannot record the disks that initiators have");
            }
            (running, ended)
        };
        let (running, ended): (Vec<_>, Vec<_>) = self.paths.into_iter().map(start).unzip();
        async move {
            drop(running);
            drop(tokio::time::timeout(INTERVAL, join_all(ended)).await);
        }
    }
}

fn save_changes(server: &ServerHandle, path: &Path, stopped: &mpsc::Receiver<()>) {
    let (mut saved, mut version, mut is_last) = (KnownDisks::load(path).ok(), None, false);
    while !is_last {
        is_last = stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout);
        let now = Some(server.known_disks_version());
        if std::mem::replace(&mut version, now) == now && !is_last {
            continue;
        }
        let known = server.known_disks();
        if saved.as_ref() != Some(&known) {
            match known.save(path) {
                Ok(()) => saved = Some(known),
                Err(error) => tracing::warn!(%error, "cannot record the disks that initiators have"),
            }
        }
    }
}
