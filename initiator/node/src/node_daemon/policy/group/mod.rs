//! One group on one node, from the claim to its release.
//!
//! ```text
//! Away ──Claim──> Claiming ──claimed──> Up ──> Down ──Release──> Releasing ──> Away
//!   ^───refused────┘                     └─Kill─> Killing ──────────^
//!
//! Away ──Expect──> Receiving ──claimed──> Up
//!                      └─Kill─> Killing
//! ```
//!
//! The caller executes the [`Action`]s and reports their results. It calls `Group::plan` after every change,
//! and several times a second.
//!
//! | file | |
//! |---|---|
//! | `plan` | reactions to the nodes' reports |
//! | `claims` | whether this node may claim the LUNs, and from whom |
//! | `outsiders` | absent nodes that this node's quorum says nothing about |
//! | `departure`, `arrival` | the two ends of a live migration |
//! | `luns` | events of the LUNs |
//! | `processes` | events of the resources |
//! | `cleanup` | probes at start-up, failed stops and blocks |
//! | `lease` | when resources may run, and how long a successor waits |
//! | `reload` | new settings, and nodes whose settings conflict with this node's |

mod arrival;
mod claims;
mod cleanup;
mod departure;
mod lease;
mod luns;
mod outsiders;
mod plan;
mod processes;
mod reload;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use self::arrival::Arrival;
use self::cleanup::Leftovers;
pub(crate) use self::cleanup::can_block;
pub use self::cleanup::{Cleaned, CleanupRequest, Consequence};
use self::departure::Departures;
pub use self::lease::Lease;
use self::lease::LeaseState;
use self::outsiders::Outsiders;
use self::reload::Pending;
use super::Moment;
use super::action::Action;
use super::desired_state::{LastClaim, Place};
use super::detour::RedirectState;
use super::failures::Failures;
use super::migration::MigrationFailure;
use super::names::Names;
use super::notice::{EventKind, GroupEvent};
use super::report::{Eligibility, Held, PAUSED, Phase, Share};
use super::resources::{Gate, ResourceState, Resources};
use crate::cluster::keys::NodeId;
use crate::node_daemon::settings::{ClusterSettings, GroupSettings, LunSettings, ResourceSettings};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Away,
    Claiming,
    /// The group is migrating to this node, which has no claim yet.
    Receiving,
    Up,
    Down,
    Killing {
        /// Whether to keep the claim and restart the resources afterwards.
        again: bool,
    },
    Releasing,
}

/// The state machine of one resource group on this node.
#[derive(Clone, Debug)]
pub struct Group {
    spec: Arc<GroupSettings>,
    /// See [`Share::luns`].
    luns: Vec<u32>,
    pending: Option<Pending>,
    /// Why another node's configuration keeps this node from claiming the group.
    conflict: Option<String>,
    me: NodeId,
    cluster: NonZeroU16,
    names: Names,
    self_fence: Duration,
    join_wait: Duration,
    lease: LeaseState,
    outsiders: Outsiders,
    /// The latest claim of another node that this one has learnt of. See [`Group::publish_claim`].
    observed_claim: Option<LastClaim>,
    first_planned_at: Option<Moment>,
    stage: Stage,
    epoch: Option<u32>,
    resources: Resources,
    leftovers: Leftovers,
    failures: Failures,
    /// A snapshot of `failures`, taken when the target last confirmed this node's claim. It is restored if
    /// the node loses the claim or the target loses writes, so that resource failures caused by the loss are
    /// not counted.
    failures_at_confirmation: Failures,
    pardons: Option<u32>,
    trouble: Option<String>,
    /// Whether there is a session to every LUN.
    path: bool,
    /// Why there is no session.
    no_path: Option<String>,
    suspended: bool,
    /// The time since which this node's I/O has been suspended although another node can reach the LUNs.
    stuck: Option<Moment>,
    detour: RedirectState,
    /// When the target last confirmed the claim.
    confirmed: Moment,
    /// When the daemon last stalled or the group was last killed unexpectedly. The claim may have been lost
    /// unnoticed at that time, so no resource starts until the target has confirmed it again.
    claim_uncertain_at: Moment,
    /// The time of the last `plan`.
    planned: Moment,
    /// When the node last had quorum.
    quorate: Moment,
    /// The existing claim on a LUN that prevents this node from claiming the group. This node publishes it,
    /// so that the claim's holder can allow preemption if it no longer uses the LUN.
    wants: Option<Held>,
    /// A leftover claim of this node that another node is waiting for. This node publishes it to allow the
    /// other node to preempt it.
    disowns: Option<Held>,
    /// The reservation key of the group's most recent holder other than this node, derived from that holder's
    /// report.
    seen: Option<Key>,
    /// The last other node that reported holding the group.
    last: Option<NodeId>,
    /// The group's previous holder, used to log "taken over from NODE". Unlike `last`, it is cleared when
    /// this node claims the group.
    predecessor: Option<NodeId>,
    /// The time since which each absent node has been missing.
    absent: BTreeMap<NodeId, Moment>,
    /// If the last claim was lost, when the target had last confirmed it.
    lost_after: Option<Moment>,
    /// The nodes that have been cluster members at any time since this daemon started.
    met: BTreeSet<NodeId>,
    /// The nodes that have reported a path to the LUNs at any time since this daemon started.
    seen_able: BTreeSet<NodeId>,
    /// Absent nodes that were fenced from a shared group.
    fenced: BTreeSet<NodeId>,
    claim_at: Moment,
    online: Option<Moment>,
    /// The failback candidate: a node with a higher preference for the group, and when it became eligible.
    better: Option<(NodeId, Moment)>,
    departures: Departures,
    arrival: Option<Arrival>,
    migration_failure: Option<MigrationFailure>,
    /// See [`DesiredState::stamp`](super::DesiredState::stamp).
    stamp: u32,
    /// The group's guest has powered itself off; see [`Group::take_power_off`].
    is_powered_off: bool,
    actions: VecDeque<Action>,
    notices: VecDeque<GroupEvent>,
}

