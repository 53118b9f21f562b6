//! Counts the failures of a group on this node, and decides between a local restart and a ban. Each ban is
//! twice as long as the last, so a group that fails everywhere moves less and less often.

use std::collections::VecDeque;
use std::time::Duration;

use super::Moment;
use crate::limits::{RESTART_PAUSE_MAX, RESTART_PAUSE_MIN, RETRY_AFTER_MAX};
use crate::node_daemon::settings::GroupSettings;

/// The reaction to a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Retry on this node, not before this time.
    Restart(Moment),
    /// The group is banned from this node until this time.
    GiveUp(Moment),
}

/// The failures of one group on one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failures {
    recent: VecDeque<Moment>,
    /// The number of bans since the group last stayed online for `restart_window`.
    given_up: u32,
    until: Option<Moment>,
}

impl Failures {
    pub(crate) fn record(&mut self, now: Moment, group: &GroupSettings) -> Verdict {
        self.recent.retain(|at| now.saturating_sub(*at) < group.restart_window);
        self.recent.push_back(now);
        let count = u32::try_from(self.recent.len()).unwrap_or(u32::MAX);
        if count <= group.restarts {
            // The first restart is immediate.
            let pause = count.checked_sub(2).map_or(Duration::ZERO, |n| doubled(RESTART_PAUSE_MIN, n));
            return Verdict::Restart(now + pause.min(RESTART_PAUSE_MAX));
        }
        Verdict::GiveUp(self.ban(now, group))
    }

    /// Bans the group from this node, and returns the time at which the ban expires.
    pub(crate) fn ban(&mut self, now: Moment, group: &GroupSettings) -> Moment {
        let until =
            now + doubled(group.retry_after, self.given_up).min(RETRY_AFTER_MAX.max(group.retry_after));
        self.recent.clear();
        self.given_up = self.given_up.saturating_add(1);
        self.until = Some(until);
        until
    }

    /// Whether a ban is in force.
    pub(crate) fn banned(&self, now: Moment) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Forgets all failures once the group has been online for `restart_window`.
    pub(crate) fn online_since(&mut self, since: Moment, now: Moment, group: &GroupSettings) {
        if now.saturating_sub(since) >= group.restart_window {
            *self = Self::default();
        }
    }
}

fn doubled(time: Duration, times: u32) -> Duration {
    time.saturating_mul(2_u32.saturating_pow(times.min(16)))
}
