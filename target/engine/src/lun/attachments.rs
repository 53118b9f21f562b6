//! Keeps the stored record of a unit's attachments in step with the device, and reports stale hosts.
//!
//! A host's first write is acknowledged only when the record lists it, or else when the write itself is durable.
//! One task for each unit stores all other changes in the background, and flushes for hosts that have paused.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;
use tokio::sync::watch;

use super::error::RequestError;
use super::health::Io;
use super::observed::monitored;
use super::unit::{SavedAttachments, Unit};
use crate::backend::SwappableDisk;
use crate::device::attachment::{Attachments, TICK};
use crate::store::{LunStateStore, StoreError};
use crate::tasks;

/// How long a write waits for the state directory before it is flushed instead.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a save that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What the operator can do about an initiator whose writes were lost.
fn describe_loss(initiator: &IscsiName) -> String {
    format!(
        "reverted or unflushed writes of {initiator} may be lost, so its I/O fails. If that host is still \
         running, unmount the disk, log out of all its paths and log in again. To let it continue without them, run \
         `ctl lun clear-loss`"
    )
}

/// Returns when a write that has completed may be acknowledged, although the record may not list its host yet.
#[cold]
pub(super) async fn record_writer(unit: &Arc<Unit>, is_cached: bool) -> Result<(), RequestError> {
    if save_in_time(unit).await || !is_cached {
        return Ok(());
    }
    // A flush would empty a simulated cache, so a slow state directory would hide a missing flush from a test.
    if unit.swappable().is_some_and(SwappableDisk::has_volatile_cache) {
        let saving = unit.clone();
        if matches!(tasks::spawn(async move { save(&saving).await }).await, Ok(true)) {
            return Ok(());
        }
    }
    flush(unit).await
}

/// Stores the record, and returns whether it is durable. Call this also after a failed write or flush, which
/// may have lost the cache.
pub(crate) async fn save_in_time(unit: &Arc<Unit>) -> bool {
    // The task tries again if this fails.
    unit.recorder.changes.send_replace(());
    if unit.recorder.is_failing.load(Ordering::Relaxed) {
        return false;
    }
    let saving = unit.clone();
    let saved = tokio::time::timeout(SAVE_TIMEOUT, tasks::spawn(async move { save(&saving).await })).await;
    unit.recorder.is_failing.fetch_or(saved.is_err(), Ordering::Relaxed);
    matches!(saved, Ok(Ok(true)))
}

async fn save(unit: &Unit) -> bool {
    let mut saved = unit.recorder.saved.lock().await;
    let (wanted, version) = snapshot(unit);
    if saved.as_ref() != Some(&wanted) {
        *saved = None;
        let store = unit.config.reservations.store.clone();
        match unit.state_threads.call(move || write(&*store, wanted)).await {
            Some(Ok(stored)) => *saved = Some(stored),
            Some(Err(error)) if !unit.recorder.is_failing.load(Ordering::Relaxed) => {
                tracing::warn!(%error, lun = %unit.keeper.place, "writes are flushed at once until the LUN's state can be written");
            }
            _ => {}
        }
    }
    if saved.is_some() {
        unit.lock().attachments_mut().set_stored(version);
    }
    unit.recorder.is_failing.store(saved.is_none(), Ordering::Relaxed);
    saved.is_some()
}

/// Applies [`Attachments::replace_content`], and returns once the hosts that this makes stale are stored. Blocks.
pub(super) fn replace_content(unit: &Unit) -> Result<(), StoreError> {
    let has_writers = unit.change_attachments(|attachments| {
        let has_writers = !attachments.record().written.is_empty();
        attachments.replace_content();
        has_writers
    });
    if has_writers {
        let mut saved = unit.recorder.saved.blocking_lock();
        *saved = None;
        *saved = Some(write(&*unit.config.reservations.store, snapshot(unit).0)?);
    }
    Ok(())
}

/// What to store, and its version.
fn snapshot(unit: &Unit) -> (SavedAttachments, u64) {
    let device = unit.lock();
    let record = device.attachments().record();
    let version = device.attachments().version();
    drop(device);
    (SavedAttachments { record, cache: unit.config.write_cache() }, version)
}

/// Blocks.
fn write(store: &dyn LunStateStore, wanted: SavedAttachments) -> Result<SavedAttachments, StoreError> {
    if let Some(store) = store.attachments() {
        store.save(&wanted.record, wanted.cache.as_ref())?;
    }
    Ok(wanted)
}

async fn flush(unit: &Unit) -> Result<(), RequestError> {
    let number = unit.lock().begin_flush();
    monitored(unit, Some(Io::Flush), || async { Ok(unit.backend.flush().await?) }, |()| true).await?;
    unit.lock().attachments_mut().end_flush(number);
    Ok(())
}

/// Starts the task of a new unit.
pub(crate) fn start(unit: &Arc<Unit>) {
    tasks::spawn(keep_current(Arc::downgrade(unit), unit.recorder.changes.subscribe()));
    // The record that was loaded may have hosts to report or to flush for.
    unit.change_attachments(|_| ());
}

/// The reference is weak, so that a LUN that is removed releases its image.
async fn keep_current(unit: Weak<Unit>, mut changes: watch::Receiver<()>) {
    let mut announced = BTreeSet::new();
    while changes.changed().await.is_ok() {
        loop {
            let Some(unit) = unit.upgrade() else { return };
            if unit.config.reservations.store.attachments().is_some_and(|store| store.is_closed()) {
                return;
            }
            announce(&unit, &mut announced);
            if unit.lock().attachments().needs_ticks() {
                flush_if_idle(&unit).await;
            }
            let pause = if !save(&unit).await {
                RETRY_INTERVAL
            } else if unit.lock().attachments().needs_ticks() {
                TICK
            } else {
                break;
            };
            drop(unit);
            tokio::time::sleep(pause).await;
        }
    }
}

/// Empties the record of unflushed writes, if the LUN can be flushed. No write may run meanwhile.
pub(crate) async fn flush_and_settle(unit: &Arc<Unit>) {
    let has_unflushed = unit.lock().attachments().needs_ticks();
    if has_unflushed && can_flush(unit) && flush(unit).await.is_ok() {
        unit.change_attachments(Attachments::settle_now);
        save_in_time(unit).await;
    }
}

fn can_flush(unit: &Unit) -> bool {
    unit.config.disk.cache_id().is_some() && unit.health.allows(Io::Flush)
}

async fn flush_if_idle(unit: &Unit) {
    let is_idle = unit.lock().tick_attachments();
    unit.change_attachments(|_| ());
    // A simulated cache must keep its content until the initiator flushes.
    if !is_idle || !can_flush(unit) || unit.swappable().is_some_and(SwappableDisk::has_volatile_cache) {
        return;
    }
    if let Err(error) = flush(unit).await
        && let Some(left_out) = unit.failures.admit(Instant::now())
    {
        tracing::error!(%error, lun = %unit.health.label(), left_out, "background flush failed");
    }
}

/// Reports the initiators whose I/O has begun or ceased to be refused.
fn announce(unit: &Unit, announced: &mut BTreeSet<IscsiName>) {
    let lun = &unit.keeper.place;
    let stale = unit.lock().attachments().record().stale;
    for text in stale.difference(announced).map(describe_loss) {
        tracing::error!(%lun, "{text}");
        unit.context.events.health_changed(lun, text);
    }
    for initiator in announced.difference(&stale) {
        let text =
            format!("the lost writes of {initiator} are no longer recorded, so it can use the LUN again");
        tracing::info!(%lun, "{text}");
        unit.context.events.health_changed(lun, text);
    }
    *announced = stale;
}
