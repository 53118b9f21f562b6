//! Remembers across restarts which disk each initiator has seen under each LUN number, so that an edited
//! configuration cannot send its writes to another disk.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use crate::server::ServerHandle;
use crate::settings::model::ServeSpec;
use crate::store::known_disks::KnownDisks;
use crate::store::{StateLocation, runtime};
use crate::tasks;
use crate::topology::known_disks::SaveRequest;

/// The interval between background saves of `KnownDisks`. If a login is waiting for a save, the save starts
/// immediately.
const INTERVAL: Duration = Duration::from_secs(1);

/// A file is rewritten once it has this many lines more than twice those in force.
const STALE_LINES: usize = 4096;

/// The stored record of which disk each initiator has seen under each LUN number. There is one copy per
/// portal, so that the record is still found after a portal is removed from the configuration.
pub(super) struct Record {
    /// Where the copies are stored: the state directory and the runtime directory. Empty if no portal has a
    /// fixed port.
    folders: Vec<PathBuf>,
    portals: Vec<SocketAddr>,
    pub(super) saved: KnownDisks,
}

impl Record {
    /// Loads the newest intact copy of the known-disks file. Errors are only logged, since the disks can be
    /// served without that file.
    pub(super) fn load(spec: &ServeSpec) -> Self {
        let portals: Vec<_> =
            spec.portals.iter().map(|portal| portal.listen).filter(|at| at.port() != 0).collect();
        let mut folders = Vec::new();
        if !portals.is_empty() {
            // Use the state directory only if it is server-wide. A per-image directory disappears with its
            // image.
            if let StateLocation::Folder(folder) = &spec.state {
                folders.push(folder.clone());
            }
            folders.extend(runtime::create().ok().flatten());
        }
        folders.iter().for_each(|folder| KnownDisks::prune(folder, &portals));
        let mut copies: Vec<_> =
            folders.iter().flat_map(|folder| KnownDisks::files(folder, &portals)).collect();
        copies.sort_by_cached_key(|path| Reverse(path.metadata().and_then(|found| found.modified()).ok()));
        let saved = copies.iter().find_map(|path| {
            let loaded = KnownDisks::load(path);
            loaded
                .inspect_err(
                    |error| tracing::warn!(%error, "ignoring a record of the disks that initiators have"),
                )
                .ok()
        });
        Self { folders, portals, saved: saved.unwrap_or_default() }
    }

    /// Starts saving changes in the background. Awaiting the returned future saves once more and stops.
    pub(super) fn keep(self, server: &ServerHandle) -> impl Future<Output = ()> + use<> {
        let running = Arc::new(AtomicBool::new(true));
        // Use one thread per directory, so that a hung file system does not block the other directory.
        for folder in &self.folders {
            let paths: Vec<_> = self.portals.iter().map(|portal| KnownDisks::path(folder, *portal)).collect();
            let (requests, server, running) =
                (server.known_disks_savers().add(), server.clone(), running.clone());
            let work = move || save_changes(&server, &paths, &requests, &running);
            if let Err(error) = tasks::spawn_thread("known-disks", work) {
                tracing::warn!(%error, "cannot record the disks that initiators have");
            }
        }
        let server = server.clone();
        async move {
            running.store(false, Ordering::SeqCst);
            server.known_disks_savers().save_all().await;
        }
    }
}

fn save_changes(
    server: &ServerHandle,
    paths: &[PathBuf],
    requests: &Receiver<SaveRequest>,
    running: &AtomicBool,
) {
    let common = paths
        .iter()
        .map(|path| KnownDisks::load(path).ok())
        .reduce(|one, other| one.filter(|one| other.as_ref() == Some(one)));
    let common = common.flatten();
    let mut is_saved = common.is_some();
    let mut known = common.unwrap_or_default();
    // The length of the files, once this thread has written them. An earlier server may have left a torn end.
    let mut lines = None;
    let (mut seen, mut version, mut is_last) = (None, None, false);
    while !is_last {
        let first = requests.recv_timeout(INTERVAL).ok();
        let waiting: Vec<_> = first.into_iter().chain(requests.try_iter()).collect();
        is_last = !running.load(Ordering::SeqCst);
        // Other servers remove the oldest files, so write a removed one again, and leave a recent one at the end.
        if is_saved && !known.nexuses.is_empty() && (is_last || !paths.iter().all(|path| path.exists())) {
            (is_saved, lines, version) = (false, None, None);
        }
        let now = Some(server.known_disks_version());
        if std::mem::replace(&mut version, now) == now && waiting.is_empty() && !is_last {
            continue;
        }
        let changes = server.known_disks_changes(&known, &mut seen);
        known.apply(changes.clone());
        if !is_saved || !changes.nexuses.is_empty() {
            lines = lines.map(|lines| lines + changes.lines());
            lines = lines.filter(|lines| *lines <= 2 * known.lines() + STALE_LINES);
            if lines.is_none() || !paths.iter().all(|path| changes.append(path).is_ok()) {
                let result = paths.iter().try_for_each(|path| known.save(path));
                is_saved = result.is_ok();
                lines = is_saved.then(|| known.lines());
                if let Err(error) = result {
                    tracing::warn!(%error, "cannot record the disks that initiators have");
                    continue;
                }
            }
        }
        waiting.into_iter().for_each(SaveRequest::done);
    }
}
