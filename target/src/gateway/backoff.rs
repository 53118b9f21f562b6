//! Spaces out the retries of something that keeps failing.

use std::time::{Duration, Instant};

const DELAY_MIN: Duration = Duration::from_secs(2);
const DELAY_MAX: Duration = Duration::from_secs(60);

/// The default allows an attempt at once.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    delay: Duration,
    until: Option<Instant>,
}

impl Backoff {
    pub(super) fn is_over(&self) -> bool {
        self.until.is_none_or(|until| Instant::now() >= until)
    }

    /// Records a failure.
    pub(super) fn extend(&mut self) {
        self.delay = (self.delay * 2).clamp(DELAY_MIN, DELAY_MAX);
        self.until = Some(Instant::now() + self.delay);
    }
}
