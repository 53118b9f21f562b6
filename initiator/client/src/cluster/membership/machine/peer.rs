//! The record that a node keeps of each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::view::Incarnation;
use super::wire::{BallotStatus, Fragment, Heard, Heartbeat};
use crate::cluster::keys::NodeId;
use crate::limits::GROUPS_MAX;

/// This node's information about the latest incarnation of a peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    pub(super) incarnation: Incarnation,
    /// The timestamp of the peer's newest heartbeat.
    stamp: u64,
    /// The send time of our newest heartbeat that the peer has acknowledged.
    pub(super) confirmed: Option<Duration>,
    pub(super) linked: bool,
    pub(super) report: Option<Heartbeat>,
    /// The arrival time of the peer's last datagram on each network.
    pub(super) networks: BTreeMap<u8, Duration>,
    /// The sequence number of the newest published state that was received from the peer in full.
    state: u32,
    fragments: Fragments,
    /// The peer's configuration differs from ours, so its link never counts as up.
    pub(super) differs: bool,
    /// When our state was last sent to the peer.
    pub(super) state_sent_at: Option<Duration>,
    /// When this node last replied to an identity probe (`Body::Probe`) from the peer.
    pub(super) replied: Option<Duration>,
    /// The notes in the peer's farewells: at most one for each group.
    pub(super) farewells: BTreeSet<Bytes>,
}

#[derive(Clone, Debug, Default)]
struct Fragments {
    state: u32,
    count: u8,
    data: BTreeMap<u8, Bytes>,
}

impl Peer {
    /// Records a datagram's arrival. Returns false if it is from an earlier incarnation and must be ignored.
    pub(super) fn heard(&mut self, incarnation: Incarnation, network: u8, now: Duration) -> bool {
        if incarnation < self.incarnation {
            return false;
        }
        if incarnation > self.incarnation {
            *self = Self { incarnation, ..Self::default() };
        }
        self.networks.insert(network, now);
        true
    }

    /// Stores the peer's heartbeat unless it is out of order. `confirmed` is the send time of our heartbeat
    /// that it acknowledges. Returns whether the peer's ballot, links or leaving flag have changed.
    pub(super) fn report(&mut self, stamp: u64, confirmed: Option<Duration>, report: Heartbeat) -> bool {
        if stamp <= self.stamp {
            return false;
        }
        self.stamp = stamp;
        self.confirmed = self.confirmed.max(confirmed);
        let same = self.report.as_ref().is_some_and(|before| {
            let links = |of: &Heartbeat| {
                let links = of.heard.iter().map(|(&node, heard)| (node, heard.incarnation, heard.linked));
                links.collect::<Vec<_>>()
            };
            before.leaving == report.leaving
                && before.ballot == report.ballot
                && links(before) == links(&report)
        });
        self.report = Some(report);
        !same
    }

    /// Records that the peer has died. It counts as leaving, whichever delayed heartbeats follow.
    pub(super) fn farewell(&mut self, note: Bytes) {
        self.stamp = u64::MAX;
        self.report.iter_mut().for_each(|report| report.leaving = true);
        if self.farewells.len() < GROUPS_MAX {
            self.farewells.insert(note);
        }
    }

    /// Adds a fragment of the state that the peer publishes. Returns the reassembled state once all fragments
    /// have arrived. Ignores fragments of an old or already received state.
    pub(super) fn fragment(&mut self, fragment: Fragment) -> Option<Bytes> {
        if fragment.state <= self.state || fragment.state < self.fragments.state {
            return None;
        }
        if fragment.state > self.fragments.state {
            self.fragments =
                Fragments { state: fragment.state, count: fragment.count, data: BTreeMap::new() };
        }
        self.fragments.data.insert(fragment.index, fragment.data);
        if self.fragments.data.len() < usize::from(self.fragments.count) {
            return None;
        }
        self.state = self.fragments.state;
        let whole: Vec<Bytes> = std::mem::take(&mut self.fragments.data).into_values().collect();
        Some(whole.concat().into())
    }

    /// Builds the entry in our heartbeats that acknowledges what we have received from this peer.
    #[expect(clippy::cast_possible_truncation, reason = "the low halves are meant")]
    pub(super) const fn echo(&self) -> Heard {
        Heard {
            incarnation: self.incarnation,
            echo: self.stamp as u32,
            linked: self.linked,
            state: self.state as u16,
        }
    }

    /// Whether a heartbeat has arrived from the peer's current incarnation.
    pub(super) const fn is_known(&self) -> bool {
        self.report.is_some()
    }

    /// Returns the epoch of the membership proposal that the peer votes for, provided that it includes this
    /// `incarnation` of `node`. The members are checked because a proposer that lost its state file may use
    /// one epoch for two proposals.
    pub(super) fn supports(&self, node: NodeId, incarnation: Incarnation) -> Option<u64> {
        let ballot = &self.report.as_ref()?.ballot;
        let includes = ballot.members.get(&node) == Some(&incarnation);
        (includes && ballot.status != BallotStatus::Withdrawn).then_some(ballot.epoch)
    }

    /// The arrival time of the peer's last datagram on any network.
    pub(super) fn heard_at(&self) -> Duration {
        self.networks.values().copied().max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fragment(state: u32, index: u8, count: u8, data: &'static [u8]) -> Fragment {
        Fragment { state, index, count, data: Bytes::from_static(data) }
    }

    #[test]
    fn fragments_reassemble_in_any_order() {
        let mut peer = Peer::default();
        assert_eq!(peer.fragment(fragment(1, 1, 2, b"b")), None);
        assert_eq!(peer.fragment(fragment(1, 1, 2, b"b")), None, "the other network");
        assert_eq!(peer.fragment(fragment(1, 0, 2, b"a")).as_deref(), Some(&b"ab"[..]));
        assert_eq!(peer.fragment(fragment(1, 0, 2, b"a")), None);
        assert_eq!(peer.fragment(fragment(3, 0, 2, b"x")), None);
        assert_eq!(peer.fragment(fragment(2, 0, 1, b"old")), None);
        assert_eq!(peer.fragment(fragment(4, 0, 1, b"")).as_deref(), Some(&b""[..]));
        assert_eq!(peer.fragment(fragment(3, 1, 2, b"y")), None);
    }

    #[test]
    fn link_state_is_reset_only_when_the_peer_restarts() {
        let mut peer = Peer::default();
        assert!(peer.heard(Incarnation(5), 0, Duration::ZERO));
        peer.linked = true;
        assert!(!peer.heard(Incarnation(4), 0, Duration::ZERO));
        assert!(peer.linked);
        assert!(peer.heard(Incarnation(6), 0, Duration::ZERO));
        assert!(!peer.linked);
    }
}
