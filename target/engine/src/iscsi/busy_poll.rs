//! Busy polling: an idle connection polls its socket briefly before it sleeps.
//!
//! At queue depth 1, the next command arrives microseconds after a response, sooner than a sleeping task can
//! wake. Three rules keep the cost low:
//!
//! * After a miss (a poll that finds no data), the connection skips the next 1, 2, 4 ... polls, so an idle or
//!   distant peer costs nothing.
//! * No connection polls while another is active, since that one may need the same thread.
//! * After [`MAX_SPIN`], the task yields to its event loop.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Duration of one poll. A local initiator sends its next command within 15 to 30 microseconds.
const POLL_TIME: Duration = Duration::from_micros(50);

/// Time spent in consecutive polls after which the task yields.
const MAX_SPIN: Duration = Duration::from_micros(200);

/// Number of consecutive empty polls after which the backoff stops doubling.
const MISSES_MAX: u32 = 10;

/// Shared by a server's connections, so that each can detect whether it is the only active one.
#[derive(Debug)]
pub(super) struct Activity {
    /// Incremented whenever any connection is served.
    count: AtomicU64,
    /// Whether busy polling is enabled. It is disabled if there is only one event loop, because on a single
    /// CPU it would keep a local initiator from sending its next command.
    may_poll: bool,
}

impl Activity {
    /// Creates the state for a server with this many event loops.
    pub(super) const fn new(threads: usize) -> Self {
        Self { count: AtomicU64::new(0), may_poll: threads > 1 }
    }
}

/// The next action of an idle connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Poll the socket until this time, then call [`BusyPoll::polled`].
    Poll(Instant),
    /// Yield to other tasks, then try again.
    Yield,
    Sleep,
}

/// The polling state of one connection.
#[derive(Debug, Default)]
pub(super) struct BusyPoll {
    turn: u64,
    /// Polls still to skip.
    skips: u32,
    /// Consecutive polls that found nothing.
    misses: u32,
    /// Start of the current run of polls without a yield.
    since: Option<Instant>,
}

impl BusyPoll {
    /// Chooses the next action after the connection was served. `is_idle` means that all responses are sent.
    pub(super) fn next(&mut self, activity: &Activity, is_idle: bool, now: Instant) -> Next {
        let turn = activity.count.fetch_add(1, Ordering::Relaxed) + 1;
        let is_alone = turn == self.turn + 1;
        self.turn = turn;
        if !activity.may_poll || !is_idle || !is_alone {
            self.since = None;
            return Next::Sleep;
        }
        if self.skips > 0 {
            self.skips -= 1;
            return Next::Sleep;
        }
        let since = *self.since.get_or_insert(now);
        if now.saturating_duration_since(since) < MAX_SPIN {
            return Next::Poll(now + POLL_TIME);
        }
        self.since = None;
        Next::Yield
    }

    /// Records whether a poll found data.
    pub(super) fn polled(&mut self, found: bool) {
        if found {
            self.misses = 0;
        } else {
            self.since = None;
            self.skips = 1 << self.misses;
            self.misses = (self.misses + 1).min(MISSES_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MICRO: Duration = Duration::from_micros(1);

    /// Simulates `times` steps in which no poll finds data. Returns one character per step: `L` for a poll,
    /// `Y` for a yield and `.` for a sleep.
    fn all_misses(busy_poll: &mut BusyPoll, activity: &Activity, times: usize) -> String {
        let now = Instant::now();
        let mut step = || match busy_poll.next(activity, true, now) {
            Next::Poll(_) => {
                busy_poll.polled(false);
                'L'
            }
            Next::Yield => 'Y',
            Next::Sleep => '.',
        };
        (0..times).map(|_| step()).collect()
    }

    #[test]
    fn polling_backs_off_until_a_poll_finds_data() {
        let (activity, mut busy_poll) = (Activity::new(2), BusyPoll::default());
        assert_eq!(all_misses(&mut busy_poll, &activity, 18), "L.L..L....L.......");
        let later = all_misses(&mut busy_poll, &activity, 100_000);
        assert!(later.ends_with('.') && later.matches('L').count() < 110);
        while !matches!(busy_poll.next(&activity, true, Instant::now()), Next::Poll(_)) {}
        busy_poll.polled(true);
        assert_eq!(all_misses(&mut busy_poll, &activity, 4), "L.L.");
    }

    #[test]
    fn busy_polling_is_skipped_while_another_connection_is_active() {
        let now = Instant::now();
        let (activity, mut one, mut other) = (Activity::new(2), BusyPoll::default(), BusyPoll::default());
        assert_eq!(one.next(&activity, false, now), Next::Sleep);
        assert_eq!(one.next(&activity, true, now), Next::Poll(now + POLL_TIME));
        assert_eq!(other.next(&activity, true, now), Next::Sleep);
        assert_eq!(one.next(&activity, true, now), Next::Sleep);
        assert_eq!(one.next(&activity, true, now), Next::Poll(now + POLL_TIME));
        assert_eq!(BusyPoll::default().next(&Activity::new(1), true, now), Next::Sleep);
    }

    #[test]
    fn continuous_polling_yields_to_runtime() {
        let (activity, mut busy_poll, begin) = (Activity::new(2), BusyPoll::default(), Instant::now());
        let mut found_until = |micros: u32| {
            let next = busy_poll.next(&activity, true, begin + micros * MICRO);
            busy_poll.polled(true);
            next
        };
        for micros in [0, 50, 199] {
            assert_eq!(found_until(micros), Next::Poll(begin + micros * MICRO + POLL_TIME));
        }
        assert_eq!(found_until(200), Next::Yield);
        assert_eq!(found_until(201), Next::Poll(begin + 201 * MICRO + POLL_TIME));
    }
}
