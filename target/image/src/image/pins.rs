//! Pin counts for ranges that must not move in the file while I/O accesses them directly.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::environment::Access;

/// A shared array of pin counts.
#[derive(Clone, Debug)]
pub struct PinCounts(Arc<[AtomicUsize]>);

impl PinCounts {
    /// Creates `places` counters, all zero.
    #[must_use]
    pub fn new(places: usize) -> Self {
        Self((0..places).map(|_| AtomicUsize::new(0)).collect())
    }

    /// The counters of an image file. A read-only one needs none, because nothing in it moves.
    pub(super) fn of_file(places: usize, access: Access) -> Self {
        Self::new(if access == Access::ReadOnly { 0 } else { places })
    }

    /// Whether the pin counter at index `place` is non-zero. Pins can be dropped at any time, so a `true`
    /// result may be stale. A `false` result stays valid only while the caller prevents new pins.
    #[must_use]
    pub fn any(&self, place: usize) -> bool {
        self.0.get(place).is_some_and(|count| count.load(Ordering::Acquire) > 0)
    }

    pub(super) fn hold(&self, place: usize) -> PinGuard {
        if let Some(count) = self.0.get(place) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        PinGuard { pins: self.clone(), place }
    }
}

/// A pin, which decrements its counter on drop.
#[derive(Debug)]
pub(super) struct PinGuard {
    pins: PinCounts,
    place: usize,
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        if let Some(count) = self.pins.0.get(self.place) {
            count.fetch_sub(1, Ordering::Release);
        }
    }
}
