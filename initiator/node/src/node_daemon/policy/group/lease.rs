//! The lease, which keeps a group's resources from running on two nodes. The target fences only the LUNs.
//!
//! ```text
//! old node   last renewal ── duration ── suspend, stop ── its guard kills what has not begun to stop ─┤
//! new node          claim ── duration, margin ── start what is suspended ── FENCE_SLACK ── start the rest
//! ```
//!
//! Both kinds of renewal precede the successor's claim. The target confirms no check that is sent after it,
//! and the old node's view expires before the others form one without it (docs/internals/membership.md).
//! A *later* view proves nothing, so after a gap in quorum the target must confirm the claim first. Nor does a view
//! beside which another configuration can have one (`outsiders`).
//!
//! Shared groups have no single owner, and no lease.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::{Group, Stage};
use crate::cluster::keys::NodeId;
use crate::limits::{FENCE_SLACK, TICK};
use crate::node_daemon::policy::resources::Gate;
use crate::node_daemon::policy::{Eligibility, EventKind, Moment, Phase, ResourceState, Share, Situation};
use crate::node_daemon::settings::{ClusterSettings, Isolated, OnExpiry, ResourceSettings};

/// How long `needs_quorum` resources keep running without quorum. This covers the brief gap between two
/// membership views.
const GRACE: Duration = TICK.saturating_mul(2);

/// What a group's guard does unless the daemon sends later times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Lease {
    /// When it suspends the resources' processes.
    pub suspend_at: Moment,
    /// When it kills them, and stops the resources.
    pub kill_at: Moment,
}

