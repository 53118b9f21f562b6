//! Probes for leftover resources at start-up, and handles resources that fail to stop.
//!
//! A node claims a group only when none of the group's resources are left running on it. A resource that
//! cannot be stopped may still be active, so its node also blocks the group for all other nodes. The node
//! publishes the block in two ways:
//!
//! * as a [`Block`] in the [`DesiredState`], which every node stores, so that it outlasts any daemon;
//! * by reporting [`Phase::Stopping`](crate::node_daemon::policy::Phase), so that it still counts as the holder.
//!
//! The stop records on the node where the stop failed are authoritative, and that node updates its `Block`
//! entry after each clean-up. The records can be lost with the state directory, so the entry also identifies
//! the boot in which the stop failed. If the daemon restarts without a reboot, it clears the entry only after
//! it has stopped the resources.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Group, Stage};
use crate::cluster::keys::NodeId;
use crate::limits::AGENT_TIMEOUT_MIN;
use crate::node_daemon::agent::{Agent, Operation};
use crate::node_daemon::outcome::ResourceError;
use crate::node_daemon::policy::{Block, DesiredState, EventKind, Moment, ResourceState};
use crate::node_daemon::settings::{ResourceSettings, Start, StopFailure};

/// The result of a clean-up for one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cleaned {
    /// The resource's name, which may no longer be configured. `None` means all resources.
    pub resource: Option<String>,
    pub result: Result<(), ResourceError>,
    pub consequence: Consequence,
}

/// The effect of a failed stop. Each variant includes the effects of the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consequence {
    /// The failure is only logged.
    None,
    /// This node may not start the group.
    Ban,
    /// No other node may start the group either, unless the resource has `on_stop_failure = "move"`.
    Block,
    /// A watchdog device resets the node.
    Reset,
}

impl Cleaned {
    /// The event kind and message with which to log this result.
    pub(crate) fn event(&self) -> (EventKind, String) {
        match &self.result {
            Ok(()) => (EventKind::Leaving, "stopped by the watchdog".to_owned()),
            Err(reason) => (EventKind::Failed, reason.to_string()),
        }
    }
}

/// A clean-up for the daemon to run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CleanupRequest {
    /// Resources whose `stop` is not retried if it fails once more.
    pub abandon: BTreeSet<String>,
    /// Whether to assume that the resources are running if no stop records exist to show which were started.
    /// Applies only to resources whose failed stop would prevent a failover (`can_block`).
    pub(crate) assume_started: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Leftovers {
    /// Checksum of the ID of this boot.
    boot: u32,
    /// Whether this daemon instance may clear the node's `Block` entry, which prevents failover after a
    /// failed stop. True if this instance saw the stop fail, or has requested a clean-up for a previous
    /// instance's failure.
    owns_block: bool,
    /// A clean-up is requested or running while this node does not hold the group.
    pub(super) cleaning: bool,
    /// A `stop` has failed once. The group is being killed, which runs that `stop` a second time.
    pub(super) retrying: bool,
    /// See [`Group::poll_cleanup`].
    request: Option<CleanupRequest>,
    failed: Option<FailedStop>,
    /// Whether the operator has cleared the group's failures since the stop failed.
    failures_cleared: bool,
    /// An operator has overridden this node's failed stop with `unblock`. Other nodes may now start the
    /// group, but this node may not.
    waived: bool,
    /// An operator has run `unblock`, and the failed stop has not been retried since.
    newly_waived: bool,
    /// The nodes that blocked the group at the last check, so that changes can be logged.
    blockers: BTreeSet<NodeId>,
    killing_since: Option<Moment>,
}

#[derive(Clone, Debug)]
struct FailedStop {
    resources: BTreeSet<String>,
    trouble: String,
    blocks: bool,
    needs_reset: bool,
    retry_at: Moment,
}

impl Leftovers {
    /// The error of the failed stop that prevents this node from starting the group.
    pub(super) fn trouble(&self) -> Option<&String> {
        self.failed.as_ref().map(|failed| &failed.trouble)
    }

    pub(super) fn pardon(&mut self) {
        self.failures_cleared = self.failed.is_some();
    }

    /// Whether a failed stop on this node prevents other nodes from starting the group.
    pub(super) fn is_blocking(&self) -> bool {
        self.has_blocking_failure() && !self.waived
    }

    fn has_blocking_failure(&self) -> bool {
        self.failed.as_ref().is_some_and(|failed| failed.blocks)
    }
}

/// Whether a failure to stop this resource can prevent other nodes from starting its group. Always false for
/// a `run` resource, because its process is killed and the node releases the group only once the process has
/// exited.
pub(crate) fn can_block(resource: &ResourceSettings) -> bool {
    resource.on_stop_failure == StopFailure::Block && matches!(resource.start, Start::Command(_))
}

impl Group {
    /// Sets the ID of the present boot.
    pub(crate) fn with_boot(mut self, id: &str) -> Self {
        self.leftovers.boot = crc32c::crc32c(id.as_bytes());
        self
    }

