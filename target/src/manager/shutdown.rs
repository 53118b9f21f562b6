//! Flushes and closes the images when the server stops, and tracks which of them delay the shutdown.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::health::damage;
use super::model::{Mode, Nothing, Outcome, StopServer};
use super::refusal::ApiError;
use super::state::Manager;
use crate::image::{Disk as _, DiskError};
use crate::lun::health::Health;
use crate::refusal::{Code, Remedy};
use crate::tasks;
use crate::volume::changed_blocks::Closing;
use crate::volume::error::CloseError;
use crate::volume::lun::PreparedLun;
use crate::volume::open::rbd;
use crate::volume::parallel::parallel_map;

/// How long the shutdown waits for running administrative operations before it closes the images anyway.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the shutdown waits for I/O on the images of removed LUNs.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(30);

impl Manager {
    pub(crate) async fn request_stop(
        &self,
        request: StopServer,
        mode: Mode,
    ) -> Result<Outcome<Nothing>, ApiError> {
        if self.configuration.running().is_tgtd {
            let stop = ["tgtadm", "--mode", "system", "--op", "delete"];
            return Err(ApiError::conflict(Code::Unsupported, "this server is a tgtd")
                .or(Remedy::command("delete its targets, and stop it", &stop)));
        }
        if !request.force {
            let mut seen = HashSet::new();
            let mut disks = self.inventory.named_where(|_| true);
            disks.retain(|named| seen.insert(named.lun.naa));
            self.refuse_only_copies(&disks)?;
        }
        if mode.dry_run {
            return Ok(self.preview_logouts(|_| true, "server stopped"));
        }
        self.stop.request().await.map(Outcome::Done)
    }

    /// Closes every image, and returns those that could not be closed. Blocks.
    #[must_use]
    pub(crate) fn close(&self) -> Vec<(PathBuf, CloseError)> {
        self.stop_monitor();
        self.locks.close(CHANGE_TIMEOUT);
        let until = Instant::now() + LEAVING_TIMEOUT;
        let closed = parallel_map(self.units(), |(lun, health)| {
            let path = lun.image().spec.path.clone();
            let closed = self.maintenance.busy.during(&lun, || {
                // Flush first: the close has a timeout, which a disk with much dirty data could exceed.
                drop(lun.disk.flush());
                let loss = self.loss(&lun, &health).map(|reason| DiskError::Write(io::Error::other(reason)));
                let map = Closing::begin(&lun, &self.parents);
                let error = lun.close().err().or(loss.map(CloseError::from));
                map.into_iter().filter(|_| error.is_none()).for_each(|map| map.save(&lun));
                error
            });
            closed.map(|error| (path, error))
        });
        let mut failed: Vec<_> = closed.into_iter().flatten().collect();
        let held = self.leaving.wait(until).into_iter();
        failed.extend(held.map(|lun| (lun.image().spec.path.clone(), CloseError::Held)));
        failed
    }

    /// Why the image may lack acknowledged writes even if closing it succeeds. Blocks.
    fn loss(&self, lun: &PreparedLun, health: &Health) -> Option<String> {
        if lun.disk.geometry().read_only {
            return None;
        }
        let abandoned =
            || lun.disk.is_abandoned().then(|| "the image has failed, and was not reopened".into());
        // An ejected medium may be overwritten.
        damage(lun, &self.parents, health).or_else(abandoned).filter(|_| !lun.disk.ejected.is_stale())
    }

    /// Moves RBD LUNs to other gateways while initiators are still connected and can learn the new path.
    pub(crate) async fn hand_over(&self) {
        rbd::hand_over(self.units().into_iter().map(|(lun, _)| lun).collect()).await;
    }

    pub(crate) async fn flush(&self) {
        let (mut units, busy) = (self.units(), self.maintenance.busy.clone());
        units.retain(|(lun, _)| !lun.disk.geometry().read_only);
        // Ignore a failed flush here: it fails again when the image is closed, and is reported then.
        let flush = move || parallel_map(units, |(lun, _)| drop(busy.during(&lun, || lun.disk.flush())));
        drop(tasks::spawn_blocking(flush).await);
    }

    /// The images that a shutdown has to wait for at this moment.
    pub(crate) fn busy_images(&self) -> BTreeSet<PathBuf> {
        let leaving = self.leaving.wait(Instant::now());
        let mut paths: BTreeSet<_> = leaving.iter().map(|lun| lun.image().spec.path.clone()).collect();
        paths.extend(self.maintenance.busy.lock().iter().cloned());
        // Include images with writes in flight, because a session cannot close until its writes complete.
        let writing = self.units().into_iter().filter(|(_, health)| health.write_version().is_none());
        paths.extend(writing.map(|(lun, _)| lun.image().spec.path.clone()));
        paths
    }

    /// All logical units with their health. A unit that several targets export is listed once.
    fn units(&self) -> Vec<(Arc<PreparedLun>, Arc<Health>)> {
        let mut seen = HashSet::new();
        let once = self.inventory.luns().into_iter().filter(|(_, lun)| seen.insert(Arc::as_ptr(lun)));
        // Use the default health for a LUN that is being removed: the server no longer has the LUN, but its
        // image must still be closed.
        once.map(|(at, lun)| (lun, self.server.health(&at.target, at.number).unwrap_or_default())).collect()
    }
}
