//! The invariants of a simulated cluster.

use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator_node::node_daemon::settings::{Isolated, OnExpiry};

use super::{CLAIM_LOSS_DELAY, DETECTION_DELAY, STEP, Without, World, host};

impl World {
    /// Checks that no node claims a group while another node has failed to stop one of its resources and has
    /// had time to report the failure.
    pub(super) fn check_claim(&mut self, id: NodeId, number: usize) {
        let mut known = self
            .leftovers
            .iter()
            .filter(|((_, group), (_, heard))| *group == number && *heard > 3 * DETECTION_DELAY);
        if let Some(((other, _), _)) = known.next().filter(|_| !self.spec.groups[number].is_shared()) {
            let wrong = format!(
                "B: {id}: g{number} is claimed while it is still active on {other}\n{}",
                self.state(number)
            );
            self.sim.wrong(wrong);
        }
    }

    /// Checks that no resource with a lease is active on two nodes.
    pub(super) fn check_lease(&mut self, number: usize) {
        let group = &self.spec.groups[number];
        let is_active = |id: NodeId, resource: usize| {
            let instance = &self.nodes[&id].instances[number];
            let is_valid = instance.lease.is_some_and(|lease| self.sim.clock(host(id)) < lease.suspend_at);
            instance.running.contains(&resource)
                && match group.resources[resource].on_expiry() {
                    OnExpiry::Continue => false,
                    OnExpiry::Suspend => is_valid || self.without == Without::Suspension,
                    OnExpiry::Stop => true,
                }
        };
        // The watchdog's own control expects another violation.
        let is_checked = !group.is_shared() && self.without != Without::Watchdog;
        let is_twice =
            |resource: &usize| self.nodes.keys().filter(|id| is_active(**id, *resource)).count() > 1;
        if let Some(resource) = (0..group.resources.len()).find(is_twice).filter(|_| is_checked) {
            self.sim
                .wrong(format!("lease: r{resource} of g{number} is active twice\n{}", self.state(number)));
        }
    }

    /// The owners that have been running, with quorum and a path, ever since their claim, and that have the
    /// configuration of `claimer`. It has no reason to fence them.
    pub(super) fn steady_owners(&self, claimer: NodeId, number: usize) -> Vec<NodeId> {
        let mut owners = self.ids();
        owners.retain(|&id| {
            let node = &self.nodes[&id];
            node.instances[number].is_steady
                && node.configuration == self.nodes[&claimer].configuration
                && self.is_running(id, number)
                && self.holds(id, number)
        });
        owners
    }

    /// Checks that the last command of `claimer` has fenced none of `steady`.
    pub(super) fn check_owners_are_kept(&mut self, claimer: NodeId, number: usize, steady: &[NodeId]) {
        if let Some(owner) = steady.iter().find(|&&owner| !self.holds(owner, number)) {
            let state = self.state(number);
            self.sim.wrong(format!(
                "fenced: {claimer}: g{number} is taken from the healthy owner {owner}\n{state}"
            ));
        }
    }

    fn is_running(&self, id: NodeId, number: usize) -> bool {
        !self.nodes[&id].instances[number].running.is_empty()
    }

    /// Checks that no group runs for long without its claim, and that a group with `isolated = "stop"` never
    /// runs on two nodes.
    pub(super) fn check_invariants(&mut self, id: NodeId, number: usize) {
        let has_path = !self.failed_paths.contains(&(id, number));
        let has_quorum = self.view_of(id).is_some();
        let is_healthy = self.is_healthy(id);
        self.instance(id, number).is_steady &= has_path && has_quorum && is_healthy;

        let is_stale = self.is_running(id, number) && self.should_have_stopped(id, number);
        let now = self.sim.now;
        let limit = u64::try_from(self.spec.self_fence.as_micros()).unwrap() + CLAIM_LOSS_DELAY + STEP * 10;
        let instance = self.instance(id, number);
        instance.stale_since = if is_stale { instance.stale_since.or(Some(now)) } else { None };
        if instance.stale_since.is_some_and(|since| now - since > limit) {
            let state = self.state(number);
            self.sim.wrong(format!("safety: {id}: g{number} runs without its claim\n{state}"));
        }

        let group = &self.spec.groups[number];
        let stops = group.isolated == Isolated::Stop || self.without == Without::TakeoverWait;
        if !stops || group.is_shared() || !self.is_running(id, number) {
            return;
        }
        // `isolated` is about nodes without quorum. With two quorums, only the lease keeps the owners apart.
        let configuration = self.nodes[&id].configuration;
        let is_second_owner = |other: &NodeId| {
            *other != id
                && self.nodes[other].configuration == configuration
                && self.holds(*other, number)
                && self.is_running(*other, number)
        };
        if let Some(owner) = self.ids().into_iter().find(is_second_owner) {
            let state = self.state(number);
            self.sim.wrong(format!("safety: {id}: g{number} runs here and on {owner}\n{state}"));
        }
    }

    /// Whether a node has lost its claim and can know it, or should have been fenced from a shared one.
    fn should_have_stopped(&self, id: NodeId, number: usize) -> bool {
        let is_user = |other: NodeId| self.holds(other, number) && self.is_running(other, number);
        let is_shared = self.spec.groups[number].is_shared();
        let Some(view) = self.view_of(id) else {
            let mut members = self.views.iter().flat_map(|view| &view.members);
            let can_fence = |&other: &NodeId| {
                is_user(other)
                    && !self.failed_paths.contains(&(other, number))
                    && self.nodes[&other].configuration == self.nodes[&id].configuration
                    && self.luns_of(other, number) == self.luns_of(id, number)
            };
            return !self.holds(id, number) || (is_shared && members.any(can_fence));
        };
        // A member without a path learns that its claim has ended only if a new owner in the same view
        // reports it. Until then its I/O is paused, and `path_wait` applies.
        let is_reported = !is_shared && view.iter().any(|&other| is_user(other));
        !self.holds(id, number) && (is_reported || !self.failed_paths.contains(&(id, number)))
    }
}
