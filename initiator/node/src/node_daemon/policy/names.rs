//! Node names for messages, in place of the node numbers and reservation keys that the layers below report.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use lunkeep_common::scsi::persistent::Key;

use crate::cluster::keys::{ClaimKey, NodeId, who};
use crate::node_daemon::settings::ClusterSettings;

/// The names of a cluster's nodes.
#[derive(Clone, Debug)]
pub(super) struct Names {
    tag: NonZeroU16,
    nodes: BTreeMap<NodeId, String>,
}

impl Names {
    pub(super) fn of(cluster: &ClusterSettings) -> Self {
        let nodes = cluster.nodes.iter().map(|(id, node)| (*id, node.name.clone()));
        Self { tag: cluster.tag, nodes: nodes.collect() }
    }

    /// `node beta`, or `node 7` if the configuration has no such node.
    pub(super) fn node(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| format!("node {node}"), |name| format!("node {name}"))
    }

    /// The word that selects the node in a command: its name, or its number if it is not configured.
    pub(super) fn argument(&self, node: NodeId) -> String {
        self.nodes.get(&node).cloned().unwrap_or_else(|| node.to_string())
    }

    /// Describes a claim, as in `node beta, epoch 3`.
    pub(super) fn claim(&self, claim: ClaimKey) -> String {
        claim.to_string().replacen(&format!("node {}", claim.node), &self.node(claim.node), 1)
    }

    /// Finds this cluster's reservation keys in `message`, as formatted by [`who`], and replaces each with a
    /// node name and epoch. It edits text because errors arrive as strings, some from other nodes. Other keys
    /// are left unchanged, since nothing else identifies their owner.
    pub(super) fn substitute(&self, message: &str) -> String {
        let keys = message.split("0x").filter_map(|rest| u64::from_str_radix(rest.get(..16)?, 16).ok());
        keys.map(Key).fold(message.to_owned(), |message, key| match ClaimKey::of(key) {
            Some(claim) if claim.cluster == self.tag && self.nodes.contains_key(&claim.node) => {
                message.replace(&who(key), &self.claim(claim))
            }
            _ => message,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::claim::{Failure, Loss};
    use crate::cluster::keys::KeyKind;

    #[test]
    fn known_reservation_keys_are_replaced_with_node_names() {
        let (tag, node) = (NonZeroU16::new(0xabcd).unwrap(), NodeId::new(2).unwrap());
        let names = Names { tag, nodes: [(node, "beta".to_owned())].into() };
        let claim = ClaimKey { cluster: tag, node, kind: KeyKind::Exclusive, epoch: 2 };
        let lost = |claim: ClaimKey| Loss::Preempted { by: Some(claim.key()) }.to_string();
        assert_eq!(names.substitute(&lost(claim)), "another node has taken it: node beta, epoch 2");
        let parked = Failure::Busy { holder: Some(ClaimKey { kind: KeyKind::Parked, ..claim }.key()) };
        assert_eq!(names.substitute(&parked.to_string()), "it was parked by node beta after epoch 2");
        for foreign in [
            lost(ClaimKey { cluster: NonZeroU16::MIN, ..claim }),
            lost(ClaimKey { node: NodeId::new(3).unwrap(), ..claim }),
            "0x and 0x123456789abcdeféé".to_owned(),
        ] {
            assert_eq!(names.substitute(&foreign), foreign);
        }
    }
}
