//! Keeps slow calls off the event loops, where they would run one at a time and delay other connections.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// After a slow call, the number of attempts to skip is this constant times the ratio of the call's duration
/// to the time limit.
const SKIPS_PER_LIMIT: u32 = 16;
const SKIPS_MAX: u32 = 1024;

/// The number of attempts that are still to be skipped.
#[derive(Debug, Default)]
pub(super) struct Skips(AtomicU32);

impl Skips {
    pub(super) fn set(&self, count: u32) {
        self.0.store(count, Ordering::Relaxed);
    }

    pub(super) fn any(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }

    /// Whether to skip this attempt.
    pub(super) fn take(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |skips| skips.checked_sub(1)).is_ok()
    }
}

/// The backoff state of one kind of call on one LUN.
#[derive(Debug)]
pub(super) struct Backoff {
    limit: Duration,
    skips: Skips,
}

impl Backoff {
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, skips: Skips::default() }
    }

    pub(super) fn is_skipping(&self) -> bool {
        self.skips.any()
    }

    /// Runs `call`, or returns `None` if a recent call exceeded the time limit.
    pub(super) fn attempt<T>(&self, call: impl FnOnce() -> T) -> Option<T> {
        if self.skips.take() {
            return None;
        }
        let start = Instant::now();
        let result = call();
        self.record(start.elapsed());
        Some(result)
    }

    fn record(&self, time: Duration) {
        if time >= self.limit {
            let skips = time.as_nanos() * u128::from(SKIPS_PER_LIMIT) / self.limit.as_nanos();
            self.skips.set(skips.try_into().unwrap_or(SKIPS_MAX).min(SKIPS_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_with_call_duration() {
        let backoff = Backoff::new(Duration::from_secs(60));
        for (seconds, skips) in [(59, 0), (60, 16), (600, 160), (1 << 40, 1024)] {
            backoff.record(Duration::from_secs(seconds));
            assert_eq!((0..2000).take_while(|_| backoff.attempt(|| ()).is_none()).count(), skips);
        }
    }
}