impl Group {
    /// Creates a group that is not running on this node.
    pub fn new(cluster: &ClusterSettings, spec: Arc<GroupSettings>, me: NodeId) -> Self {
        Self {
            resources: Resources::new(&spec.resources),
            leftovers: Leftovers::default(),
            luns: spec.luns.iter().map(LunSettings::checksum).collect(),
            pending: None,
            conflict: None,
            spec,
            me,
            cluster: cluster.tag,
            names: Names::of(cluster),
            self_fence: cluster.self_fence,
            join_wait: cluster.join_wait,
            lease: LeaseState::new(cluster),
            outsiders: Outsiders::new(cluster),
            observed_claim: None,
            first_planned_at: None,
            stage: Stage::Away,
            epoch: None,
            failures: Failures::default(),
            failures_at_confirmation: Failures::default(),
            pardons: None,
            trouble: None,
            path: false,
            no_path: None,
            suspended: false,
            stuck: None,
            detour: RedirectState::default(),
            confirmed: Moment::ZERO,
            claim_uncertain_at: Moment::ZERO,
            planned: Moment::ZERO,
            quorate: Moment::ZERO,
            wants: None,
            disowns: None,
            seen: None,
            last: None,
            predecessor: None,
            absent: BTreeMap::new(),
            lost_after: None,
            met: BTreeSet::new(),
            seen_able: BTreeSet::new(),
            fenced: BTreeSet::new(),
            claim_at: Moment::ZERO,
            online: None,
            better: None,
            departures: Departures::default(),
            arrival: None,
            migration_failure: None,
            stamp: 0,
            is_powered_off: false,
            actions: VecDeque::new(),
            notices: VecDeque::new(),
        }
    }

    pub const fn spec(&self) -> &Arc<GroupSettings> {
        &self.spec
    }

    /// Builds the group's entry in this node's report.
    pub fn share(&self, now: Moment) -> Share {
        let phase = match self.stage {
            Stage::Away if self.leftovers.is_blocking() => Phase::Stopping,
            Stage::Away | Stage::Receiving => Phase::Away,
            Stage::Claiming => Phase::Claiming,
            Stage::Up if self.departures.has_handed_over() => Phase::Stopping,
            Stage::Up if self.resources.all(ResourceState::Running) || self.departures.is_active() => {
                Phase::Online
            }
            Stage::Up | Stage::Killing { again: true } => Phase::Starting,
            Stage::Down | Stage::Killing { again: false } | Stage::Releasing => Phase::Stopping,
        };
        let fitness = match () {
            () if self.failures.banned(now) || self.leftovers.trouble().is_some() => Eligibility::Failed,
            () if self.is_retiring() || (self.conflict.is_some() && !phase.holds()) => Eligibility::NoPath,
            // A node that holds the group stays eligible even without a path to the LUNs. `handle_lost_path`
            // decides when it gives up the group.
            () if !self.path && !phase.holds() => Eligibility::NoPath,
            // Report this node as ineligible while it is stopping leftover resources. Otherwise a healthy
            // node could give up the group for this one, and a failed stop here would then keep the group
            // from starting anywhere.
            () if self.leftovers.cleaning => Eligibility::NoPath,
            () => Eligibility::Able,
        };
        let paused = (self.suspended && self.epoch.is_some()).then(|| PAUSED.to_owned());
        let cleaning =
            self.leftovers.cleaning.then(|| "looking for resources that are still active".to_owned());
        let no_path = self.no_path.as_ref().filter(|_| self.is_away());
        let conflict = self.conflict.as_ref().filter(|_| !phase.holds());
        let outsider = self.outsider_trouble();
        let retiring = self.is_retiring().then(|| reload::RETIRING.to_owned());
        Share {
            luns: self.luns.clone(),
            obstacle: None,
            migration: self.departures.report().or(self.arrival.map(Arrival::report)),
            migration_failure: self.migration_failure.clone(),
            phase,
            fitness,
            epoch: self.epoch,
            wants: self.wants,
            disowns: self.disowns,
            resources: if phase.holds() { self.reported_states() } else { Vec::new() },
            through: self.detour.through.filter(|_| phase.holds()).map(NodeId::number),
            trouble: self
                .leftovers
                .trouble()
                .or(paused.as_ref())
                .or(retiring.as_ref())
                .or(conflict)
                .or(outsider.as_ref())
                .or(cleaning.as_ref())
                .or(no_path)
                .or(self.trouble.as_ref())
                .cloned(),
        }
    }

