//! Changes the image of a served LUN while its I/O is paused.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc;
use std::sync::{Arc, OnceLock};
use std::thread::Thread;

use parking_lot::{Mutex, MutexGuard};

use super::claims;
use super::inventory::{Inventory, Named};
use super::model::FileSystemSpace;
use super::refusal::ApiError;
use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::image::Disk;
use crate::lun::health::{Health, Io};
use crate::refusal::Explain as _;
use crate::server::ChangeError;
use crate::settings::spec::LunAddress;
use crate::tasks;
use crate::volume::error::VolumeError;
use crate::volume::lun::PreparedLun;

/// A change to an image. It is boxed so that the code around it is compiled once.
pub(super) type Work = dyn FnOnce(&PreparedLun, &Arc<ParentFolders>) -> Result<(), VolumeError> + Send;

/// Runs changes to served images, and reports them to the server, the health monitor and the shutdown.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(super) inventory: Arc<Inventory>,
    pub(super) parents: Arc<ParentFolders>,
    pub(super) monitor: Arc<Monitor>,
    pub(super) busy: BusyImages,
}

impl Maintenance {
    pub(crate) fn change(
        &self,
        named: &Named,
        change: MediumChange,
        event: &str,
        work: impl FnOnce(&PreparedLun, &Arc<ParentFolders>) -> Result<(), VolumeError> + Send + 'static,
    ) -> impl Future<Output = Result<(), ApiError>> {
        self.change_as(named, change, change != MediumChange::Same, event, Box::new(work))
    }

    /// As [`Self::change`]. If `replaces_content` is set, also invalidates cluster nodes' claims on the LUN.
    pub(crate) async fn change_as(
        &self,
        named: &Named,
        change: MediumChange,
        replaces_content: bool,
        event: &str,
        work: Box<Work>,
    ) -> Result<(), ApiError> {
        let (lun, parents, busy) = (named.lun.clone(), self.parents.clone(), self.busy.clone());
        let health = self.inventory.health_of(named)?;
        let (server, LunAddress { target, number }) = (self.inventory.server.clone(), named.address());
        // The server returns only the text of an error.
        let (sender, refusals) = mpsc::channel();
        let work = move |_: &dyn Disk| {
            let file = || lun.image().file.as_ref().map(Arc::downgrade).unwrap_or_default();
            let before = file();
            busy.during(&lun, || work(&lun, &parents))
                .inspect_err(|error| _ = sender.send(error.explain()))?;
            if !before.ptr_eq(&file()) {
                server.reopened(&target, number);
                claims::bind_content(&lun);
            }
            Ok(())
        };
        let changed = self
            .inventory
            .server
            .change_medium_as(&named.target, named.number, change, replaces_content, event, work)
            .await;
        if let Err(ChangeError::Work { .. }) = changed {
            probe(named.lun.clone(), health);
        }
        self.monitor.wake();
        match refusals.try_recv() {
            Ok(refusal) => {
                let subject = format!("target {}, LUN {}", named.target, named.number);
                Err(named.refused(refusal.about(subject)).after_start())
            }
            Err(_) => Ok(changed?),
        }
    }
}

/// Flushes the disk in the background and records the result in `health`. This detects a disk that a failed
/// administrative operation has left poisoned or closed.
fn probe(lun: Arc<PreparedLun>, health: Arc<Health>) {
    tasks::spawn_blocking(move || {
        if let Ok(_in_flight) = health.admit(Io::Flush) {
            health.observe(Io::Flush, lun.disk.flush().as_ref().copied());
        }
    });
}

/// Controls the monitor's thread.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    pub(super) thread: OnceLock<Thread>,
    pub(super) stopped: AtomicBool,
    /// Whether all files are to be checked before their time.
    pub(super) is_due: AtomicBool,
    /// The LUNs that were added since all files were last checked.
    pub(super) added: Mutex<Vec<LunAddress>>,
    /// The space of each file system that has writable images, by its device number.
    pub(super) file_systems: Mutex<BTreeMap<u64, FileSystemSpace>>,
}

impl Monitor {
    /// Wakes the monitor to run its checks now.
    pub(crate) fn wake(&self) {
        self.is_due.store(true, std::sync::atomic::Ordering::Release);
        self.unpark();
    }

    /// Wakes the monitor to check only a new LUN, so that its files are watched from the start.
    pub(crate) fn watch(&self, lun: LunAddress) {
        self.added.lock().push(lun);
        self.unpark();
    }

    fn unpark(&self) {
        self.thread.get().into_iter().for_each(Thread::unpark);
    }
}

/// The images that are being flushed, closed or changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusyImages(Arc<Mutex<Vec<PathBuf>>>);

impl BusyImages {
    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.0.lock()
    }

    /// Marks the image of `lun` as busy while `work` runs.
    pub(crate) fn during<T>(&self, lun: &PreparedLun, work: impl FnOnce() -> T) -> T {
        let path = lun.image().spec.path.clone();
        self.lock().push(path.clone());
        let result = work();
        let mut paths = self.lock();
        if let Some(at) = paths.iter().position(|other| *other == path) {
            paths.swap_remove(at);
        }
        result
    }
}
