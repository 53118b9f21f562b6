//! Keeps the stored configurations of the nodes up to date; see `desired_state::configurations`.

use super::{DesiredState, Situation};
use crate::cluster::keys::NodeId;

/// Records in `wishes` which nodes run the configuration with the quorum checksum `own`, and which are heard with
/// another. Returns whether anything has changed.
pub fn note_configurations(wishes: &mut DesiredState, situation: &Situation, me: NodeId, own: u32) -> bool {
    let mut has_changed = wishes.set_configuration(me, own, me);
    for &node in &situation.excluded {
        if !situation.members.contains_key(&node) {
            has_changed |= wishes.set_other_configuration(node, own, me);
        }
    }
    // Nodes of release 0.2.0 do not state their configuration. One member does it for them, because two with
    // different coordinators would contradict each other for ever.
    let mut silent = Vec::new();
    let mut speaker = me;
    for (&node, report) in &situation.members {
        if node == me || report.wishes.knows_configuration(node) {
            speaker = speaker.min(node);
        } else {
            silent.push(node);
        }
    }
    if speaker == me {
        for node in silent {
            has_changed |= wishes.set_configuration(node, own, me);
        }
    }
    has_changed
}
