//! Tells a logical unit's disk that its medium is ejected.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::unit::Unit;
use crate::backend::SwappableDisk;

/// Starts to watch the flushed image for overwrites, until the medium is loaded again.
pub(crate) async fn track(unit: &Arc<Unit>) -> io::Result<()> {
    if !unit.context.tracks_ejected.load(Ordering::Relaxed) {
        return Ok(());
    }
    let (disk, unit) = (unit.config.disk.clone(), Arc::downgrade(unit));
    let is_loaded = move || {
        let Some(unit) = unit.upgrade() else { return true };
        let device = unit.lock();
        device.has_medium() && device.ejecting().next().is_none()
    };
    tokio::task::spawn_blocking(move || {
        let disk = disk.as_any().and_then(|disk| disk.downcast_ref::<SwappableDisk>());
        disk.map_or(Ok(()), |disk| disk.eject(Box::new(is_loaded)))
    })
    .await?
}
