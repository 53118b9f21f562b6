//! Spaces out the retries of something that keeps failing.

use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_secs(2);
const DELAY_MAX: Duration = Duration::from_secs(60);

/// The delay before the next retry. The default value allows an immediate attempt.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    delay: Duration,
    until: Duration,
}

impl Backoff {
    pub(super) fn is_over(&self, now: Duration) -> bool {
        now >= self.until
    }

    /// Records a failure.
    pub(super) fn extend(&mut self, now: Duration) {
        self.delay = (self.delay * 2).clamp(DELAY_MIN, DELAY_MAX);
        self.until = now + self.delay;
    }
}
