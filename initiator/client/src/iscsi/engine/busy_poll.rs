//! Busy polling: a session that has sent its only command polls its sockets briefly before it sleeps. So does
//! an NBD export that has sent its only reply.
//!
//! A nearby target answers from its cache in less time than a sleeping thread needs to wake. Three rules keep
//! the cost low:
//!
//! * A session with several commands never polls, because their responses hide each other's wake-ups.
//! * After a miss (a poll without a response in time), the session skips the next 1, 2, 4 ... polls. A distant
//!   target, slow storage or a shared CPU therefore costs next to nothing.
//! * The task yields before each attempt, so other tasks do not wait for it. That is cheap only on a
//!   runtime with one thread, so sessions on others never poll.

use std::time::{Duration, Instant};

use crate::limits::{BUSY_POLL_SKIPS_MAX, BUSY_POLL_TIME};

/// The polling state of one session.
#[derive(Debug, Default)]
pub(crate) struct BusyPoll {
    /// Polls still to skip.
    skips: u32,
    /// Polls to skip after the last miss, or 0 after a hit.
    backoff: u32,
}

impl BusyPoll {
    /// Whether to poll for the command that is being sent. Call it once for each.
    pub(crate) const fn is_due(&mut self) -> bool {
        let is_due = self.skips == 0;
        self.skips = self.skips.saturating_sub(1);
        is_due
    }

    /// Repeats `attempt` until it returns a value, or for [`BUSY_POLL_TIME`]. Cancel-safe.
    pub(crate) async fn run<T>(&mut self, attempt: impl FnMut() -> Option<T>) -> Option<T> {
        self.run_for(BUSY_POLL_TIME, attempt).await
    }

    async fn run_for<T>(&mut self, time: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
        // Not tokio's clock, which tests can pause.
        let until = Instant::now() + time;
        loop {
            tokio::task::yield_now().await;
            if Instant::now() >= until {
                self.backoff = (self.backoff * 2).clamp(1, BUSY_POLL_SKIPS_MAX);
                self.skips = self.backoff;
                return None;
            }
            if let Some(found) = attempt() {
                self.backoff = 0;
                return Some(found);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    /// Simulates commands that are answered late. Returns `P` for each that was polled, and `.` for the others.
    async fn misses(busy_poll: &mut BusyPoll, commands: usize) -> String {
        let mut polls = String::new();
        for _ in 0..commands {
            let is_due = busy_poll.is_due();
            if is_due {
                assert_eq!(busy_poll.run(|| None::<()>).await, None);
            }
            polls.push(if is_due { 'P' } else { '.' });
        }
        polls
    }

    #[tokio::test]
    async fn polling_backs_off_until_a_response_is_in_time() {
        let mut busy_poll = BusyPoll::default();
        assert_eq!(misses(&mut busy_poll, 18).await, "P.P..P....P.......");
        let later = misses(&mut busy_poll, 20_000).await;
        assert!((20..30).contains(&later.matches('P').count()), "{later}");
        while !busy_poll.is_due() {}
        assert_eq!(busy_poll.run_for(LONG, || Some(7)).await, Some(7));
        assert_eq!(misses(&mut busy_poll, 4).await, "P.P.");
    }

    #[tokio::test]
    async fn other_tasks_run_during_a_poll() {
        let other = tokio::spawn(async {});
        assert_eq!(BusyPoll::default().run_for(LONG, || other.is_finished().then_some(())).await, Some(()));
    }
}
