//! Notices which silent peers win the coordinators. That shows that they run and reach the target, so that
//! the network between the nodes is at fault. It serves only for advice, and decides nothing.
//!
//! A record outlasts its nodes, so only one that has changed between two reads, or is later than this node's last
//! view, is a sign of life.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use crate::cluster::keys::NodeId;
use crate::cluster::membership::{Record, round};

#[derive(Debug)]
pub(super) struct Winners {
    cluster: NonZeroU16,
    me: NodeId,
    /// The highest epoch that this node has read from each coordinator.
    epochs: BTreeMap<u8, u64>,
    /// The epoch of the last view that this node was in.
    view: Option<u64>,
    nodes: BTreeSet<NodeId>,
}

impl Winners {
    pub(super) const fn new(cluster: NonZeroU16, me: NodeId) -> Self {
        Self { cluster, me, epochs: BTreeMap::new(), view: None, nodes: BTreeSet::new() }
    }

    /// The peers that have won a coordinator without this node since their links last went down.
    pub(super) const fn nodes(&self) -> &BTreeSet<NodeId> {
        &self.nodes
    }

    /// Takes note that this node has entered the view `epoch`. It may lose a tie-break before it has read a
    /// coordinator for the first time.
    pub(super) const fn note_view(&mut self, epoch: u64) {
        self.view = Some(epoch);
    }

    /// Takes note of `block`, which was just read from the start of `coordinator`.
    pub(super) fn note_block(&mut self, coordinator: u8, block: &[u8]) {
        let record = match Record::decode(block) {
            Ok(Some(record)) if record.cluster == self.cluster => record,
            Ok(None) => {
                self.epochs.entry(coordinator).or_insert(0);
                return;
            }
            Ok(Some(_)) | Err(_) => return,
        };
        let highest = self.epochs.entry(coordinator).or_insert(self.view.unwrap_or(record.epoch));
        if record.epoch <= *highest {
            return;
        }
        *highest = record.epoch;
        // A survey, which has round zero, lists all voters whether or not they run.
        if round(record.epoch) > 0 && !record.nodes.contains(&self.me) {
            self.nodes.extend(record.nodes);
        }
    }

    /// Forgets what `node` has won so far, because its link has gone down, and it may have failed.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId::new(1).unwrap();
    const PEER: NodeId = NodeId::new(2).unwrap();

    fn block(epoch: u64, nodes: &[NodeId]) -> Vec<u8> {
        Record { cluster: NonZeroU16::MIN, epoch, nodes: nodes.iter().copied().collect() }.encode(512)
    }

    #[test]
    fn first_record_shows_a_peer_alive_if_it_is_later_than_the_view() {
        for (epoch, is_alive) in [(1 << 20, false), (3 << 20, true)] {
            let mut winners = Winners::new(NonZeroU16::MIN, ME);
            winners.note_view(2 << 20);
            winners.note_block(0, &block(epoch, &[PEER]));
            assert_eq!(winners.nodes().contains(&PEER), is_alive, "epoch {epoch}");
        }
    }

    #[test]
    fn only_a_new_record_without_this_node_shows_a_peer_alive() {
        let cases = [
            (vec![0; 512], block(1 << 20, &[PEER]), true),
            (block(1 << 20, &[ME, PEER]), block(2 << 20, &[PEER]), true),
            (block(1 << 20, &[PEER]), block(1 << 20, &[PEER]), false),
            (block(1 << 20, &[ME]), block(2 << 20, &[ME, PEER]), false),
            (vec![0; 512], block(1, &[PEER]), false),
        ];
        for (case, (first, second, is_alive)) in cases.into_iter().enumerate() {
            let mut winners = Winners::new(NonZeroU16::MIN, ME);
            winners.note_block(0, &first);
            winners.note_block(0, &second);
            assert_eq!(winners.nodes().contains(&PEER), is_alive, "case {case}");
            winners.forget(PEER);
            winners.note_block(0, &second);
            assert!(winners.nodes().is_empty(), "case {case}");
        }
    }
}
