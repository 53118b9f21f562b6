//! What a node knows of another one.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::view::Incarnation;
use super::wire::{Heard, Heartbeat, Part, Standing};
use crate::cluster::keys::NodeId;

/// Another node, as far as it was heard.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    pub(super) incarnation: Incarnation,
    /// The newest of its stamps.
    stamp: u64,
    /// When the newest thing was sent that it is known to have heard.
    pub(super) confirmed: Option<Duration>,
    pub(super) linked: bool,
    pub(super) report: Option<Heartbeat>,
    /// When it was heard last over each network.
    pub(super) networks: BTreeMap<u8, Duration>,
    /// The newest state of it that came whole.
    state: u32,
    parts: Parts,
    /// Its configuration is another one: it is heard, and takes no part.
    pub(super) differs: bool,
    /// When our own state was sent to it last.
    pub(super) told: Option<Duration>,
    /// When a probe from it was last answered.
    pub(super) replied: Option<Duration>,
}

#[derive(Clone, Debug, Default)]
struct Parts {
    state: u32,
    count: u8,
    data: BTreeMap<u8, Bytes>,
}

impl Peer {
    /// A datagram of its came. False when it is of an earlier life, and nothing may be made of it.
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

    /// Takes a heartbeat unless a newer one was there already. `confirmed` is when that was sent which it has confirmed. True when it
    /// says something new, apart from being alive.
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
        // A reinstalled peer of 0.1.1 may reuse its incarnation, and with it the numbers of its states.
        if self.report.as_ref().is_some_and(|before| before.heard.len() > report.heard.len()) {
            (self.state, self.parts) = (0, Parts::default());
        }
        self.report = Some(report);
        !same
    }

    /// Takes a part of its state; gives the state when that is whole and new.
    pub(super) fn part(&mut self, part: Part) -> Option<Bytes> {
        if part.state <= self.state || part.state < self.parts.state {
            return None;
        }
        if part.state > self.parts.state {
            self.parts = Parts { state: part.state, count: part.count, data: BTreeMap::new() };
        }
        self.parts.data.insert(part.index, part.data);
        if self.parts.data.len() < usize::from(self.parts.count) {
            return None;
        }
        self.state = self.parts.state;
        let whole: Vec<Bytes> = std::mem::take(&mut self.parts.data).into_values().collect();
        Some(whole.concat().into())
    }

    /// What it is told of itself.
    #[expect(clippy::cast_possible_truncation, reason = "the low halves are meant")]
    pub(super) const fn echo(&self) -> Heard {
        Heard {
            incarnation: self.incarnation,
            echo: self.stamp as u32,
            linked: self.linked,
            state: self.state as u16,
        }
    }

    /// Whether it was heard at all.
    pub(super) const fn is_known(&self) -> bool {
        self.report.is_some()
    }

    /// The epoch of the ballot that the peer supports, if that includes the given incarnation of `node`. The
    /// epoch alone is ambiguous, because a proposer that lost its state may reuse it.
    pub(super) fn supports(&self, node: NodeId, incarnation: Incarnation) -> Option<u64> {
        let ballot = &self.report.as_ref()?.ballot;
        let includes = ballot.members.get(&node) == Some(&incarnation);
        (includes && ballot.standing != Standing::Withdrawn).then_some(ballot.epoch)
    }

    /// When it was heard last.
    pub(super) fn heard_at(&self) -> Duration {
        self.networks.values().copied().max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(state: u32, index: u8, count: u8, data: &'static [u8]) -> Part {
        Part { state, index, count, data: Bytes::from_static(data) }
    }

    #[test]
    fn a_state_is_put_together_once_whatever_the_order() {
        let mut peer = Peer::default();
        assert_eq!(peer.part(part(1, 1, 2, b"b")), None);
        assert_eq!(peer.part(part(1, 1, 2, b"b")), None, "the other network");
        assert_eq!(peer.part(part(1, 0, 2, b"a")).as_deref(), Some(&b"ab"[..]));
        assert_eq!(peer.part(part(1, 0, 2, b"a")), None);
        assert_eq!(peer.part(part(3, 0, 2, b"x")), None);
        assert_eq!(peer.part(part(2, 0, 1, b"old")), None);
        assert_eq!(peer.part(part(4, 0, 1, b"")).as_deref(), Some(&b""[..]));
        assert_eq!(peer.part(part(3, 1, 2, b"y")), None);
    }

    #[test]
    fn an_earlier_life_is_not_listened_to_and_a_new_one_starts_afresh() {
        let mut peer = Peer::default();
        assert!(peer.heard(Incarnation(5), 0, Duration::ZERO));
        peer.linked = true;
        assert!(!peer.heard(Incarnation(4), 0, Duration::ZERO));
        assert!(peer.linked);
        assert!(peer.heard(Incarnation(6), 0, Duration::ZERO));
        assert!(!peer.linked);
    }
}
