//! Removed LUNs whose images are still open. Each is closed once its last I/O completes, however long that
//! takes.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::refusal::ApiError;
use crate::backend::ExchangeError;
use crate::backend::file::ParentFolders;
use crate::gateway::GatewayLun;
use crate::refusal::Code;
use crate::server::Remaining;
use crate::settings::paths::real_name;
use crate::tasks;
use crate::volume::changed_blocks::Closing;
use crate::volume::error::CloseError;
use crate::volume::lun::PreparedLun;

/// How long a removal waits for the image to close. The disk may have much to flush, or may hang.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of one attempt to drain I/O.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval while waiting for a RADOS client with abandoned writes to shut down.
const SHUTDOWN_INTERVAL: Duration = Duration::from_millis(20);

/// The removed LUNs that are not closed yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leaving(Arc<Open>);

#[derive(Debug, Default)]
struct Open {
    luns: Mutex<Vec<Arc<PreparedLun>>>,
    closed: Condvar,
    parents: Arc<ParentFolders>,
}

impl Leaving {
    pub(super) fn new(parents: Arc<ParentFolders>) -> Self {
        Self(Arc::new(Open { parents, ..Open::default() }))
    }

    /// Blocks until all images are closed or `until` passes. Returns the LUNs that are still open.
    pub(crate) fn wait(&self, until: Instant) -> Vec<Arc<PreparedLun>> {
        let mut luns = self.0.luns.lock();
        self.0.closed.wait_while_until(&mut luns, |luns| !luns.is_empty(), until);
        luns.clone()
    }

    /// Checks that `path` is not the image of a removed LUN that is still open.
    ///
    /// # Errors
    /// Returns a conflict if `path` is such an image.
    pub(crate) fn refuse(&self, path: &Path) -> Result<(), ApiError> {
        let path = real_name(path);
        let luns = self.0.luns.lock().clone();
        if luns.iter().all(|lun| *lun.path != path && lun.image().spec.path != path) {
            return Ok(());
        }
        Err(ApiError::conflict(
            Code::NoResponse,
            format!(
                "{} is not closed yet: its I/O has not completed, or its storage does not respond. The log reports when it is closed",
                path.display()
            ),
        ))
    }

    /// Closes the LUN's image and unlocks its state directory in the background, once `remaining` has
    /// drained. The result is sent to the returned receiver, or logged if the receiver was dropped.
    pub(crate) fn close(
        &self,
        lun: Arc<PreparedLun>,
        remaining: Remaining,
    ) -> oneshot::Receiver<Result<(), CloseError>> {
        self.0.luns.lock().push(lun.clone());
        let (notify, closing) = oneshot::channel();
        let (leaving, runtime) = (self.clone(), Handle::current());
        tasks::spawn_blocking(move || {
            // Wait for the LUN's remaining operations before unlocking its state directory. A command that
            // fences an initiator may still be writing the reservation record, and the next server to open
            // the LUN would miss that update.
            runtime.block_on(remaining.ended());
            let map = Closing::begin(&lun, &leaving.0.parents);
            // Retry until I/O has drained: closing with I/O in flight could lose acknowledged writes.
            let disk = loop {
                match lun.disk.exchange(TIMEOUT, |disk| (None, disk.close())) {
                    Err(ExchangeError::Busy(_)) => {}
                    closed => break closed,
                }
            };
            if matches!(disk, Err(ExchangeError::Work(_))) {
                lun.disk.abandon();
            }
            // Closing the disk leaves the LUN's own handle to the image file open, so close the LUN too.
            let file = lun.close();
            map.into_iter().filter(|_| disk.is_ok() && file.is_ok()).for_each(|map| map.save(&lun));
            while lun.gateway().is_some_and(GatewayLun::has_abandoned_writes) {
                std::thread::sleep(SHUTDOWN_INTERVAL);
            }
            // Unlock the state directory explicitly instead of on drop, because an administrative operation
            // that hangs on another disk may hold a reference to this LUN indefinitely.
            lun.folder.release_lock();
            let closed = if let Err(ExchangeError::Work(error)) = disk { Err(error.into()) } else { file };
            let path = lun.image().spec.path.clone();
            leaving.0.luns.lock().retain(|other| !Arc::ptr_eq(other, &lun));
            // Drop the LUN before sending the result, so that the receiver can reopen the image immediately.
            drop(lun);
            match notify.send(closed) {
                Ok(()) => {}
                Err(Ok(())) => tracing::info!("pending I/O has finished: {} is closed", path.display()),
                Err(Err(error)) => tracing::error!("{}: {error}", path.display()),
            }
            leaving.0.closed.notify_all();
        });
        closing
    }

