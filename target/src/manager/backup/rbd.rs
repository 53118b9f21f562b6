//! The RBD snapshots from which a backup reads, because other gateways can write to the image too.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::backend::changed_blocks::Checkpoint;
use crate::backend::into_disk;
use crate::ceph::Image;
use crate::gateway::{GatewayError, GatewayLun};
use crate::image::Disk;
use crate::manager::gateway::rbd::maintain;
use crate::manager::refusal::ApiError;
use crate::refusal::Code;
use crate::tasks;
use crate::volume::lun::{PreparedLun, Storage};

/// How long the writes of all LUNs are held for Ceph to take a snapshot.
const TAKE_TIMEOUT: Duration = Duration::from_secs(5);

fn prefix(series: &str) -> String {
    format!("lunkeep-backup-{series}-")
}

/// A snapshot that is removed in the background when this is dropped.
pub(super) struct Snapshot {
    gateway: Weak<GatewayLun>,
    /// `None` for a read-only LUN, whose Ceph user may not take snapshots. Its image is read instead.
    name: Option<String>,
    image: Option<Arc<Image>>,
}

impl Snapshot {
    /// `None` unless `lun` is an RBD LUN.
    pub(super) async fn take(lun: &PreparedLun, checkpoint: &Checkpoint) -> Option<Result<Self, ApiError>> {
        let Storage::Rbd(gateway) = &lun.storage else { return None };
        let mut snapshot = Self { gateway: Arc::downgrade(gateway), name: None, image: None };
        if lun.disk.geometry().read_only {
            return Some(Ok(snapshot));
        }
        if let Some(name) = gateway.reverting() {
            return Some(Err(ApiError::conflict(
                Code::Busy,
                format!("its revert to snapshot {name} is unfinished"),
            )));
        }
        let name = prefix(&checkpoint.series) + &checkpoint.token;
        // The thread owns the guard, so a snapshot that comes too late is removed too.
        let create = maintain(gateway, move |lun| {
            lun.modify(|image| image.create_snapshot(&name))?;
            snapshot.name = Some(name);
            Ok(snapshot)
        });
        let taken = tokio::time::timeout(TAKE_TIMEOUT, create).await;
        Some(taken.unwrap_or_else(|_| Err(ApiError::failed(GatewayError::Timeout))))
    }

    pub(super) async fn open(taken: Result<Self, ApiError>) -> Result<(Arc<dyn Disk>, Self), ApiError> {
        let mut snapshot = taken?;
        let gateway =
            snapshot.gateway.upgrade().ok_or_else(|| ApiError::conflict(Code::Changed, "it was removed"))?;
        let open = move |lun: &GatewayLun| {
            let image = Arc::new(lun.open_snapshot(snapshot.name.as_deref())?);
            snapshot.image = Some(image.clone());
            Ok((into_disk(image), snapshot))
        };
        maintain(&gateway, open).await
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        let (gateway, name, image) = (self.gateway.clone(), self.name.take(), self.image.take());
        // Closing the image blocks too.
        let remove = move || {
            drop(image);
            if let Some((gateway, name)) = gateway.upgrade().zip(name)
                && let Err(error) = gateway.remove_snapshot(&name)
            {
                tracing::warn!(%error, "the RBD snapshot {name} stays until the next backup");
            }
        };
        drop(tasks::spawn_thread("rbd-backup", remove));
    }
}

/// Removes the snapshots of earlier backups to the same directory.
pub(super) async fn delete_leftovers(lun: &PreparedLun, series: &str) -> Result<(), ApiError> {
    let Storage::Rbd(gateway) = &lun.storage else { return Ok(()) };
    let prefix = prefix(series);
    let delete = move |lun: &GatewayLun| {
        let snapshots = lun.open_snapshot(None)?.snapshots()?;
        let mut left = snapshots.iter().filter(|snapshot| snapshot.name.starts_with(&prefix));
        left.try_for_each(|snapshot| lun.remove_snapshot(&snapshot.name).map(drop))
    };
    maintain(gateway, delete).await
}
