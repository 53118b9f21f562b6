//! Which commands have asked for a cold move, and a number that tells whether there has been a new command.

use super::{AMENDED, DesiredState, Place};
use crate::cluster::keys::NodeId;

impl DesiredState {
    /// Marks the group's present placement as a cold move.
    pub(crate) fn set_cold_move(&mut self, group: &str) {
        self.cold_moves.insert(group.to_owned(), self.revision(group));
    }

    /// Marks the present draining of the node as cold.
    pub(crate) fn set_cold_drain(&mut self, node: NodeId) {
        if let Some(entry) = self.drained.get(&node.number()) {
            self.cold_drains.insert(node.number(), entry.version);
        }
    }

    /// Whether an operator has asked that `group` is stopped on `from` and started on `to`, not migrated.
    pub(crate) fn is_cold(&self, group: &str, from: NodeId, to: Option<NodeId>) -> bool {
        let is_moved = self.places.get(group).is_some_and(|entry| {
            to.is_some_and(|to| entry.value == Place::On(to.number()))
                && entry.by < AMENDED
                && self.cold_moves.get(group) == Some(&entry.version)
        });
        let is_drained = self
            .drained
            .get(&from.number())
            .is_some_and(|entry| entry.value && self.cold_drains.get(&from.number()) == Some(&entry.version));
        is_moved || is_drained
    }

    /// A number that changes with each command that can move `group`.
    pub(crate) fn stamp(&self, group: &str) -> u32 {
        let drains = self.drained.values().map(|entry| entry.version);
        drains.fold(self.revision(group).wrapping_add(self.pardons(group)), u32::wrapping_add)
    }
}
