//! Flushes that nobody asked for.
//!
//! A format with tables keeps what is new in them in memory until a flush. A kill of the process would take writes with it that were
//! acknowledged, and an initiator that flushes only after it has come back hears that all is well. So what was written is stable soon,
//! whoever flushes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::in_place;
use super::media;
use super::unit::Unit;
use crate::device::MediaOp;

/// How long a change may be in memory only.
const DELAY: Duration = Duration::from_secs(1);

/// Whether somebody looks after a unit's disk. There is one at a time, however long a flush takes.
#[derive(Debug, Default)]
pub(super) struct Settling(AtomicBool);

impl Unit {
    /// To be called when the medium was changed, inside the runtime.
    pub(super) fn settle(self: &Arc<Self>) {
        if self.settling.0.load(Ordering::Relaxed) || self.settling.0.swap(true, Ordering::AcqRel) {
            return;
        }
        // Who removes the unit meanwhile closes its disk, and needs the file at once.
        let unit = Arc::downgrade(self);
        in_place::woke();
        tokio::spawn(async move {
            tokio::time::sleep(DELAY).await;
            let Some(unit) = unit.upgrade() else { return };
            let thread = unit.threads.take().await;
            tokio::task::spawn_blocking(move || {
                let failed = unit.disk.is_volatile() && !unit.flush_unasked();
                drop(thread);
                unit.settling.0.store(false, Ordering::Release);
                // What was changed while it was flushed. A disk that failed has told so, and tells the next who flushes.
                if !failed && unit.disk.is_volatile() {
                    unit.settle();
                }
            });
        });
    }

    fn flush_unasked(&self) -> bool {
        let (flushed, _) = media::run(self, None, MediaOp::Flush, Instant::now(), None);
        if let Err(error) = &flushed
            && let Some(left_out) = self.failures.admit(Instant::now())
        {
            tracing::error!(%error, lun = %self.health.label(), left_out, "what was written could not be made stable");
        }
        flushed.is_ok()
    }
}