    /// Requests a clean-up of leftover resources while this node does not hold the group. The group is not
    /// claimed until [`Group::killed`] is called.
    pub fn clean(&mut self) {
        let failures_cleared = std::mem::take(&mut self.leftovers.failures_cleared);
        let waived = self.leftovers.waived;
        // Decide which failed `stop` commands get one last attempt instead of further retries. A resource
        // with plain commands and no `monitor` cannot be probed, so assume that it has stopped if the
        // operator has run `unblock`.
        let gives_up = |name: &&String| match self.resource_named(name) {
            Some(resource) if resource.agent != Agent::Commands => false,
            Some(resource) => !can_block(resource) || (waived && resource.monitor.is_none()),
            None => waived,
        };
        let failed =
            self.leftovers.failed.iter().filter(|_| failures_cleared).flat_map(|failed| &failed.resources);
        let abandon = failed.filter(gives_up).cloned().collect();
        self.leftovers.request =
            Some(CleanupRequest { abandon, assume_started: self.leftovers.is_blocking() });
        self.leftovers.newly_waived = false;
        self.leftovers.cleaning = true;
    }

    /// Takes the pending clean-up request, for the daemon to run.
    pub fn poll_cleanup(&mut self) -> Option<CleanupRequest> {
        self.leftovers.request.take()
    }

    /// Records the outcome of a clean-up, which covers all resources of the group.
    pub fn cleaned(&mut self, now: Moment, outcome: &[Cleaned]) {
        let blocks = |cleaned: &Cleaned| {
            let resource = cleaned.resource.as_ref().and_then(|name| self.resource_named(name));
            cleaned.consequence >= Consequence::Block
                && resource.is_none_or(|resource| resource.on_stop_failure == StopFailure::Block)
        };
        let failures = || outcome.iter().filter(|cleaned| cleaned.consequence > Consequence::None);
        let failed = failures().max_by_key(|cleaned| (blocks(cleaned), cleaned.consequence)).map(|worst| {
            let reason = worst.event().1;
            FailedStop {
                resources: failures().filter_map(|cleaned| cleaned.resource.clone()).collect(),
                trouble: match &worst.resource {
                    Some(name) => format!("{name} could not be stopped: {reason}"),
                    None => reason,
                },
                blocks: blocks(worst),
                needs_reset: failures().any(|cleaned| cleaned.consequence == Consequence::Reset),
                retry_at: now + self.spec.retry_after,
            }
        });
        self.leftovers.failed = failed;
        self.leftovers.failures_cleared &= self.leftovers.failed.is_some();
        if self.leftovers.failed.is_some() && !self.leftovers.cleaning {
            self.emit(EventKind::GivenUp, None, "it stays off this node until its resources have stopped");
            if let Stage::Killing { again } = &mut self.stage {
                *again = false;
            }
        }
    }

    /// Sets or clears this node's `Block` entry in the replicated state `wishes`. The entry keeps other nodes
    /// from starting the group after a resource has failed to stop here. Returns whether the entry has
    /// changed. Call this after [`Group::plan`].
    pub fn publish_block(&self, wishes: &mut DesiredState) -> bool {
        let leftovers = &self.leftovers;
        let may_be_active = leftovers.retrying || leftovers.has_blocking_failure();
        // Do not change the `Block` entry while leftover resources are being stopped. A restarted daemon does
        // not know which resources are active until that clean-up has finished.
        if leftovers.cleaning || (may_be_active && leftovers.waived) {
            return false;
        }
        if may_be_active {
            return wishes.raise_block(&self.spec.name, self.me, leftovers.boot);
        }
        !self.has_inherited_block(wishes)
            && wishes.set_block(&self.spec.name, self.me, Block::Cleared, self.me)
    }

    /// Whether a previous daemon instance on this node blocked the group because a resource failed to stop,
    /// and the node has not rebooted since.
    fn has_inherited_block(&self, wishes: &DesiredState) -> bool {
        !self.leftovers.owns_block && wishes.block_boot(&self.spec.name, self.me) == Some(self.leftovers.boot)
    }

    /// Requests another attempt to stop the group's resources if a previous daemon instance on this node
    /// failed to stop them. This instance must not unblock the group before that attempt has finished.
    fn plan_inherited_block(&mut self, wishes: &DesiredState) {
        if self.leftovers.retrying || self.leftovers.has_blocking_failure() {
            self.leftovers.owns_block = true;
        } else if wishes.block(&self.spec.name, self.me) != Block::Active {
            self.leftovers.owns_block = false;
        }
        if !self.has_inherited_block(wishes) {
            return;
        }
        if self.stage == Stage::Away && !self.leftovers.cleaning {
            self.clean();
        }
        if let Some(request) = &mut self.leftovers.request {
            (request.assume_started, self.leftovers.owns_block) = (true, true);
        }
    }

