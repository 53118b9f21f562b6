//! Decides when and at which portal to reconnect. A state machine without I/O or a clock.
//!
//! * The first attempt after a session loss waits for Time2Wait (RFC 7143 §13.15), which may be negotiated to
//!   0.
//! * Portals are tried round-robin. The delay is a sixteenth of the outage so far, clamped between
//!   [`ReconnectLimits::pause_min`] and [`ReconnectLimits::pause_max`]. Recovery is thus noticed quickly, and
//!   a long outage causes little traffic. A pending attempt does not delay the next one, because packets sent
//!   during an outage get no reply when it ends.
//! * Reconnecting stops if the target repeatedly closes sessions right after login. The likely cause is
//!   another machine with the same initiator name and ISID, so that each login evicts the other's session
//!   (session reinstatement, RFC 7143 §6.3.5). The count restarts if the target was unreachable in between,
//!   as in a restart or with a flapping network.

use std::time::{Duration, Instant};

/// Backoff and retry limits for reconnecting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReconnectLimits {
    /// Initial delay between attempts.
    pub pause_min: Duration,
    /// Maximum delay between attempts.
    pub pause_max: Duration,
    /// If the target closes a session within this time after login, the session is assumed to have been
    /// evicted by another login with the same initiator name and ISID.
    pub short_session: Duration,
    /// Stop reconnecting if the target stays reachable but closes this many consecutive sessions, each within
    /// `short_session` of its login. 0 means no limit.
    pub short_sessions_max: u32,
}

impl Default for ReconnectLimits {
    fn default() -> Self {
        Self {
            pause_min: Duration::from_millis(5),
            pause_max: Duration::from_secs(1),
            short_session: Duration::from_secs(1),
            short_sessions_max: 5,
        }
    }
}

/// Describes the loss of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The target closed the session, as opposed to a timeout or a local decision.
    pub by_target: bool,
    /// Delay before the next login.
    pub time2wait: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Up { since: Instant },
    Down { since: Instant, next: Instant },
    Stopped,
}

/// The reconnect schedule for a target's portals.
#[derive(Clone, Debug)]
pub struct Reconnect {
    limits: ReconnectLimits,
    portals: usize,
    turn: usize,
    state: State,
    short_sessions: u32,
    /// The portal of the last session.
    last: usize,
}

impl Reconnect {
    /// Creates a schedule in the disconnected state. `portals` is the number of portals; 0 is treated as 1.
    #[must_use]
    pub fn new(limits: ReconnectLimits, portals: usize, now: Instant) -> Self {
        let state = State::Down { since: now, next: now };
        Self { limits, portals: portals.max(1), turn: 0, state, short_sessions: 0, last: 0 }
    }

    /// Returns the index of the portal to try now, if an attempt is due.
    pub fn poll_try(&mut self, now: Instant) -> Option<usize> {
        let State::Down { since, next } = self.state else { return None };
        if next > now {
            return None;
        }
        let passed = now.saturating_duration_since(since) / 16;
        // Divide the retry interval by the number of portals, so that all portals are tried within one
        // interval.
        let share = u32::try_from(self.portals).unwrap_or(u32::MAX);
        let pause = passed.clamp(self.limits.pause_min, self.limits.pause_max) / share;
        self.state = State::Down { since, next: now + pause };
        let portal = self.turn % self.portals;
        self.turn = self.turn.wrapping_add(1);
        Some(portal)
    }

    /// When the next attempt is due.
    #[must_use]
    pub const fn poll_time(&self) -> Option<Instant> {
        match self.state {
            State::Down { next, .. } => Some(next),
            _ => None,
        }
    }

