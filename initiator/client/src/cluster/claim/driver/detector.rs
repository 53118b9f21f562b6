//! Decides from samples of PRGENERATION that an owner's heartbeats have stopped. A state machine without I/O
//! or a clock.
//!
//! Time without heartbeats counts only while the target answers the standby promptly. A gap between two
//! samples means that the target or the standby stalled, and says nothing about the owner. A live owner that
//! is declared dead loses its claim, but cannot corrupt data, because the takeover fences it.

use std::time::{Duration, Instant};

/// A gap of this length between samples counts as an outage of the target, in which the owner's session may
/// have timed out ([`Timing::tight`](crate::iscsi::session::Timing::tight)).
const OUTAGE: Duration = Duration::from_millis(500);
/// Extra time for the LUN's owner to reconnect after a target outage: up to 1 s until its next connection
/// attempt, and 1 s for the login.
const RECONNECTION: Duration = Duration::from_secs(2);
/// The owner counts as reconnected after a target outage once PRGENERATION has changed this many times. One
/// change is not enough, because the target may still be processing heartbeats from before the outage.
const CHANGES_WHEN_CONNECTED: u8 = 3;

/// Monitors the heartbeats of one LUN owner, for the lifetime of one session. It initially allows the owner
/// extra time to reconnect, because the target may have just restarted.
#[derive(Debug)]
pub(super) struct FailureDetector {
    timeout: Duration,
    last: Option<(u32, Instant)>,
    silence: Duration,
    /// The number of PRGENERATION changes seen since the last target outage.
    changes: u8,
}

impl FailureDetector {
    pub(super) const fn new(timeout: Duration) -> Self {
        Self { timeout, last: None, silence: Duration::ZERO, changes: 0 }
    }

    /// The pause between two samples.
    pub(super) fn interval(&self) -> Duration {
        (self.timeout / 20).clamp(Duration::from_millis(20), Duration::from_millis(100))
    }

    /// Records a PRGENERATION value received at `now`. Returns whether the owner counts as dead.
    pub(super) fn sample(&mut self, generation: u32, now: Instant) -> bool {
        let Some((before, then)) = self.last.replace((generation, now)) else { return false };
        let gap = now.saturating_duration_since(then);
        if gap >= OUTAGE {
            (self.silence, self.changes) = (Duration::ZERO, 0);
        } else if generation == before {
            self.silence += gap.min(self.interval() * 2);
        } else {
            (self.silence, self.changes) = (Duration::ZERO, self.changes.saturating_add(1));
        }
        let allowance = if self.changes < CHANGES_WHEN_CONNECTED { RECONNECTION } else { Duration::ZERO };
        self.silence >= self.timeout.saturating_add(allowance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Run {
        detector: FailureDetector,
        now: Instant,
        generation: u32,
    }

    impl Run {
        /// Uses a timeout of 1 s, which gives a sampling interval of 50 ms.
        fn new() -> Self {
            let mut run = Self {
                detector: FailureDetector::new(Duration::from_secs(1)),
                now: Instant::now(),
                generation: u32::MAX - 1,
            };
            assert!(!run.after(0));
            run
        }

        fn connected() -> Self {
            let mut run = Self::new();
            run.beats(10);
            run
        }

        fn after(&mut self, millis: u64) -> bool {
            self.now += Duration::from_millis(millis);
            self.detector.sample(self.generation, self.now)
        }

        fn beats(&mut self, count: u32) {
            for _ in 0..count {
                self.generation = self.generation.wrapping_add(1);
                assert!(!self.after(50));
            }
        }

        /// Takes a sample every `gap` ms, and returns the time in ms until the owner is declared dead.
        fn verdict(&mut self, gap: u64) -> Option<u64> {
            (1..1000).find(|_| self.after(gap)).map(|samples| samples * gap)
        }
    }

    #[test]
    fn silent_owner_is_declared_dead_at_timeout() {
        assert_eq!(Run::connected().verdict(50), Some(1000));
    }

    #[test]
    fn each_heartbeat_restarts_the_timeout() {
        let mut run = Run::connected();
        for _ in 0..100 {
            assert!((0..19).all(|_| !run.after(50)));
            run.beats(1);
        }
    }

    #[test]
    fn new_standby_gives_owner_extra_time_to_reconnect() {
        assert_eq!(Run::new().verdict(50), Some(3000));
    }

    #[test]
    fn target_outage_restarts_the_timeout() {
        let mut run = Run::connected();
        assert!((0..19).all(|_| !run.after(50)));
        assert!(!run.after(60_000));
        assert_eq!(run.verdict(50), Some(3000));
    }

    /// The normal timeout applies again once three heartbeats have been seen.
    #[test]
    fn owner_gets_extra_time_to_reconnect_after_a_target_outage() {
        for (beats, verdict) in [(1, 3000), (2, 3000), (3, 1000)] {
            let mut run = Run::connected();
            assert!(!run.after(5000));
            run.beats(beats);
            assert_eq!(run.verdict(50), Some(verdict), "{beats}");
        }
    }

    #[test]
    fn long_gaps_between_polls_delay_declaring_the_owner_dead() {
        assert_eq!(Run::connected().verdict(400), Some(4000));
        assert_eq!(Run::connected().verdict(500), None);
    }

    #[test]
    fn maximum_timeout_does_not_overflow() {
        let mut run = Run { detector: FailureDetector::new(Duration::MAX), ..Run::new() };
        assert_eq!(run.verdict(50), None);
    }
}
