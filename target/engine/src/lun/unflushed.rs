//! Keeps the stored record of the initiators with unflushed writes in step with the device.
//!
//! A cached write is acknowledged only when its initiator's name is durable, or else the write itself. Once an
//! initiator has paused, the LUN is flushed and the name removed, as md does with its dirty flag.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;

use super::error::RequestError;
use super::health::Io;
use super::observed::monitored;
use super::unit::Unit;
use crate::backend::SwappableDisk;
use crate::device::Unflushed;
use crate::tasks;

/// The device counts an initiator's pause in these.
const TICK: Duration = Duration::from_secs(1);

/// How long a write waits for the state directory before it is flushed instead.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the operator can do about an initiator whose writes were lost.
fn describe_loss(initiator: &IscsiName) -> String {
    format!(
        "reverted or unflushed writes of {initiator} may be lost, so its I/O fails. If that host is still \
         running, unmount the disk, log out of all its paths and log in again. To let it continue without them, run \
         `ctl lun clear-loss`"
    )
}

/// Returns when a cached write that has completed may be acknowledged.
#[cold]
pub(super) async fn record_writer(unit: &Arc<Unit>) -> Result<(), RequestError> {
    if save_in_time(unit).await { Ok(()) } else { flush(unit).await }
}

/// Stores the record, and returns whether it is durable. Call this also after a failed write or flush, which
/// may have lost the cache.
pub(crate) async fn save_in_time(unit: &Arc<Unit>) -> bool {
    start(unit);
    if unit.recorder.is_failing.load(Ordering::Relaxed) {
        return false;
    }
    let own = unit.clone();
    let saved = tokio::time::timeout(SAVE_TIMEOUT, tasks::spawn(async move { save(&own).await })).await;
    unit.recorder.is_failing.fetch_or(saved.is_err(), Ordering::Relaxed);
    matches!(saved, Ok(Ok(true)))
}

pub(crate) async fn save(unit: &Unit) -> bool {
    let store = unit.config.reservations.store.clone();
    let mut saved = unit.recorder.saved.lock().await;
    let (unflushed, version) = unit.lock().unflushed();
    let wanted = Some((unflushed, unit.config.write_cache()));
    if *saved != wanted {
        *saved = None;
        let work = move || match (store.unflushed(), &wanted) {
            (Some(store), Some((unflushed, cache))) => {
                store.save(unflushed.clone(), cache.as_ref()).map(|()| wanted)
            }
            _ => Ok(wanted),
        };
        match unit.state_threads.call(work).await {
            Some(Ok(stored)) => *saved = stored,
            Some(Err(error)) if !unit.recorder.is_failing.load(Ordering::Relaxed) => {
                tracing::warn!(%error, lun = %unit.keeper.place, "writes are flushed at once until the LUN's state can be written");
            }
            _ => {}
        }
    }
    if saved.is_some() {
        unit.lock().set_unflushed_recorded(version);
    }
    unit.recorder.is_failing.store(saved.is_none(), Ordering::Relaxed);
    saved.is_some()
}

async fn flush(unit: &Unit) -> Result<(), RequestError> {
    monitored(unit, Some(Io::Flush), || async { Ok(unit.backend.flush().await?) }, |()| true).await
}

/// Starts the task that keeps the record current, unless it is running. Call this after adding a name.
pub(crate) fn start(unit: &Arc<Unit>) {
    if unit.config.reservations.store.unflushed().is_some()
        && !unit.recorder.is_running.swap(true, Ordering::AcqRel)
    {
        tasks::spawn(keep_current(Arc::downgrade(unit)));
    }
}

/// Runs until the record is empty. The reference is weak, so that a LUN that is removed releases its image.
async fn keep_current(unit: Weak<Unit>) {
    let mut announced = BTreeSet::new();
    while let Some(unit) = unit.upgrade() {
        if unit.config.reservations.store.unflushed().is_none_or(|store| store.is_closed()) {
            return;
        }
        announce(&unit, &mut announced);
        flush_if_idle(&unit).await;
        let is_empty = |(unflushed, _): &(Unflushed, _)| *unflushed == Unflushed::default();
        save(&unit).await;
        if unit.recorder.saved.lock().await.as_ref().is_some_and(is_empty) && announced.is_empty() {
            // Decide under the device's lock, so that a name that is added now starts another task.
            let device = unit.lock();
            if device.unflushed().0 == Unflushed::default() {
                return unit.recorder.is_running.store(false, Ordering::Release);
            }
        }
        drop(unit);
        tokio::time::sleep(TICK).await;
    }
}

/// Empties the record of cached writes, if the LUN can be flushed. No write may run meanwhile.
pub(crate) async fn flush_and_forget(unit: &Arc<Unit>) {
    let has_writers = !unit.lock().unflushed().0.cached.is_empty();
    if has_writers && can_flush(unit) && flush(unit).await.is_ok() {
        unit.lock().forget_writers();
        save_in_time(unit).await;
    }
}

fn can_flush(unit: &Unit) -> bool {
    unit.config.disk.cache_id().is_some() && unit.health.allows(Io::Flush)
}

async fn flush_if_idle(unit: &Unit) {
    let is_idle = unit.lock().tick_unflushed();
    // A simulated cache must keep its content until the initiator flushes.
    if !is_idle || !can_flush(unit) || unit.swappable().is_some_and(SwappableDisk::has_volatile_cache) {
        return;
    }
    match flush(unit).await {
        Ok(()) => unit.lock().forget_idle_writers(),
        Err(error) => {
            if let Some(left_out) = unit.failures.admit(Instant::now()) {
                tracing::error!(%error, lun = %unit.health.label(), left_out, "background flush failed");
            }
        }
    }
}

/// Reports the initiators whose I/O has begun or ceased to be refused.
fn announce(unit: &Unit, announced: &mut BTreeSet<IscsiName>) {
    let lun = &unit.keeper.place;
    let lost = unit.lock().lost_writers().clone();
    for text in lost.difference(announced).map(describe_loss) {
        tracing::error!(%lun, "{text}");
        unit.context.events.health_changed(lun, text);
    }
    for initiator in announced.difference(&lost) {
        let text =
            format!("the lost writes of {initiator} are no longer recorded, so it can use the LUN again");
        tracing::info!(%lun, "{text}");
        unit.context.events.health_changed(lun, text);
    }
    *announced = lost;
}