impl Lease {
    /// A lease that suspends nothing.
    pub const fn until(kill_at: Moment) -> Self {
        Self { suspend_at: Moment::MAX, kill_at }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct LeaseState {
    duration: Duration,
    /// The time from the last renewal until the guard ends resources that cannot be suspended. It exceeds
    /// `duration`, so that a running daemon can stop them without killing the group.
    keepalive: Duration,
    renewed: Moment,
    is_expired: bool,
    /// The latest period in which this node had quorum, and no other member was after the LUNs.
    unopposed: Option<RangeInclusive<Moment>>,
    /// When this node decided to claim.
    asked: Moment,
    /// Whether a node that may run the group was absent then.
    has_rivals: bool,
    /// The time and the epoch of this node's claim, if an absent node's lease may have outlasted it.
    fenced: Option<(Moment, u32)>,
    /// The length of the fenced node's lease, if it is longer than this node's.
    longer_duration: Option<Duration>,
    /// The latest claim that was seen online. All earlier leases had expired by then.
    settled: Option<(NodeId, u32)>,
    /// The epoch of a claim whose resources have ended, as have those of all earlier claims.
    vacated: Option<u32>,
    /// Another member reports a resource that cannot be suspended and has not stopped.
    is_active_elsewhere: bool,
    /// Another member may have a copy of a resource from a migration.
    is_received_elsewhere: bool,
}

impl LeaseState {
    pub(super) fn new(cluster: &ClusterSettings) -> Self {
        let duration = cluster.lease();
        let view_lease = cluster.heartbeat * cluster.misses.saturating_sub(1);
        Self { duration, keepalive: view_lease.max(duration + GRACE), ..Self::default() }
    }

    pub(super) fn renew(&mut self, at: Moment) {
        self.renewed = self.renewed.max(at);
    }

    fn end(&self) -> Moment {
        self.renewed + self.duration
    }

    /// Ends the wait if this node's claim directly follows one that is known to have ended.
    fn skip_needless_wait(&mut self) {
        self.fenced.take_if(|(_, epoch)| self.vacated.is_some_and(|last| Some(last) == epoch.checked_sub(1)));
    }

    /// When the predecessor's resources of this kind can no longer be active.
    fn clear_at(&self, kind: OnExpiry) -> Moment {
        let duration = self.longer_duration.unwrap_or(self.duration);
        // Whatever the timers, `keepalive` is less than twice the lease.
        let keepalive = self.longer_duration.map_or(self.keepalive, |duration| duration * 2);
        match (self.fenced, kind) {
            (None, _) | (_, OnExpiry::Continue) => Moment::ZERO,
            // The margin covers clock drift, and the time that suspending takes.
            (Some((at, _)), OnExpiry::Suspend) => at + duration + duration / 5,
            (Some((at, _)), OnExpiry::Stop) => at + keepalive + FENCE_SLACK,
        }
    }
}

impl Group {
    /// The lease for the group's guard.
    pub fn lease(&self) -> Lease {
        let mut lease = Lease::until(self.self_fence_at());
        if self.departures.has_handed_over() {
            return lease;
        }
        if self.is_leased() {
            lease.suspend_at = self.lease.end();
        }
        // The guard could do no more for a resource whose `stop` is already running.
        let is_active = |state| !matches!(state, ResourceState::Stopped | ResourceState::Stopping);
        if self.unsuspendable().any(|place| is_active(self.resources.state(place))) {
            lease.kill_at = lease.kill_at.min(self.lease.renewed + self.lease.keepalive);
        }
        lease
    }

    /// When the node gives up a group for which it has neither quorum nor a confirmed claim.
    pub(super) fn self_fence_at(&self) -> Moment {
        let proof = match self.spec.isolated {
            Isolated::Run => self.quorate.max(self.confirmed),
            Isolated::Stop => self.quorate,
        };
        proof + self.self_fence
    }

    /// When the next wait for the predecessor's lease ends, and `plan` should be called.
    pub(crate) fn next_start(&self) -> Option<Moment> {
        self.clear_times().filter(|at| *at > self.planned).min()
    }

    /// The epoch of this node's claim, once no resource of an earlier claim can be active.
    pub fn sole_claim(&self, now: Moment) -> Option<u32> {
        self.epoch.filter(|_| self.stage == Stage::Up && self.clear_times().all(|at| now >= at))
    }

    fn clear_times(&self) -> impl Iterator<Item = Moment> {
        self.spec.resources.iter().map(|resource| self.lease.clear_at(self.on_expiry(resource)))
    }

    fn on_expiry(&self, resource: &ResourceSettings) -> OnExpiry {
        if self.spec.is_shared() { OnExpiry::Continue } else { resource.on_expiry() }
    }

    fn is_leased(&self) -> bool {
        (self.epoch.is_some() || self.stage == Stage::Receiving)
            && !self.departures.has_handed_over()
            && self.spec.resources.iter().any(|resource| self.on_expiry(resource) != OnExpiry::Continue)
    }

    /// The indices of the resources that are stopped when the lease expires.
    fn unsuspendable(&self) -> impl Iterator<Item = usize> {
        (0..self.spec.resources.len())
            .filter(|place| self.on_expiry(&self.spec.resources[*place]) == OnExpiry::Stop)
    }

    pub(super) fn gate(&self, now: Moment, resource: &ResourceSettings) -> Gate {
        let kind = self.on_expiry(resource);
        // Stop only on the evidence of the last `plan`, since the next may renew the lease.
        let without_quorum =
            (resource.needs_quorum && self.quorate < self.planned).then(|| self.planned - self.quorate);
        match kind {
            OnExpiry::Continue => Gate::Start,
            _ if without_quorum >= Some(GRACE) => Gate::Stop("it needs quorum"),
            OnExpiry::Stop if self.planned >= self.lease.end() => Gate::Stop("the lease has expired"),
            OnExpiry::Stop if self.lease.is_active_elsewhere || without_quorum.is_some() => Gate::Keep,
            _ if self.lease.is_received_elsewhere => Gate::Keep,
            _ if (self.lease.clear_at(kind)..self.lease.end()).contains(&now) => Gate::Start,
            _ => Gate::Keep,
        }
    }

    /// Records the decision to claim the LUNs.
    pub(super) fn request_lease(&mut self, now: Moment) {
        self.lease.asked = now;
        self.lease.has_rivals = !self.absent.is_empty();
        self.lease.longer_duration = None;
    }

    /// Renews the lease of a migration's destination, which has quorum together with the source. The source offers
    /// the group only when all earlier leases have ended, and its own ends with the handover.
    pub(super) fn renew_as_destination(&mut self, now: Moment) {
        self.request_lease(now);
        self.lease.has_rivals = false;
        self.lease.renew(now);
    }

    pub(super) fn has_lease_expired(&self, now: Moment) -> bool {
        now >= self.lease.end()
    }

    /// Records the length of the lease that the claim has cut off, as the LUN's claim record states it. A node
    /// with other timers has another one. Call it before [`Group::claimed`].
    pub fn fenced_lease(&mut self, duration: Duration) {
        if duration > self.lease.duration {
            self.lease.longer_duration = Some(duration);
            self.lease.has_rivals = true;
        }
    }

    /// Begins the lease of a new claim. The grant may be old news after a stall, so it counts from the request.
    pub(super) fn begin_lease(&mut self, now: Moment, epoch: u32) {
        self.lease.renewed = self.lease.asked;
        self.lease.is_expired = false;
        self.lease.fenced = self.lease.has_rivals.then_some((now, epoch));
        self.lease.skip_needless_wait();
    }

    /// Renews the lease by quorum, and logs when it expires or returns.
    pub(super) fn observe_lease(&mut self, now: Moment, situation: &Situation) {
        let others = self.others(situation);
        // The source of a migration is no rival, so that quorum renews the destination's lease from its claim on.
        let is_receiving = self.stage == Stage::Receiving;
        let epoch = if is_receiving { self.expected_epoch().checked_sub(1) } else { self.epoch };
        let is_rival = |share: &Share| share.phase == Phase::Claiming || share.epoch > epoch;
        let is_opposed = others.iter().any(|(_, share)| is_rival(share)) || self.may_share_quorum(situation);
        let lease = &mut self.lease;
        if is_opposed {
            lease.unopposed = None;
        } else if situation.quorate && situation.complete {
            // A gap this short cannot hide a view without this node whose new owner has left again.
            let recent = lease.unopposed.take().filter(|period| now < *period.end() + lease.keepalive);
            let since = recent.map_or(now, |period| *period.start());
            lease.unopposed = Some(since..=now);
            if lease.renewed >= since && !is_receiving {
                lease.renew(now);
            }
        }
        let is_expired = self.is_leased() && self.has_lease_expired(now);
        if std::mem::replace(&mut self.lease.is_expired, is_expired) != is_expired && self.stage == Stage::Up
        {
            if is_expired {
                self.emit(
                    EventKind::Suspended,
                    None,
                    "the lease has expired, so its resources are suspended",
                );
            } else {
                self.emit(EventKind::Resumed, None, "the lease is renewed");
            }
        }
        self.lease.is_active_elsewhere = self.is_active_elsewhere(situation);
        self.lease.is_received_elsewhere = others.iter().any(|(_, share)| share.is_receiving());
        self.observe_predecessor(situation);
    }

    /// Tracks whether the last owner is known to have ended its resources, which spares its successor the wait.
    fn observe_predecessor(&mut self, situation: &Situation) {
        let name = &self.spec.name;
        let online = situation.members.iter().filter_map(|(node, report)| {
            Some((*node, report.groups.get(name).filter(|share| share.phase == Phase::Online)?.epoch?))
        });
        self.lease.settled = online.max_by_key(|(_, epoch)| *epoch).or(self.lease.settled);
        let has_released = |(node, _): &(NodeId, u32)| {
            let report = situation.members.get(node).or_else(|| situation.departed.get(node));
            report.and_then(|report| report.groups.get(name)).is_some_and(|share| !share.phase.holds())
        };
        let released = self.lease.settled.filter(has_released).map(|(_, epoch)| epoch);
        let ended = situation.ended.iter().filter(|(group, _)| group == name).map(|(_, epoch)| *epoch);
        self.lease.vacated = ended.chain(released).max();
        self.lease.skip_needless_wait();
        // A restarted daemon is eligible only once it has stopped what its predecessor left.
        let is_idle =
            |(_, share): (NodeId, &Share)| share.phase == Phase::Away && share.fitness == Eligibility::Able;
        if situation.quorate && self.absent.is_empty() && self.others(situation).into_iter().all(is_idle) {
            self.lease.fenced = None;
        }
    }

    fn is_active_elsewhere(&self, situation: &Situation) -> bool {
        let config = |node: NodeId| situation.members.get(&node).map(|report| report.config);
        self.others(situation).into_iter().any(|(node, share)| {
            let is_active = |place: usize| {
                share.resources.get(place).is_some_and(|state| *state != ResourceState::Stopped)
            };
            match share.phase {
                Phase::Away | Phase::Claiming => false,
                Phase::Starting | Phase::Online => true,
                // Under another configuration, the indices may refer to other resources.
                Phase::Stopping if config(node) != config(self.me) => {
                    (0..share.resources.len()).any(is_active)
                }
                Phase::Stopping => self.unsuspendable().any(is_active),
            }
        })
    }
}