    /// Checks `wishes` for an operator's `unblock` command. Logs an event whenever a failed stop on any node
    /// blocks the group, and when that block is removed.
    pub(super) fn observe_blocks(&mut self, wishes: &DesiredState) {
        let waived = wishes.block(&self.spec.name, self.me) == Block::Waived;
        self.leftovers.newly_waived = waived && (self.leftovers.newly_waived || !self.leftovers.waived);
        self.leftovers.waived = waived;
        self.plan_inherited_block(wishes);
        let blockers: BTreeSet<_> = wishes.blockers(&self.spec.name).collect();
        let before = std::mem::replace(&mut self.leftovers.blockers, blockers.clone());
        for node in blockers.symmetric_difference(&before) {
            let name = self.names.node(*node);
            let (kind, detail) = match wishes.block(&self.spec.name, *node) {
                Block::Active => (EventKind::Blocked, format!("a resource could not be stopped on {name}")),
                Block::Cleared => (EventKind::Unblocked, format!("{name} no longer blocks it")),
                Block::Waived => {
                    (EventKind::Unblocked, format!("an operator has lifted the block of {name}"))
                }
            };
            self.emit(kind, None, detail);
        }
    }

    /// The resource states that this node publishes. Resources that could not be stopped are reported as
    /// `Broken` for as long as they prevent other nodes from starting the group.
    pub(super) fn reported_states(&self) -> Vec<ResourceState> {
        let mut states = self.resources.states();
        if let Some(failed) = self.leftovers.failed.as_ref().filter(|_| self.leftovers.is_blocking()) {
            for (state, resource) in states.iter_mut().zip(&self.spec.resources) {
                if failed.resources.contains(&resource.name) {
                    *state = ResourceState::Broken;
                }
            }
        }
        states
    }

    /// Whether the node must be reset to stop a resource, because its `stop` has failed or killing the group
    /// has exceeded all timeouts.
    pub(crate) fn needs_reset(&self, now: Moment) -> bool {
        // Allow time for two attempts at each `stop`, each followed by a `monitor`.
        let limits = self.spec.resources.iter().map(|resource| {
            resource.timeout(Operation::Stop) + resource.timeout(Operation::Monitor).max(AGENT_TIMEOUT_MIN)
        });
        let limit = (limits.sum::<Duration>() * 2).max(AGENT_TIMEOUT_MIN);
        self.leftovers.failed.as_ref().is_some_and(|failed| failed.needs_reset && !self.leftovers.waived)
            || self.leftovers.killing_since.is_some_and(|since| now.saturating_sub(since) > limit)
    }

    /// Retries a failed stop when the retry is due. Returns true if resources may still be active on this
    /// node, in which case it must not claim the group.
    pub(super) fn plan_cleanup(&mut self, now: Moment) -> bool {
        let Leftovers { cleaning, failed, failures_cleared, newly_waived, killing_since, .. } =
            &mut self.leftovers;
        *killing_since = matches!(self.stage, Stage::Killing { .. }).then(|| killing_since.unwrap_or(now));
        let is_due = |failed: &FailedStop| *failures_cleared || *newly_waived || now >= failed.retry_at;
        if failed.as_ref().is_some_and(is_due) && !*cleaning && self.stage == Stage::Away {
            self.clean();
        }
        self.leftovers.cleaning || self.leftovers.failed.is_some()
    }

    fn resource_named(&self, name: &str) -> Option<&ResourceSettings> {
        self.spec.resources.iter().find(|resource| resource.name == name)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::node_daemon::settings;

    fn group() -> Group {
        let text = r#"
            cluster = "lab"
            node = [{ name = "a", addresses = ["10.0.0.1:1"] }]
            [[group]]
            name = "g"
            lun = [{ url = "iscsi://10.0.0.9/iqn.2026-11.org.example:lab/0" }]
            resource = [{ name = "r", run = "x", stop_timeout = "10s" }]"#;
        let cluster = settings::parse("x", text).unwrap();
        Group::new(&cluster, Arc::new(cluster.groups[0].clone()), cluster.node("a").unwrap())
    }

    /// When an operator clears a group's failures, a failed stop is retried immediately. A stop that fails
    /// after that command must wait for the normal retry delay.
    #[test]
    fn new_stop_failure_waits_for_the_normal_retry_delay() {
        let (mut group, now) = (group(), Moment::ZERO);
        let failure = [Cleaned {
            resource: None,
            result: Err(ResourceError::Unkillable),
            consequence: Consequence::Ban,
        }];
        group.cleaned(now, &failure);
        group.leftovers.pardon();
        // Simulate the success of a retry that was already in progress, followed by a new stop failure.
        group.cleaned(now, &[]);
        group.cleaned(now, &failure);
        assert!(group.plan_cleanup(now));
        assert_eq!(group.poll_cleanup(), None);
    }

    #[test]
    fn unkillable_resource_requires_node_reset() {
        let mut group = group();
        let at = Duration::from_secs;
        group.kill("test", false);
        group.plan_cleanup(at(100));
        assert!(!group.needs_reset(at(160)) && group.needs_reset(at(161)));
        group.killed(at(162));
        group.plan_cleanup(at(162));
        assert!(!group.needs_reset(at(162)));
    }
}
