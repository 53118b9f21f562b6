//! The destination's side of a live migration.
//!
//! Until it has the claim, the destination reports the group as away. An agent may resume its resource before that,
//! as libvirt does, so the destination holds a lease from the start, and no other node starts the group's resources
//! until it reports that it has none left.

use super::{Action, Group, Stage};
use crate::cluster::keys::NodeId;
use crate::node_daemon::policy::resources::Gate;
use crate::node_daemon::policy::{
    Attempt, Eligibility, EventKind, Migration, MigrationAction, MigrationStep, Moment, ResourceState,
    Situation,
};

/// A migration of the group to this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    attempt: Attempt,
    from: NodeId,
    resource: usize,
    step: MigrationStep,
    /// The LUNs are exported, so resources can start.
    has_exports: bool,
}

impl Arrival {
    pub(super) const fn report(self) -> Migration {
        Migration { attempt: self.attempt, step: self.step, progress: None }
    }

    /// Before the claim, only the devices and the receiving resource start. Afterwards, the rest waits until the
    /// latter has resumed.
    pub(super) fn gate(self, resource: usize, is_device: bool) -> Option<Gate> {
        match self.step {
            MigrationStep::Failed => None,
            _ if self.has_exports && (is_device || resource == self.resource) => Some(Gate::Start),
            _ => Some(Gate::Keep),
        }
    }

    /// The action with which `resource` starts.
    pub(super) fn start(self, resource: usize) -> Action {
        if resource == self.resource && self.step == MigrationStep::Preparing {
            Action::Migrate(MigrationAction::Receive { resource, attempt: self.attempt })
        } else {
            Action::Start { resource }
        }
    }

    pub(super) fn is_active(self) -> bool {
        self.step != MigrationStep::Failed
    }
}

impl Group {
    /// The attempt in which another member is migrating the group, if any.
    pub(super) fn offered_attempt(&self, situation: &Situation) -> Option<(Attempt, MigrationStep)> {
        self.others(situation).into_iter().find_map(|(node, share)| {
            let migration = share.migration.as_ref().filter(|it| it.attempt.from == node.number())?;
            Some((migration.attempt, migration.step))
        })
    }

    /// Accepts or refuses an offer to this node, while the group is away. Returns whether it has accepted one.
    pub(super) fn answer_offer(&mut self, now: Moment, situation: &Situation) -> bool {
        let Some((attempt, MigrationStep::Offered)) = self.offered_attempt(situation) else { return false };
        let Some(from) = NodeId::new(attempt.from) else { return false };
        if attempt.to != self.me.number() || self.arrival.is_some() || !situation.quorate || !self.is_away() {
            return false;
        }
        let resource = self.spec.migrating().next();
        let fitness = self.share(now).fitness;
        let refusal = match resource {
            None => Some(
                "no resource of the group can migrate here; compare the nodes' files and agents".to_owned(),
            ),
            Some(_) if fitness != Eligibility::Able => {
                Some(format!("it cannot run here ({})", fitness.name()))
            }
            Some(_) => self.spec.migration_obstacle(),
        };
        let resource = resource.unwrap_or_default();
        let mut arrival =
            Arrival { attempt, from, resource, step: MigrationStep::Preparing, has_exports: false };
        self.migration_failure = None;
        if let Some(reason) = refusal {
            arrival.step = MigrationStep::Failed;
            self.record_migration_failure(reason);
        } else {
            self.stage = Stage::Receiving;
            self.renew_as_destination(now);
            self.emit(EventKind::Migrating, Some(resource), format!("from {}", self.names.node(from)));
            self.actions.push_back(Action::Migrate(MigrationAction::Expect { from }));
        }
        self.arrival = Some(arrival);
        arrival.is_active()
    }

    /// Keeps waiting for the resource and the LUNs for as long as the source keeps its offer up.
    pub(super) fn continue_arrival(&mut self, now: Moment, situation: &Situation) {
        let Some(Arrival { attempt, from, .. }) = self.arrival else { return };
        match self.share_of(from, situation) {
            Some(share) if share.step_in(attempt).is_some() => self.renew_as_destination(now),
            Some(_) => self.kill("the source has called the migration off", false),
            // The handover may be on its way, and quorum may be back before the lease ends.
            None if !self.has_lease_expired(now) => {}
            None => self.not_received(format!("{} has stopped responding", self.names.node(from))),
        }
    }

    /// Forgets an arrival that has failed, once the source has seen that and nothing of it is left.
    pub(super) fn forget_arrival(&mut self, situation: &Situation) {
        let offered = self.offered_attempt(situation).map(|(attempt, _)| attempt);
        if matches!(self.stage, Stage::Away | Stage::Claiming | Stage::Up) {
            self.arrival.take_if(|arrival| !arrival.is_active() && Some(arrival.attempt) != offered);
        }
        // A source still reports its attempt after this node has failed to resume the resource.
        if offered.is_some_and(|attempt| attempt.to != self.me.number()) && self.arrival.is_none() {
            self.migration_failure = None;
        }
    }

    /// The epoch that this node's claim will have after the handover.
    pub(crate) fn expected_epoch(&self) -> u32 {
        self.arrival.map_or(0, |arrival| arrival.attempt.epoch.saturating_add(1))
    }

    /// Records that the LUNs are exported for [`MigrationAction::Expect`].
    pub(crate) fn expecting(&mut self, now: Moment) {
        if let (Stage::Receiving, Some(arrival)) = (self.stage, &mut self.arrival) {
            arrival.has_exports = true;
            self.advance(now);
        }
    }

    /// Records that [`MigrationAction::Receive`] has succeeded.
    pub(crate) fn receiving(&mut self) {
        if let (Stage::Receiving, Some(arrival)) = (self.stage, &mut self.arrival) {
            arrival.step = MigrationStep::Ready;
        }
    }

    /// Gives up a migration for which this node has no claim yet, and tells the operator why.
    pub(crate) fn not_received(&mut self, reason: String) {
        if self.stage == Stage::Receiving {
            self.record_migration_failure(self.names.substitute(&reason));
            self.kill("the migration has failed", false);
        }
    }

    /// Resumes the resource that has arrived, now that this node has the claim.
    pub(super) fn arrive(&mut self) {
        let Some(arrival) = self.arrival.as_mut().filter(|arrival| arrival.is_active()) else { return };
        // The source may have parked the LUNs, or handed them over, without having sent the resource.
        if arrival.step != MigrationStep::Ready {
            return self.kill("the LUNs have arrived without the resource", true);
        }
        arrival.step = MigrationStep::Resuming;
        self.actions.push_back(Action::Migrate(MigrationAction::Arrive { resource: arrival.resource }));
    }

    /// Ends the arrival when its resource has resumed or failed.
    pub(super) fn settle_arrival(&mut self) {
        let Some(Arrival { resource, step: MigrationStep::Resuming, .. }) = self.arrival else { return };
        if self.resources.state(resource) != ResourceState::Starting {
            self.arrival = None;
        }
    }

    /// Marks the arrival as failed, because the group's processes are being killed or stopped.
    pub(super) const fn fail_arrival(&mut self) {
        if let Some(arrival) = &mut self.arrival {
            arrival.step = MigrationStep::Failed;
        }
    }
}