    /// Whether the node neither holds the group nor has work in progress for it.
    pub fn is_away(&self) -> bool {
        self.stage == Stage::Away && self.detour.lent.is_none() && !self.leftovers.cleaning
    }

    /// Whether an operator's `move` command (`place`) is obsolete, because the group has come online on this
    /// node instead of the requested node, or has failed to migrate there.
    pub fn overtakes(&self, place: Place) -> bool {
        self.stage == Stage::Up
            && self.online.is_some()
            && !self.departures.is_pending
            && !self.departures.is_active()
            && matches!(place, Place::On(node) if node != self.me.number())
    }

    /// Returns true once after the group's guest has powered itself off. The caller then stops the group.
    pub(crate) const fn take_power_off(&mut self) -> bool {
        std::mem::replace(&mut self.is_powered_off, false)
    }

    /// When the target last confirmed the claim, or `None` while I/O is paused.
    pub(crate) fn confirmed_at(&self) -> Option<Moment> {
        (!self.suspended).then_some(self.confirmed)
    }

    /// Returns the next action to execute.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the next event to log.
    pub fn poll_event(&mut self) -> Option<GroupEvent> {
        self.notices.pop_front()
    }

    fn leave(&mut self, why: String) {
        self.call_off(&why);
        self.fail_arrival();
        self.stage = Stage::Down;
        self.emit(EventKind::Leaving, None, why);
    }

    fn kill(&mut self, why: impl Into<String>, again: bool) {
        let again = again && !self.departures.is_committed();
        let why = why.into();
        self.stage = Stage::Killing { again };
        self.online = None;
        self.emit(EventKind::Killed, None, why.clone());
        self.actions.retain(|action| matches!(action, Action::Claim { .. }));
        self.actions.push_back(Action::Kill { again });
        self.interrupt_migration(why);
    }

    /// Issues the next start and stop actions. The goal is to run all resources in `Stage::Up`, and none in
    /// `Stage::Down`.
    fn advance(&mut self, now: Moment) {
        let up = match self.stage {
            Stage::Up | Stage::Receiving => true,
            Stage::Down => false,
            _ => return,
        };
        let spec = Arc::clone(&self.spec);
        self.settle_arrival();
        let sure = self.confirmed >= self.claim_uncertain_at || self.stage == Stage::Receiving;
        let gate = |(index, resource): (usize, &ResourceSettings)| {
            let departing = self.departures.gate(index, resource.is_device());
            let arriving = self.arrival.and_then(|arrival| arrival.gate(index, resource.is_device()));
            departing.or(arriving).unwrap_or_else(|| self.gate(now, resource))
        };
        let gates: Vec<_> = spec.resources.iter().enumerate().map(gate).collect();
        while let Some(action) = self.resources.next(&spec.resources, &gates, up, sure, now) {
            match action {
                Action::Start { resource } => self.emit(EventKind::Starting, Some(resource), ""),
                Action::Stop { resource } if up => {
                    if let Some(Gate::Stop(why)) = gates.get(resource) {
                        self.emit(EventKind::Leaving, Some(resource), *why);
                    }
                }
                _ => {}
            }
            self.actions.push_back(match (action, self.arrival) {
                (Action::Start { resource }, Some(arrival)) => arrival.start(resource),
                _ => action,
            });
        }
        if up && self.resources.all(ResourceState::Running) {
            if self.online.is_none() {
                self.online = Some(now);
                self.emit(EventKind::Online, None, "");
            }
            if let Some(since) = self.online {
                self.failures.online_since(since, now, &spec);
            }
        } else {
            self.online = None;
        }
        if !up && self.resources.all(ResourceState::Stopped) {
            self.stage = Stage::Releasing;
            self.actions.push_back(Action::Release);
        }
    }

    fn emit(&mut self, kind: EventKind, resource: Option<usize>, detail: impl Into<String>) {
        self.notices.push_back(GroupEvent { kind, resource, detail: detail.into() });
    }
}
