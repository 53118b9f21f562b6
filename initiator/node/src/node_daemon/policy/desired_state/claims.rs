//! Remembers the latest claim of each group. The LUNs do that too, but a group's LUNs can be exchanged.

use serde::{Deserialize, Serialize};

use super::DesiredState;
use crate::cluster::keys::NodeId;
use crate::node_daemon::settings::{ClusterSettings, GroupSettings, LunSettings};

/// How far an epoch jumps when an absent node may have claimed the group's former LUNs unnoticed. Only those LUNs
/// would tell how often it has.
const EPOCH_GAP: u32 = 1 << 16;

/// A claim of an exclusive group. Of two entries the greater one wins, so an epoch never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LastClaim {
    #[serde(rename = "e")]
    pub(crate) epoch: u32,
    /// The node no longer runs the group, by its own account or an operator's.
    #[serde(rename = "x", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_ended: bool,
    #[serde(rename = "n")]
    node: u16,
    /// The checksum of the claim's first LUN. Whoever claims that LUN fences the node.
    #[serde(rename = "l")]
    pub(crate) lun: u32,
    /// The quorum checksum of the configuration under which the claim was made.
    #[serde(rename = "c", default)]
    pub(crate) configuration: u32,
}

impl LastClaim {
    pub(crate) const fn new(epoch: u32, node: NodeId, lun: u32, configuration: u32) -> Self {
        Self { epoch, has_ended: false, node: node.number(), lun, configuration }
    }

    /// An epoch that is above this claim's and, if `may_be_outdated`, above those of claims that nobody has seen.
    pub(crate) const fn next_epoch(self, may_be_outdated: bool) -> u32 {
        self.epoch.saturating_add(if may_be_outdated { EPOCH_GAP } else { 1 })
    }

    /// The node that may still run the group under this claim.
    pub(crate) fn holder(self) -> Option<NodeId> {
        if self.has_ended { None } else { NodeId::new(self.node) }
    }
}

impl DesiredState {
    pub(crate) fn last_claim(&self, group: &str) -> Option<LastClaim> {
        self.claims.get(group).copied()
    }

    /// Records `claim` if its epoch is higher than the last one's, and returns whether it is.
    pub(crate) fn note_claim(&mut self, group: &str, claim: LastClaim) -> bool {
        let is_later = self.last_claim(group).is_none_or(|last| last.epoch < claim.epoch);
        if is_later {
            self.claims.insert(group.to_owned(), claim);
        }
        is_later
    }

    /// Records an operator's word that the absent `node` does not run `group`, as a claim of the present LUNs that has
    /// ended. Being the latest, it outdates whatever was known of that node. Returns false if the last claim is
    /// another node's, and open.
    pub fn declare_off(&mut self, cluster: &ClusterSettings, group: &GroupSettings, node: NodeId) -> bool {
        let last = self.last_claim(&group.name);
        if group.is_shared() || last.and_then(LastClaim::holder).is_some_and(|holder| holder != node) {
            return false;
        }
        let lun = group.luns.first().map(LunSettings::checksum).unwrap_or_default();
        let epoch = last.map_or(1, |last| last.next_epoch(last.lun != lun));
        let claim = LastClaim::new(epoch, node, lun, cluster.quorum_checksum());
        self.note_claim(&group.name, LastClaim { has_ended: true, ..claim })
    }

    /// Records that `node` no longer runs the group. Returns whether the last claim was that node's, and open.
    pub(crate) fn end_claim(&mut self, group: &str, node: NodeId) -> bool {
        match self.claims.get_mut(group) {
            Some(claim) if claim.holder() == Some(node) => {
                claim.has_ended = true;
                true
            }
            _ => false,
        }
    }
}
