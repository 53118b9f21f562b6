//! Rate-limits one kind of log message, so that a peer or a failing disk cannot fill the log.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::limits::LOG_LINES_PER_MINUTE_MAX;

const MINUTE: Duration = Duration::from_secs(60);

/// A rate limiter for one kind of log message.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    begun: Option<Instant>,
    lines: u32,
    left_out: u64,
}

impl LogLimit {
    /// If a line may be logged now, returns the number of lines suppressed before it. A field whose value is `None`
    /// does not appear in the line.
    pub fn admit(&self, now: Instant) -> Option<Option<NonZeroU64>> {
        let mut minute = self.0.lock();
        if minute.begun.is_none_or(|begun| now.saturating_duration_since(begun) >= MINUTE) {
            (minute.begun, minute.lines) = (Some(now), 0);
        }
        if minute.lines == LOG_LINES_PER_MINUTE_MAX {
            minute.left_out += 1;
            return None;
        }
        minute.lines += 1;
        Some(NonZeroU64::new(std::mem::take(&mut minute.left_out)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_over_the_limit_are_suppressed_and_counted() {
        let (limit, start) = (LogLimit::default(), Instant::now());
        for _ in 0..LOG_LINES_PER_MINUTE_MAX {
            assert_eq!(limit.admit(start), Some(None));
        }
        assert_eq!([limit.admit(start), limit.admit(start + MINUTE / 2)], [None, None]);
        assert_eq!(
            [limit.admit(start + MINUTE), limit.admit(start + MINUTE)],
            [Some(NonZeroU64::new(2)), Some(None)]
        );
    }
}
