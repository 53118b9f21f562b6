//! The source's side of a planned move. A group with a resource that can migrate is never stopped for one, unless an
//! operator has asked for a cold move.

use std::time::Duration;

use super::{Action, Group, Stage};
use crate::cluster::keys::NodeId;
use crate::node_daemon::outcome::ResourceError;
use crate::node_daemon::policy::resources::Gate;
use crate::node_daemon::policy::{
    Attempt, Eligibility, EventKind, Migration, MigrationAction, MigrationFailure, MigrationStep, Moment,
    Phase, Place, ResourceState, Share, Situation, Standing,
};

/// How long the destination may take to react to an offer.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// The pause before a failed migration is tried again. It doubles with each failure.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(10);

/// How long a node that is shutting down waits for another to become able to take a running guest.
const DESTINATION_WAIT: Duration = Duration::from_mins(2);

/// The planned moves of a group away from this node.
#[derive(Clone, Debug, Default)]
pub(super) struct Departures {
    current: Option<Departure>,
    count: u32,
    /// The failures since the last command of an operator.
    failures: u32,
    retry_at: Moment,
    /// The nodes that have failed to take the group since the last pause.
    tried: Vec<NodeId>,
    /// Since when no node has been able to take the group.
    stranded_since: Option<Moment>,
    /// A migration is under way or about to begin.
    pub(super) is_pending: bool,
}

#[derive(Clone, Debug)]
struct Departure {
    attempt: Attempt,
    to: NodeId,
    resource: usize,
    step: Step,
    progress: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Offered {
        at: Moment,
    },
    /// The resources that cannot migrate are being stopped.
    Clearing,
    Sending,
    /// From here on the resource never runs on this node again, whatever happens.
    HandingOver,
    HandedOver,
}

impl Departures {
    pub(super) const fn is_active(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn destination(&self) -> Option<NodeId> {
        self.current.as_ref().map(|departure| departure.to)
    }

    /// Whether `resource` is migrating, and could still stay.
    pub(super) fn is_sending(&self, resource: usize) -> bool {
        self.current.as_ref().is_some_and(|departure| departure.resource == resource) && !self.is_committed()
    }

    /// Whether the migrating resource has left, so that its remains here need no lease.
    pub(super) fn has_handed_over(&self) -> bool {
        self.step() == Some(Step::HandedOver)
    }

    /// Whether it is too late to call the migration off.
    pub(super) fn is_committed(&self) -> bool {
        matches!(self.step(), Some(Step::HandingOver | Step::HandedOver))
    }

    /// Keeps the resources that cannot migrate down while the other one does.
    pub(super) fn gate(&self, resource: usize, is_device: bool) -> Option<Gate> {
        let departure = self.current.as_ref()?;
        match departure.step {
            Step::Offered { .. } => None,
            Step::HandingOver | Step::HandedOver => Some(Gate::Keep),
            _ if is_device || resource == departure.resource => None,
            _ => Some(Gate::Stop("it cannot migrate")),
        }
    }

    pub(super) fn report(&self) -> Option<Migration> {
        let Departure { attempt, step, progress, .. } = self.current.clone()?;
        let step = match step {
            Step::Offered { .. } => MigrationStep::Offered,
            Step::Clearing | Step::Sending | Step::HandingOver => MigrationStep::Sending,
            Step::HandedOver => MigrationStep::HandedOver,
        };
        Some(Migration { attempt, step, progress })
    }

    /// Forgets everything but the number of attempts, because the claim has ended.
    pub(super) fn reset(&mut self) {
        *self = Self { count: self.count, ..Self::default() };
    }

    /// Lets the next migration begin at once.
    pub(super) fn forgive(&mut self) {
        self.tried.clear();
        self.failures = 0;
        self.retry_at = Moment::ZERO;
    }

    fn step(&self) -> Option<Step> {
        self.current.as_ref().map(|departure| departure.step)
    }

    fn set_step(&mut self, step: Step) {
        if let Some(departure) = &mut self.current {
            departure.step = step;
        }
    }
}

impl Group {
    /// Moves the running group to the node `owner`, or to another if that has failed to take it.
    pub(super) fn move_to(&mut self, now: Moment, owner: NodeId, why: String, situation: &Situation) {
        self.departures.stranded_since = None;
        let Some(resource) = self.resource_to_migrate(Some(owner), situation) else { return self.leave(why) };
        let is_chosen = situation.wishes.place(&self.spec.name) == Place::On(owner.number());
        let untried = self.untried_destination(situation).filter(|_| !is_chosen && !self.may_stay(situation));
        let to = untried.unwrap_or(owner);
        let why = if to == owner { why } else { format!("{} has failed to take it", self.names.node(owner)) };
        if self.departures.destination().is_some_and(|current| current != to) {
            self.call_off("its destination has changed");
        }
        let is_due = now >= self.departures.retry_at;
        if is_due && untried.is_none() {
            self.departures.tried.clear();
        }
        self.departures.is_pending = is_due || (untried.is_some() && !self.departures.tried.is_empty());
        if self.departures.is_active() {
            self.continue_departure(now, situation);
        } else if self.departures.is_pending {
            self.offer(now, resource, to, &why, situation);
        }
    }

