//! Propagates resets and CLEAR TASK SET to the other gateways, since they apply to the tasks of all ports
//! (SAM-5 §6.3.3, §7.5).
//!
//! Each reset or CLEAR TASK SET increments a counter in the shared state, and completes when every member
//! gateway has acknowledged the new count or is blocklisted.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::error::Result;
use super::protocol::wait_for_members;
use super::shared::Shared;
use super::state::State;
use super::sync::run_blocking;
use crate::store::Abort;

/// Marks all resets counted in `state` as handled, because a gateway that has just joined has no tasks for
/// them to abort.
pub(super) fn start_at(shared: &Shared, state: &State) {
    *shared.aborts_seen.lock() = state.aborts;
    shared.local.aborts.store(state.aborts, Ordering::SeqCst);
}

/// Propagates a local reset or CLEAR TASK SET to the other gateways, and blocks until each has acknowledged
/// it or is blocklisted.
pub(super) fn publish(shared: &Shared, abort: Abort) -> Result<()> {
    if shared.config.gateway.is_none() {
        return Ok(());
    }
    let (link, mut seen) = (shared.link()?, shared.aborts_seen.lock());
    let state = link.update(|state| {
        state.aborts += 1;
        if abort == Abort::Reset {
            state.last_reset = state.aborts;
        }
        Ok(())
    })?;
    if *seen + 1 == state.aborts {
        *seen = state.aborts;
    }
    drop(seen);
    run_blocking(wait_for_members(&*link, |beat| beat.aborts >= state.aborts))
}

/// Applies the other gateways' resets and CLEAR TASK SETs to the local logical unit.
pub(super) fn follow(shared: &Arc<Shared>, state: &State) {
    let count = state.aborts;
    let Some(mut seen) = shared.aborts_seen.try_lock().filter(|seen| **seen < count) else { return };
    let abort = if state.last_reset > *seen { Abort::Reset } else { Abort::ClearTaskSet };
    *seen = count;
    let for_confirm = shared.clone();
    let confirm = move || {
        for_confirm.local.aborts.fetch_max(count, Ordering::SeqCst);
        for_confirm.heartbeat.wake();
    };
    match shared.unit() {
        Some(unit) => unit.abort(abort, Box::new(confirm)),
        None => confirm(),
    }
}