    /// Whether reconnecting has stopped because the target kept closing sessions right after login.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.state == State::Stopped
    }

    /// Records that a session was established at `portal`.
    pub fn handle_up(&mut self, portal: usize, now: Instant) {
        // Start the next reconnect with this portal, because it has just worked.
        (self.turn, self.last) = (portal, portal);
        self.state = State::Up { since: now };
    }

    /// Handles the loss of the session, and schedules the first reconnect attempt.
    pub fn handle_loss(&mut self, loss: Loss, now: Instant) {
        let State::Up { since } = self.state else { return };
        let short = loss.by_target && now.saturating_duration_since(since) < self.limits.short_session;
        self.short_sessions = if short { self.short_sessions + 1 } else { 0 };
        if !loss.by_target {
            // The portal stopped responding, so try another one first.
            self.turn = self.turn.wrapping_add(1);
        }
        let next = now + loss.time2wait;
        self.state = State::Down { since: next, next };
        self.stop_if_evicted();
    }

    /// Makes the next connection attempt use `portal`.
    pub(crate) const fn prefer(&mut self, portal: usize) {
        self.turn = portal;
    }

    /// Records that `portal` is unreachable. If the last session used this portal, it probably ended because
    /// of an outage, not because another login evicted it, so the count of short-lived sessions is reset.
    pub const fn handle_absence(&mut self, portal: usize) {
        if portal == self.last {
            self.short_sessions = 0;
        }
    }

    /// Records a failed login at a reachable portal. The next attempt waits for at least `pause_min`.
    /// `thrown_out` means that the target accepted the login but closed the session before it could be used.
    pub fn handle_failure(&mut self, thrown_out: bool, now: Instant) {
        if let State::Down { since, next } = self.state {
            self.state = State::Down { since, next: next.max(now + self.limits.pause_min) };
            self.short_sessions += u32::from(thrown_out);
            self.stop_if_evicted();
        }
    }

    fn stop_if_evicted(&mut self) {
        if self.limits.short_sessions_max > 0 && self.short_sessions >= self.limits.short_sessions_max {
            self.state = State::Stopped;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const BY_TARGET: Loss = Loss { by_target: true, time2wait: Duration::ZERO };

    /// Returns a `Reconnect` that has just lost its session, and the time of the loss.
    fn lost(portals: usize, loss: Loss) -> (Reconnect, Instant) {
        let now = Instant::now();
        let mut reconnect = Reconnect::new(ReconnectLimits::default(), portals, now);
        reconnect.handle_up(0, now);
        let lost = now + MS * 5000;
        reconnect.handle_loss(loss, lost);
        (reconnect, lost)
    }

    /// Returns the time and portal index of each connection attempt until the time `end`.
    fn tries(mut reconnect: Reconnect, end: Instant) -> Vec<(Instant, usize)> {
        let mut all = Vec::new();
        while let Some(at) = reconnect.poll_time().filter(|&at| at <= end) {
            all.push((at, reconnect.poll_try(at).unwrap()));
            assert_eq!(reconnect.poll_try(at), None, "two attempts were due at the same time");
        }
        all
    }

    /// The delay is at most 1/16 of the time since the disconnect. That limit is clamped to between 5 ms and
    /// 1 s.
    #[test]
    fn retry_delay_is_bounded_by_a_fraction_of_outage_duration() {
        let (reconnect, lost) = lost(1, BY_TARGET);
        let tries = tries(reconnect, lost + MS * 120_000);
        assert_eq!(tries[0].0, lost, "the first attempt was delayed");
        for away in (1..60_000).step_by(7) {
            let back = lost + MS * away;
            let next = tries.iter().find(|(at, _)| *at >= back).unwrap().0;
            let most = (MS * away / 16).clamp(MS * 5, MS * 1000);
            assert!(next - back <= most, "retry was late after a {away} ms outage: {:?}", next - back);
        }
        // After a one-second outage, the next attempt comes within 63 ms.
        let next = tries.iter().find(|(at, _)| *at >= lost + MS * 1000).unwrap().0;
        assert!(next - lost <= MS * 1063);
    }

    #[test]
    fn attempts_are_rate_limited_during_a_long_outage() {
        let (reconnect, lost) = lost(1, BY_TARGET);
        let count = |seconds: u32| tries(reconnect.clone(), lost + MS * 1000 * seconds).len();
        assert!(count(1) < 80, "{}", count(1));
        assert!(count(3600) < 3800, "{}", count(3600));
    }

    #[test]
    fn portals_are_tried_in_turn_starting_with_the_last_used() {
        let now = Instant::now();
        let mut reconnect = Reconnect::new(ReconnectLimits::default(), 3, now);
        reconnect.handle_up(1, now);
        reconnect.handle_loss(BY_TARGET, now + MS * 5000);
        let order: Vec<_> = tries(reconnect, now + MS * 5012).into_iter().map(|(_, portal)| portal).collect();
        assert_eq!(order[..6], [1, 2, 0, 1, 2, 0]);
    }

    #[test]
    fn first_attempt_waits_for_time2wait() {
        let (reconnect, lost) = lost(1, Loss { by_target: true, time2wait: MS * 2000 });
        assert_eq!(tries(reconnect, lost + MS * 2004), [(lost + MS * 2000, 0)]);
    }

    #[test]
    fn reconnecting_stops_only_if_target_keeps_closing_new_sessions() {
        let limits = ReconnectLimits::default();
        let sessions = |length: Duration, loss: Loss| {
            let mut now = Instant::now();
            let mut reconnect = Reconnect::new(limits, 1, now);
            for _ in 0..limits.short_sessions_max {
                assert!(!reconnect.is_stopped());
                reconnect.handle_up(0, now);
                now += length;
                reconnect.handle_loss(loss, now);
            }
            reconnect.is_stopped()
        };
        assert!(sessions(MS * 999, BY_TARGET));
        assert!(!sessions(MS * 1000, BY_TARGET), "reconnecting stopped after long-lived sessions");
        let (mut reconnect, lost) = lost(1, BY_TARGET);
        (0..100).for_each(|_| reconnect.handle_failure(false, lost));
        assert!(!reconnect.is_stopped(), "reconnecting stopped after refused logins");
        (0..limits.short_sessions_max).for_each(|_| reconnect.handle_failure(true, lost));
        assert!(reconnect.is_stopped(), "reconnecting continued after repeated evictions");
        assert!(!sessions(MS, Loss { by_target: false, ..BY_TARGET }), "stopped after network failures");
        for (absent, stops) in [(0, false), (1, true)] {
            let mut reconnect = Reconnect::new(limits, 2, lost);
            for _ in 0..limits.short_sessions_max * 2 {
                reconnect.handle_up(0, lost);
                reconnect.handle_loss(BY_TARGET, lost + MS);
                reconnect.handle_absence(absent);
            }
            assert_eq!(reconnect.is_stopped(), stops, "portal {absent} was unreachable after each session");
        }
        let mut now = Instant::now();
        let mut reconnect = Reconnect::new(limits, 1, now);
        for session in 0..50 {
            reconnect.handle_up(0, now);
            now += if session % 4 == 0 { MS * 1500 } else { MS };
            reconnect.handle_loss(BY_TARGET, now);
        }
        assert!(!reconnect.is_stopped(), "a long-lived session did not reset the count of short sessions");
    }
}