    /// Stops a group that is assigned to no node. A guest outlasts a brief outage of the target or of the other nodes
    /// while this one shuts down, because it can still migrate afterwards.
    pub(super) fn stop_or_wait(&mut self, now: Moment, situation: &Situation) {
        let since = *self.departures.stranded_since.get_or_insert(now);
        let is_recent = |since: Moment| now.saturating_sub(since) < DESTINATION_WAIT;
        let may_become_able = |node: &NodeId| {
            let report = situation.members.get(node).or_else(|| situation.departed.get(node));
            *node != self.me
                && report.is_some_and(|report| report.standing == Standing::Ready)
                && !situation.wishes.drained(*node)
                && self.absent.get(node).copied().is_none_or(is_recent)
        };
        let waits = situation.wishes.place(&self.spec.name) != Place::Nowhere
            && self.resource_to_migrate(None, situation).is_some()
            && self.spec.nodes.iter().any(may_become_able)
            && is_recent(since);
        if waits {
            self.check_destination(now, situation);
            self.call_off("no other node can take it now");
        } else {
            self.leave("it is not assigned to any node".into());
        }
    }

    /// The resource that a move to `to` must keep running, if any.
    fn resource_to_migrate(&self, to: Option<NodeId>, situation: &Situation) -> Option<usize> {
        let is_live = |resource: &usize| {
            matches!(self.resources.state(*resource), ResourceState::Starting | ResourceState::Running)
        };
        let is_cold = situation.wishes.is_cold(&self.spec.name, self.me, to);
        self.spec.migrating().find(is_live).filter(|_| !is_cold)
    }

    /// Whether this node could keep the group, so that only a better node is worth a move.
    fn may_stay(&self, situation: &Situation) -> bool {
        self.is_able(self.me, situation)
    }

    fn untried_destination(&self, situation: &Situation) -> Option<NodeId> {
        let mut nodes = self.spec.nodes.iter().copied();
        nodes.find(|&node| {
            node != self.me && !self.departures.tried.contains(&node) && self.is_able(node, situation)
        })
    }

    fn is_able(&self, node: NodeId, situation: &Situation) -> bool {
        situation.members.get(&node).is_some_and(|report| report.standing == Standing::Ready)
            && self.share_of(node, situation).is_some_and(|share| share.fitness == Eligibility::Able)
            && !situation.wishes.drained(node)
    }

    fn offer(&mut self, now: Moment, resource: usize, to: NodeId, why: &str, situation: &Situation) {
        if let Some(obstacle) = self.spec.migration_obstacle() {
            self.departures.tried.clear();
            return self.fail_departure(now, obstacle);
        }
        if self.detour.through.is_some() {
            self.departures.tried.clear();
            return self.fail_departure(now, "its I/O is redirected through another node".into());
        }
        let is_idle = |share: &Share| share.phase == Phase::Away && !share.is_receiving();
        let is_ready = situation.quorate
            && !self.suspended
            && self.resources.state(resource) == ResourceState::Running
            && self.share_of(to, situation).is_some_and(is_idle);
        let Some(epoch) = self.sole_claim(now).filter(|_| is_ready) else { return };
        self.departures.count = self.departures.count.wrapping_add(1);
        let attempt =
            Attempt { from: self.me.number(), to: to.number(), epoch, number: self.departures.count };
        let step = Step::Offered { at: now };
        self.departures.current = Some(Departure { attempt, to, resource, step, progress: None });
        self.migration_failure = None;
        self.emit(EventKind::Migrating, Some(resource), why);
        self.actions.push_back(Action::Migrate(MigrationAction::Admit));
    }

    fn continue_departure(&mut self, now: Moment, situation: &Situation) {
        let Some(Departure { attempt, to, resource, step, .. }) = self.departures.current.clone() else {
            return;
        };
        let name = self.names.node(to);
        let answer = self.share_of(to, situation).and_then(|share| share.step_in(attempt));
        match (step, answer) {
            (_, Some(MigrationStep::Failed)) => {
                self.fail_departure(now, format!("{name} could not receive it"))
            }
            (Step::Offered { at }, None) if now.saturating_sub(at) >= ANSWER_LIMIT => {
                self.fail_departure(now, format!("{name} does not answer; it may run an older release"));
            }
            (Step::Offered { .. }, Some(MigrationStep::Ready)) => {
                self.departures.set_step(Step::Clearing);
                self.advance(now);
                self.continue_departure(now, situation);
            }
            (Step::Offered { .. }, _) => {}
            (_, None) => self.fail_departure(now, format!("{name} has restarted")),
            (Step::Clearing, _) if self.is_cleared(resource) => {
                self.departures.set_step(Step::Sending);
                self.actions.push_back(Action::Migrate(MigrationAction::Send { resource, attempt }));
            }
            _ => {}
        }
    }

    /// Whether only the devices and the `migrating` resource are left.
    fn is_cleared(&self, migrating: usize) -> bool {
        self.spec.resources.iter().enumerate().all(|(index, resource)| {
            index == migrating
                || resource.is_device()
                || self.resources.state(index) == ResourceState::Stopped
        })
    }

