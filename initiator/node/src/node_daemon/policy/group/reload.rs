//! Applies new settings to a group, and keeps it from running twice while the nodes' settings differ.
//!
//! If the group's storage stays the same, only changed resources and their dependents restart. Otherwise the
//! group *retires*: it leaves this node under its old settings, and the daemon then replaces or drops it.
//!
//! The target arbitrates between nodes only if they claim the same LUNs, and blocks refer to a group's name
//! and nodes. So a node does not claim a group while another node's report contradicts it on those.

use std::sync::Arc;

use super::{Group, Stage};
use crate::cluster::keys::NodeId;
use crate::node_daemon::policy::{DesiredState, Report, Situation};
use crate::node_daemon::settings::GroupSettings;

pub(super) const RETIRING: &str = "a reload has changed or removed it";

/// The part of a reload that has not taken effect yet.
#[derive(Clone, Debug)]
pub(super) enum Pending {
    Settings(Arc<GroupSettings>),
    Retirement,
}

impl Group {
    /// Begins to switch to `next`, or with `None` to remove the group. Supersedes an unfinished reload.
    pub(crate) fn reload(&mut self, next: Option<&GroupSettings>) {
        let spec = &self.spec;
        let next = next.filter(|next| spec.has_same_storage(next, self.me));
        self.resources
            .set_outdated(&spec.resources, |resource| next.is_some_and(|next| !spec.keeps(next, resource)));
        self.pending =
            Some(next.map_or(Pending::Retirement, |next| Pending::Settings(Arc::new(next.clone()))));
        self.adopt_settings();
    }

    pub(super) const fn is_retiring(&self) -> bool {
        matches!(self.pending, Some(Pending::Retirement))
    }

    /// Whether the group has to be replaced or dropped, and nothing of it is left on this node.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retiring() && self.is_away() && self.leftovers.trouble().is_none()
    }

    /// Whether this node and the others agree on the group's LUNs, which redirected I/O names by index.
    pub(crate) const fn may_help(&self) -> bool {
        self.conflict.is_none() && !self.is_retiring()
    }

    /// Switches to the pending settings once the resources that they change have stopped.
    pub(super) fn adopt_settings(&mut self) {
        let Some(Pending::Settings(next)) = self.pending.clone() else { return };
        // Queued actions and events name resources by their present indices.
        let is_quiet = self.actions.is_empty() && self.notices.is_empty();
        let is_steady = matches!(self.stage, Stage::Away | Stage::Claiming | Stage::Up)
            && !self.departures.is_active()
            && !self.arrival.is_some_and(super::Arrival::is_active);
        if is_quiet && is_steady && self.resources.are_outdated_stopped() {
            self.resources.replace(&next.resources, |name| self.spec.position(name));
            self.spec = next;
            self.pending = None;
        }
    }

    /// Why this node must not claim the group, if another configuration contradicts its own.
    pub(super) fn find_conflict(&self, situation: &Situation) -> Option<String> {
        if let Some(node) =
            self.holder_of_other_luns(situation).or_else(|| self.outsider_on_other_luns(situation))
        {
            let name = self.names.node(node);
            let advice = self.unblock_advice(node);
            return Some(format!(
                "{name} has other LUNs for {}, and may still run it; {advice}",
                self.spec.name
            ));
        }
        let members = situation.members.iter().map(|entry| (entry, true));
        let departed = situation.departed.iter().map(|entry| (entry, false));
        members.chain(departed).find_map(|((node, report), is_member)| {
            let cause = self.contradiction(*node, report, is_member, situation)?;
            let remedy = if is_member {
                "give all nodes the same file, and run `cluster reload` on each".to_owned()
            } else {
                self.unblock_advice(*node)
            };
            Some(format!("{} {cause}; {remedy}", self.names.node(*node)))
        })
    }

    /// The absent node that made the last claim, if a claim of this node's LUNs would not fence it.
    fn holder_of_other_luns(&self, situation: &Situation) -> Option<NodeId> {
        let last = situation.wishes.last_claim(&self.spec.name)?;
        let holder = last.holder()?;
        (!situation.members.contains_key(&holder) && !self.luns.contains(&last.lun)).then_some(holder)
    }

    fn contradiction(
        &self,
        node: NodeId,
        report: &Report,
        is_member: bool,
        situation: &Situation,
    ) -> Option<String> {
        let name = &self.spec.name;
        if let Some(share) = report.groups.get(name).filter(|_| node != self.me) {
            let differs = share.luns.iter().zip(&self.luns).any(|(theirs, ours)| theirs != ours);
            // An absent node may have started the group since its last report, and no claim here fences it. Any claim
            // that it has not heard of has fenced it, or rests on an operator's word.
            let epoch = |wishes: &DesiredState| wishes.last_claim(name).map(|last| last.epoch);
            let is_superseded = epoch(&situation.wishes) > epoch(&report.wishes).max(share.epoch);
            if differs && (is_member || !(report.stays_away(name) || is_superseded)) {
                return Some(format!("has other LUNs for {name}"));
            }
        }
        report.groups.iter().find_map(|(other, share)| {
            // A claim fences an absent node, but does not end a resource that it could not stop.
            let is_active = share.phase.holds() && (is_member || share.epoch.is_none());
            let is_expected = || other == name && self.spec.nodes.contains(&node);
            let overlaps = || share.luns.iter().any(|lun| self.luns.contains(lun));
            (is_active && !is_expected() && overlaps()).then(|| format!("still runs {other} on these LUNs"))
        })
    }
}
