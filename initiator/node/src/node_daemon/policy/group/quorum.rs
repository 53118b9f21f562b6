//! Resources with `needs_quorum`, such as a floating address. The target cannot fence them, so timeouts keep
//! them from running on two nodes at once:
//!
//! ```text
//! old node    view expires ── GRACE ── stop ─┤        or: daemon freezes ── keepalive ── its watchdog stops them ─┤
//! new node    view without the old node ── delay ──────── start
//! ```
//!
//! The old node's view expires before the others form theirs (docs/internals/membership.md). The rest of the group
//! starts without this delay.

use std::time::Duration;

use super::{Group, Stage};
use crate::cluster::keys::NodeId;
use crate::limits::{FENCE_SLACK, TICK};
use crate::node_daemon::policy::resources::Gate;
use crate::node_daemon::policy::{EventKind, Moment, Phase, ResourceState, Share, Situation};
use crate::node_daemon::settings::ClusterSettings;

/// How long `needs_quorum` resources keep running without quorum. This covers the brief gap between two
/// membership views.
const GRACE: Duration = TICK.saturating_mul(2);

/// The lower bound of `QuorumTimes::keepalive`. A shorter lease would expire between two renewals on a busy
/// node.
const KEEPALIVE_MIN: Duration = TICK.saturating_mul(5);

#[derive(Clone, Copy, Debug)]
pub(super) struct QuorumTimes {
    /// How long the guard process waits for a lease renewal while a `needs_quorum` resource runs. This
    /// roughly equals the heartbeat timeout after which the other nodes evict this node.
    keepalive: Duration,
    /// How long a node must have been absent before a `needs_quorum` resource starts elsewhere.
    delay: Duration,
}

impl QuorumTimes {
    pub(super) fn of(cluster: &ClusterSettings) -> Self {
        let view_lease = cluster.heartbeat * cluster.misses.saturating_sub(1);
        let keepalive = view_lease.max(KEEPALIVE_MIN);
        // `lag` is how long a frozen node's resources can keep running after the node is evicted. Add one
        // heartbeat interval, because the node may have renewed its watchdog lease between its last heartbeat
        // and the freeze.
        let lag = keepalive - view_lease + cluster.heartbeat;
        Self { keepalive, delay: lag.max(GRACE) + FENCE_SLACK }
    }
}

impl Group {
    /// The latest time at which the guard's lease may expire. It is limited only while a `needs_quorum`
    /// resource is active.
    pub(super) fn quorum_lease(&self) -> Moment {
        let runs =
            self.resources.gated.iter().any(|place| self.resources.state(*place) != ResourceState::Stopped);
        if runs { self.planned + self.quorum_times.keepalive } else { Moment::MAX }
    }

    /// Like [`Group::advance`], but also starts or stops the resources that have `needs_quorum` set. They are
    /// started only here, because the decision needs the current cluster membership in `situation`.
    pub(super) fn advance_with_quorum(&mut self, now: Moment, situation: &Situation) {
        if !situation.quorate && now.saturating_sub(self.quorate) >= GRACE {
            for place in self.resources.gated.clone() {
                let runs =
                    matches!(self.resources.state(place), ResourceState::Starting | ResourceState::Running);
                if runs && self.stage == Stage::Up {
                    self.emit(EventKind::Leaving, Some(place), "it needs quorum");
                }
            }
            self.resources.gate = Gate::Stop;
        } else if self.is_alone(now, situation) {
            self.resources.gate = Gate::Start;
        }
        self.advance(now);
        self.resources.gate = Gate::Keep;
    }

    /// Whether no other node runs the `needs_quorum` resources or could start them.
    fn is_alone(&self, now: Moment, situation: &Situation) -> bool {
        let is_stopped = |share: &Share, place: &usize| {
            share.resources.get(*place).is_none_or(|state| *state == ResourceState::Stopped)
        };
        let config = |node: NodeId| situation.members.get(&node).map(|report| report.config);
        let is_clear = |(node, share): (NodeId, &Share)| match share.phase {
            Phase::Away | Phase::Claiming => true,
            Phase::Starting | Phase::Online => false,
            // Under another configuration, the indices may refer to other resources.
            Phase::Stopping if config(node) != config(self.me) => {
                (0..share.resources.len()).all(|place| is_stopped(share, &place))
            }
            Phase::Stopping => self.resources.gated.iter().all(|place| is_stopped(share, place)),
        };
        situation.quorate
            && situation.complete
            && self.absent.values().all(|since| now.saturating_sub(*since) >= self.quorum_times.delay)
            && self.others(situation).into_iter().all(is_clear)
    }
}