    /// Fails a migration whose destination can no longer run the group. Call it before the group is placed anew.
    pub(super) fn check_destination(&mut self, now: Moment, situation: &Situation) {
        let Some(to) = self.departures.destination() else { return };
        let name = self.names.node(to);
        match self.share_of(to, situation) {
            None => self.fail_departure(now, format!("{name} has stopped responding")),
            Some(share) if share.fitness != Eligibility::Able => {
                self.fail_departure(now, format!("{name} can no longer run it ({})", share.fitness.name()));
            }
            Some(_)
                if situation.members.get(&to).is_some_and(|report| report.standing == Standing::Leaving) =>
            {
                self.fail_departure(now, format!("{name} is shutting down"));
            }
            Some(_) if self.stuck.is_some_and(|since| now.saturating_sub(since) >= self.spec.path_wait) => {
                self.fail_departure(now, "this node has lost its path to the LUNs".into());
            }
            Some(_) => {}
        }
    }

    /// Stops what is left here once the destination has resumed the resource, or has failed to.
    pub(super) fn finish_departure(&mut self, now: Moment, situation: &Situation) {
        let Some(Departure { attempt, to, step, .. }) = self.departures.current.clone() else { return };
        if step != Step::HandedOver {
            return self.handle_lost_path(now, situation);
        }
        let answer = self.share_of(to, situation).and_then(|share| share.step_in(attempt));
        if !matches!(answer, Some(MigrationStep::Ready | MigrationStep::Resuming)) {
            self.leave(format!("it was handed over to {}", self.names.node(to)));
        }
    }

    /// Handles the result of [`MigrationAction::Send`].
    pub(crate) fn sent(&mut self, now: Moment, attempt: Attempt, result: Result<(), ResourceError>) {
        let current = self.departures.current.as_ref().filter(|departure| departure.attempt == attempt);
        let Some(&Departure { to, step: Step::Sending, .. }) = current.filter(|_| self.stage == Stage::Up)
        else {
            return;
        };
        match result {
            Ok(()) => {
                self.departures.set_step(Step::HandingOver);
                self.actions.push_back(Action::Migrate(MigrationAction::HandOver { to }));
            }
            Err(error @ ResourceError::Timeout(_)) => {
                self.fail_departure(now, format!("{error}; raise `migrate_timeout`"));
            }
            Err(error) => self.fail_departure(now, format!("`migrate_to`: {error}")),
        }
    }

    /// Handles the result of [`MigrationAction::HandOver`]. After an error, some LUNs may have been handed over.
    pub(crate) fn handed_over(&mut self, result: Result<(), String>) {
        let Some(Departure { to, resource, step: Step::HandingOver, .. }) = self.departures.current.clone()
        else {
            return;
        };
        match result {
            Ok(()) => {
                self.departures.set_step(Step::HandedOver);
                self.emit(EventKind::Migrated, Some(resource), format!("to {}", self.names.node(to)));
            }
            Err(_) if self.stage != Stage::Up => {}
            Err(reason) => self.kill(format!("its LUNs could not be handed over: {reason}"), false),
        }
    }

    /// Records the latest line that the migrating resource's agent has printed.
    pub(crate) fn migration_progress(&mut self, line: Option<String>) {
        if let Some(departure) = self.departures.current.as_mut().filter(|it| it.step == Step::Sending) {
            departure.progress = line;
        }
    }

    /// Ends a migration that is not committed, and lets the resource run on.
    pub(super) fn call_off(&mut self, why: &str) {
        if self.cancel_departure() {
            self.emit(EventKind::NotMigrated, None, why);
        }
    }

    /// Ends this node's part in a migration, because its resources are gone.
    pub(super) fn interrupt_migration(&mut self, why: String) {
        if self.cancel_departure() {
            self.record_migration_failure(why);
        }
        self.fail_arrival();
    }

    fn cancel_departure(&mut self) -> bool {
        if self.departures.is_committed() {
            return false;
        }
        let Some(Departure { resource, .. }) = self.departures.current.take() else { return false };
        self.actions.push_back(Action::Migrate(MigrationAction::Cancel { resource }));
        true
    }

    /// Calls the migration off, tells the operator why, and delays the next attempt.
    pub(super) fn fail_departure(&mut self, now: Moment, reason: String) {
        self.departures.tried.extend(self.departures.destination());
        self.cancel_departure();
        let pause = RETRY_PAUSE.saturating_mul(1 << self.departures.failures.min(16));
        self.departures.retry_at = now + pause.min(RETRY_PAUSE_MAX);
        self.departures.failures += 1;
        self.departures.is_pending = false;
        self.record_migration_failure(reason);
    }

    pub(super) fn record_migration_failure(&mut self, reason: String) {
        self.emit(EventKind::NotMigrated, None, reason.clone());
        self.migration_failure = Some(MigrationFailure { stamp: self.stamp, reason });
    }

    pub(super) fn share_of<'a>(&self, node: NodeId, situation: &'a Situation) -> Option<&'a Share> {
        situation.members.get(&node)?.groups.get(&self.spec.name)
    }
}
