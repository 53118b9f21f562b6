//! Lets replies accumulate while the server has a long queue, like the interrupt coalescing of a network card.
//!
//! A server sends each reply separately, and delivering a reply wakes three threads. Pausing until a fraction
//! of the queue has completed spreads that cost over several replies, while the rest of the queue keeps the
//! server busy.

use std::time::{Duration, Instant};

/// Minimum queue depth for delaying replies. At lower depths, latency matters more than throughput.
const IN_FLIGHT_MIN: usize = 12;
/// One pause waits for 1/`FRACTION` of the requests in flight to complete.
const FRACTION: u32 = 4;
/// The longest request whose reply is delayed. Longer reads would fill the socket and stall the server.
const REQUEST_LEN_MAX: u64 = 16 << 10;
/// The shortest pause. A shorter sleep would be dominated by timer slack (PR_SET_TIMERSLACK(2const)).
const PAUSE_MIN: Duration = Duration::from_micros(50);
const PAUSE_MAX: Duration = Duration::from_micros(300);
/// The number of replies over which their rate is measured.
const WINDOW: u32 = 64;

pub(super) struct Coalescing {
    window_start: Instant,
    replies: u32,
    /// The mean time between two replies in the last window.
    interval: Duration,
    is_short: bool,
}

impl Coalescing {
    pub(super) const fn new(now: Instant) -> Self {
        Self { window_start: now, replies: 0, interval: Duration::ZERO, is_short: false }
    }

    /// Counts the reply to a request of `len` bytes.
    pub(super) const fn count(&mut self, len: u64) {
        self.replies = self.replies.saturating_add(1);
        self.is_short = len <= REQUEST_LEN_MAX;
    }

    /// How long to wait before reading further replies.
    pub(super) fn pause(&mut self, now: Instant, in_flight: usize) -> Option<Duration> {
        if self.replies >= WINDOW {
            self.interval = (now - self.window_start) / self.replies;
            (self.window_start, self.replies) = (now, 0);
        }
        let pause = self.interval.saturating_mul(u32::try_from(in_flight).unwrap_or(u32::MAX)) / FRACTION;
        // Do not pause if replies arrive more than `PAUSE_MAX` apart, because none would accumulate.
        let gathers = self.is_short && in_flight >= IN_FLIGHT_MIN && self.interval < PAUSE_MAX;
        (gathers && pause >= PAUSE_MIN).then_some(pause.min(PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause in microseconds after a window of replies that came `interval` microseconds apart.
    fn pause(interval: u64, len: u64, in_flight: usize) -> Option<u128> {
        let start = Instant::now();
        let mut coalescing = Coalescing::new(start);
        (0..WINDOW).for_each(|_| coalescing.count(len));
        coalescing
            .pause(start + Duration::from_micros(interval) * WINDOW, in_flight)
            .map(|pause| pause.as_micros())
    }

    #[test]
    fn replies_are_coalesced_only_for_small_io_at_high_queue_depth() {
        assert_eq!(pause(30, 4096, 32), Some(240));
        assert_eq!(pause(100, 4096, 32), Some(300));
        assert_eq!(pause(30, 4096, 1), None);
        assert_eq!(pause(30, 1 << 20, 32), None);
        assert_eq!(pause(2, 4096, 32), None, "a fast server would run out of requests");
        assert_eq!(pause(5000, 4096, 32), None);
    }
}