    /// Closes the images of removed LUNs, continuing after errors.
    pub(super) async fn close_all(&self, luns: Vec<Arc<PreparedLun>>) -> Result<(), ApiError> {
        let until = tokio::time::Instant::now() + CLOSE_TIMEOUT;
        let close = |lun: Arc<PreparedLun>| {
            let path = lun.image().spec.path.clone();
            (path, self.close(lun, Remaining::default()))
        };
        let mut failed = Vec::new();
        for (path, closing) in luns.into_iter().map(close).collect::<Vec<_>>() {
            let reason = match tokio::time::timeout_at(until, closing).await {
                Ok(Ok(Ok(()))) => continue,
                // The removal succeeds even if the image was deleted.
                Ok(Ok(Err(gone @ CloseError::Gone))) => {
                    tracing::error!("{}: {gone}", path.display());
                    continue;
                }
                Ok(Ok(Err(error))) => format!("could not be closed: {error}"),
                Ok(Err(error)) => format!("could not be closed: {error}"),
                Err(_) => "its storage does not respond: the image stays open until it does".into(),
            };
            failed.push(format!("{}: it is no longer served, but {reason}", path.display()));
        }
        if failed.is_empty() { Ok(()) } else { Err(ApiError::failed(failed.join("; "))) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::backend::file::ParentFolders;
    use crate::settings::lun::LunSettings;
    use crate::store::StateLocation;
    use crate::volume::open::Opener;
    use crate::volume::open::duplicates::Seen;

    #[test]
    fn image_of_removed_lun_closes_after_pending_io_completes() {
        let folder = tempfile::tempdir().unwrap();
        let spec: LunSettings = format!("{}/a.raw,size=1M", folder.path().display()).parse().unwrap();
        let parents = ParentFolders::new(&[]).unwrap();
        let open = || {
            let mut opener = Opener::new(&StateLocation::BesideImage, &parents, Seen::of(Vec::new()));
            opener.open_all(&[("LUN 0".into(), &spec)], &mut |_, error| Err(error)).unwrap().remove(0).1
        };
        let lun = open().lun().clone();
        let (begun, has_begun) = mpsc::channel();
        let (may_end, ends) = mpsc::channel::<()>();
        let held = lun.clone();
        let operation = std::thread::spawn(move || {
            held.disk.exchange(TIMEOUT, |disk| {
                begun.send(()).unwrap();
                (Some(disk), ends.recv())
            })
        });
        has_begun.recv().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _context = runtime.enter();
        let leaving = Leaving::default();
        drop(leaving.close(lun.clone(), Remaining::default()));
        assert_eq!(leaving.wait(Instant::now()).len(), 1);
        assert!(lun.image().file.is_some());
        assert!(leaving.refuse(&spec.path).is_err());
        may_end.send(()).unwrap();
        assert!(leaving.wait(Instant::now() + TIMEOUT).is_empty());
        assert!(lun.image().file.is_none());
        leaving.refuse(&spec.path).unwrap();
        // The image can be reopened even though a reference to the old LUN still exists.
        open();
        operation.join().unwrap().unwrap();
    }
}
