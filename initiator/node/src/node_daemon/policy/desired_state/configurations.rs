//! Remembers which configuration each node runs.
//!
//! Quorum excludes another quorum only among nodes that count the same votes. An absent node with another
//! configuration is an *outsider*: it may have a quorum of its own. This node's quorum then neither renews a lease
//! nor permits a takeover from the outsider.

use super::{DesiredState, update};
use crate::cluster::keys::NodeId;

impl DesiredState {
    /// Records that `node` runs the configuration with this [quorum
    /// checksum](crate::node_daemon::settings::ClusterSettings::quorum_checksum). Returns whether that is new.
    pub(in crate::node_daemon::policy) fn set_configuration(
        &mut self,
        node: NodeId,
        checksum: u32,
        by: NodeId,
    ) -> bool {
        let is_new = self.configuration(node) != Some(Some(checksum));
        if is_new {
            update(&mut self.configurations, node.number(), Some(checksum), by.into());
        }
        is_new
    }

    /// Records that `node` was heard with a configuration other than `own`. Returns whether that is new.
    pub(in crate::node_daemon::policy) fn set_other_configuration(
        &mut self,
        node: NodeId,
        own: u32,
        by: NodeId,
    ) -> bool {
        let is_new = !self.has_other_configuration(node, own);
        if is_new {
            update(&mut self.configurations, node.number(), None, by.into());
        }
        is_new
    }

    /// Whether `node` was last known with a configuration other than `own`. A node that was never seen has not
    /// started yet, and will get the present file.
    pub(in crate::node_daemon::policy) fn has_other_configuration(&self, node: NodeId, own: u32) -> bool {
        self.configuration(node).is_some_and(|checksum| checksum != Some(own))
    }

    /// The nodes whose configuration is on record, including those that were removed from the file.
    pub(in crate::node_daemon::policy) fn configured_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.configurations.keys().filter_map(|&node| NodeId::new(node))
    }

    pub(in crate::node_daemon::policy) fn knows_configuration(&self, node: NodeId) -> bool {
        self.configuration(node).is_some()
    }

    fn configuration(&self, node: NodeId) -> Option<Option<u32>> {
        self.configurations.get(&node.number()).map(|entry| entry.value)
    }
}
