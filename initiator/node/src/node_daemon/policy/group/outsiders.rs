//! Keeps a group from running twice while the cluster's nodes, votes, timers or coordinators are being changed.
//!
//! An outsider is an absent node that was last known with another configuration. It may have a quorum of its own,
//! which renews its lease without the target, and lets it take LUNs over. So while there is one:
//!
//! * only the target renews this node's lease;
//! * this node fences the outsider's claim only if it hears that the outsider has no quorum, or knows that the
//!   claim has ended;
//! * this node does not move the group to other LUNs, on which it would not fence the outsider.
//!
//! The first two are both needed, because a node whose peers were restarted behind a partition knows of no outsider.

use super::Group;
use crate::cluster::keys::{ClaimKey, NodeId};
use crate::node_daemon::policy::desired_state::LastClaim;
use crate::node_daemon::policy::{DesiredState, Situation};
use crate::node_daemon::settings::ClusterSettings;

#[derive(Clone, Debug)]
pub(super) struct Outsiders {
    /// This node's [`ClusterSettings::quorum_checksum`].
    configuration: u32,
    /// The nodes of this node's configuration.
    listed: Vec<NodeId>,
    /// The claim that made the latest attempt fail, until a member holds the group.
    pub(super) refused_by: Option<ClaimKey>,
    /// The outsider that may still run the group under that claim.
    holder: Option<NodeId>,
    /// The key with which this node has found the first LUN parked when it logged in.
    parked: Option<ClaimKey>,
}

impl Outsiders {
    pub(super) fn new(cluster: &ClusterSettings) -> Self {
        Self {
            configuration: cluster.quorum_checksum(),
            listed: cluster.nodes.keys().copied().collect(),
            refused_by: None,
            holder: None,
            parked: None,
        }
    }
}

impl Group {
    fn is_outsider(&self, node: NodeId, situation: &Situation) -> bool {
        !situation.members.contains_key(&node)
            && situation.wishes.has_other_configuration(node, self.outsiders.configuration)
    }

    /// Whether `node` may be renewing a lease with a quorum of its own. A node that is heard would report that
    /// quorum, and no claim is made while one does (`Situation::rivals`).
    pub(super) fn is_silent_outsider(&self, node: NodeId, situation: &Situation) -> bool {
        self.is_outsider(node, situation) && !situation.excluded.contains(&node)
    }

    /// Whether nodes with another configuration may have quorum beside this node. A node that was removed from the
    /// file counts only while it is heard, because it never returns.
    pub(super) fn may_share_quorum(&self, situation: &Situation) -> bool {
        !situation.excluded.is_empty()
            || self.outsiders.listed.iter().any(|&node| self.is_outsider(node, situation))
    }

    /// The outsider that may still run the group, if `claim` holds a LUN.
    pub(super) fn outsider_behind(&self, claim: ClaimKey, situation: &Situation) -> Option<NodeId> {
        let holder = match situation.wishes.last_claim(&self.spec.name) {
            Some(last) if last.epoch >= claim.epoch => last.holder()?,
            _ => claim.node,
        };
        (!self.spec.is_shared() && self.is_silent_outsider(holder, situation)).then_some(holder)
    }

    /// A silent outsider that may have claimed the group's former LUNs since the last claim that this node knows.
    pub(super) fn outsider_on_other_luns(&self, situation: &Situation) -> Option<NodeId> {
        let last = situation.wishes.last_claim(&self.spec.name)?;
        if self.luns.contains(&last.lun) || last.configuration == self.outsiders.configuration {
            return None;
        }
        situation.wishes.configured_nodes().find(|&node| self.is_silent_outsider(node, situation))
    }

    /// Records the key with which the first LUN is parked. Release 0.2.0 kept a group's epoch nowhere else.
    pub(crate) const fn found_parked(&mut self, key: ClaimKey) {
        self.outsiders.parked = Some(key);
    }

    pub(super) fn observe_outsiders(&mut self, situation: &Situation) {
        self.outsiders.holder = None;
        if let Some(claim) = self.outsiders.refused_by {
            self.outsiders.holder = self.outsider_behind(claim, situation);
            if self.outsiders.holder.is_some() {
                // `cluster unblock` can end only a claim that is on record.
                self.observe_claim(claim.epoch, claim.node, &self.luns.clone());
            }
        }
    }

    pub(super) fn outsider_trouble(&self) -> Option<String> {
        let node = self.outsiders.holder?;
        Some(format!(
            "{} holds the LUN, and may have a quorum of its own because its file differs; {}",
            self.names.node(node),
            self.unblock_advice(node)
        ))
    }

    /// The remedy for an absent node that may still run the group.
    pub(super) fn unblock_advice(&self, node: NodeId) -> String {
        let command = format!("`cluster unblock {} {}`", self.spec.name, self.names.argument(node));
        if self.outsiders.listed.contains(&node) {
            format!("start it with this node's file, or power it off and run {command}")
        } else {
            format!("power it off and run {command}")
        }
    }

    pub(super) fn observe_claim(&mut self, epoch: u32, node: NodeId, luns: &[u32]) {
        let claim = LastClaim::new(
            epoch,
            node,
            luns.first().copied().unwrap_or_default(),
            self.outsiders.configuration,
        );
        self.observed_claim = self.observed_claim.max(Some(claim));
    }

    /// Records in `wishes` the latest claim that this node knows, and the end of its own. Returns whether anything
    /// has changed. Call this after [`Group::plan`].
    pub fn publish_claim(&self, wishes: &mut DesiredState) -> bool {
        let name = &self.spec.name;
        let mut has_changed = false;
        let configuration = self.outsiders.configuration;
        if let (Some(key), Some(&lun), None) =
            (self.outsiders.parked, self.luns.first(), wishes.last_claim(name))
        {
            has_changed |= wishes.note_claim(name, LastClaim::new(key.epoch, key.node, lun, configuration));
            wishes.end_claim(name, key.node);
        }
        if let Some(claim) = self.observed_claim {
            has_changed |= wishes.note_claim(name, claim);
        }
        if let (Some(epoch), Some(&lun), false) = (self.epoch, self.luns.first(), self.spec.is_shared()) {
            has_changed |= wishes.note_claim(name, LastClaim::new(epoch, self.me, lun, configuration));
        }
        if self.is_away() && !self.leftovers.is_blocking() {
            has_changed |= wishes.end_claim(name, self.me);
        }
        has_changed
    }
}
