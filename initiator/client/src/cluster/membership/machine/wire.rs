//! The format of datagrams between nodes.
//!
//! | Bytes | Field (big-endian) |
//! |---|---|
//! | 0 to 5 | `LKNODE` |
//! | 6 | version, 1 |
//! | 7 | 1: heartbeat, 2: state fragment, 3: probe, 4: farewell, 5: reply; 3 and 5 are laid out as 1 |
//! | 8 to 21 | sender: node (2), incarnation (4), stamp (8) |
//! | 22 to 25 | checksum of the configuration that all nodes must share |
//! | then | body |
//! | last 16 | HMAC of the preceding bytes ([`Secret`]) |
//!
//! Each heartbeat carries the sender's complete membership state, so losing one is harmless. It fits an
//! Ethernet frame even with [`NODES_MAX`] nodes.
//!
//! The stamp is the sender's time in microseconds, and rises strictly within an incarnation. Peers echo its
//! low half, so the sender knows how recent each peer's information is, even if datagrams are delayed or
//! replayed.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, TryGetError};

use super::mac::Secret;
use super::view::{Incarnation, QuorumBasis};
use crate::cluster::keys::NodeId;
use crate::limits::{NODES_MAX, STATE_PART_LEN};

const MAGIC: &[u8; 6] = b"LKNODE";
const VERSION: u8 = 1;
const HEARTBEAT: u8 = 1;
const FRAGMENT: u8 = 2;
const PROBE: u8 = 3;
const FAREWELL: u8 = 4;
const REPLY: u8 = 5;
/// A flag in the encoded node number of a `Heard` entry, set if the link to that node works in both
/// directions.
const LINKED: u16 = 1 << 15;
const LEAVING: u8 = 1;
const AGREED: u8 = 2;
const WITHDRAWN: u8 = 4;
/// The position of the [`Tenure`] in a heartbeat's flags. Releases up to 0.1.3 leave it zero, and ignore it.
const TENURE_SHIFT: u8 = 3;

/// Nodes and their incarnations.
pub(super) type Members = BTreeMap<NodeId, Incarnation>;

/// The status of a proposed membership view (`Ballot`), as seen by the heartbeat's sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum BallotStatus {
    /// The sender has accepted the proposal, but does not know yet whether all other members have.
    Accepted,
    /// The proposal has been agreed and installed as the membership view.
    Agreed(QuorumBasis),
    /// The sender has withdrawn its vote for this proposal, and is about to accept another proposal.
    Withdrawn,
}

/// How firmly a node has quorum, in ascending order. See [`super::rivals`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tenure {
    #[default]
    None = 1,
    /// The node has a view, but does not use it yet.
    Probation = 2,
    /// The node's view has just expired, and a new one may follow.
    Lapsed = 3,
    Holding = 4,
}

/// The latest proposed view that a node has accepted. A node supports only one at a time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Ballot {
    pub(super) epoch: u64,
    pub(super) members: Members,
    pub(super) status: BallotStatus,
}

/// A heartbeat's entry for one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Heard {
    pub(super) incarnation: Incarnation,
    /// The low 32 bits of the newest heartbeat timestamp received from the peer.
    pub(super) echo: u32,
    pub(super) linked: bool,
    /// Acknowledges the newest of the peer's published states that has arrived completely. Holds the low 16
    /// bits of that state's sequence number.
    pub(super) state: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Heartbeat {
    pub(super) leaving: bool,
    pub(super) tenure: Tenure,
    pub(super) ballot: Ballot,
    pub(super) heard: BTreeMap<NodeId, Heard>,
}

/// A fragment of a node's published state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fragment {
    /// The state's sequence number.
    pub(super) state: u32,
    pub(super) index: u8,
    pub(super) count: u8,
    pub(super) data: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Body {
    Heartbeat(Heartbeat),
    Fragment(Fragment),
    /// An identity probe, sent at startup to detect a duplicate node ID or a lost state file. Unlike a
    /// heartbeat, it must not change what the receiver knows about the sender. See [`super::identity`].
    Probe(Heartbeat),
    /// The answer to a node with another configuration. It is not answered in turn.
    Reply(Heartbeat),
    /// The sender has died, and left this note. See [`super::farewell`].
    Farewell(Bytes),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Datagram {
    pub(super) from: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) stamp: u64,
    /// The checksum of the configuration that all nodes must share.
    pub(super) configuration: u32,
    pub(super) body: Body,
}

impl Datagram {
    pub(super) fn encode(&self, secret: &Secret) -> Bytes {
        let mut out = Vec::with_capacity(256);
        out.put_slice(MAGIC);
        out.put_u8(VERSION);
        out.put_u8(match self.body {
            Body::Heartbeat(_) => HEARTBEAT,
            Body::Fragment(_) => FRAGMENT,
            Body::Probe(_) => PROBE,
            Body::Reply(_) => REPLY,
            Body::Farewell(_) => FAREWELL,
        });
        out.put_u16(self.from.number());
        out.put_u32(self.incarnation.0);
        out.put_u64(self.stamp);
        out.put_u32(self.configuration);
        match &self.body {
            Body::Heartbeat(heartbeat) | Body::Probe(heartbeat) | Body::Reply(heartbeat) => {
                heartbeat.encode(&mut out)
            }
            Body::Farewell(note) => out.put_slice(note),
            Body::Fragment(Fragment { state, index, count, data }) => {
                out.put_u32(*state);
                out.put_slice(&[*index, *count]);
                out.put_slice(data);
            }
        }
        secret.seal(&mut out);
        out.into()
    }

    /// Returns `None` if the datagram is malformed, fails authentication or has an unknown version or type.
    pub(super) fn decode(datagram: &[u8], secret: &Secret) -> Option<Self> {
        let mut body = secret.open(datagram)?.strip_prefix(MAGIC)?.strip_prefix(&[VERSION])?;
        Self::fields(&mut body).ok().flatten().filter(|_| body.is_empty())
    }

    /// Whether the datagram has the magic number but fails authentication, for example because the sender
    /// uses a different secret.
    pub(super) fn is_foreign(datagram: &[u8], secret: &Secret) -> bool {
        datagram.starts_with(MAGIC) && secret.open(datagram).is_none()
    }

    fn fields(body: &mut &[u8]) -> Result<Option<Self>, TryGetError> {
        let kind = body.try_get_u8()?;
        let Some(from) = NodeId::new(body.try_get_u16()?) else { return Ok(None) };
        let incarnation = Incarnation(body.try_get_u32()?);
        let (stamp, configuration) = (body.try_get_u64()?, body.try_get_u32()?);
        let body = match kind {
            HEARTBEAT => Heartbeat::decode(body)?.map(Body::Heartbeat),
            FRAGMENT => Fragment::decode(body)?.map(Body::Fragment),
            PROBE => Heartbeat::decode(body)?.map(Body::Probe),
            REPLY => Heartbeat::decode(body)?.map(Body::Reply),
            FAREWELL => Some(Body::Farewell(body.copy_to_bytes(body.len()))),
            _ => None,
        };
        Ok(body.map(|body| Self { from, incarnation, stamp, configuration, body }))
    }
}

impl Heartbeat {
    fn encode(&self, out: &mut Vec<u8>) {
        let Self { leaving, tenure, ballot: Ballot { epoch, members, status }, heard } = self;
        let (status, won, of) = match status {
            BallotStatus::Accepted => (0, 0, 0),
            BallotStatus::Withdrawn => (WITHDRAWN, 0, 0),
            BallotStatus::Agreed(QuorumBasis::Majority) => (AGREED, 0, 0),
            BallotStatus::Agreed(QuorumBasis::Coordinators { won, of }) => (AGREED, *won, *of),
        };
        out.put_u8(if *leaving { LEAVING } else { 0 } | status | (*tenure as u8) << TENURE_SHIFT);
        out.put_u16(won);
        out.put_u16(of);
        out.put_u64(*epoch);
        out.put_u8(count(members.len()));
        for (node, incarnation) in members {
            out.put_u16(node.number());
            out.put_u32(incarnation.0);
        }
        out.put_u8(count(heard.len()));
        for (node, Heard { incarnation, echo, linked, state }) in heard {
            out.put_u16(node.number() | if *linked { LINKED } else { 0 });
            out.put_u32(incarnation.0);
            out.put_u32(*echo);
            out.put_u16(*state);
        }
    }

    fn decode(body: &mut &[u8]) -> Result<Option<Self>, TryGetError> {
        let flags = body.try_get_u8()?;
        let (won, of) = (body.try_get_u16()?, body.try_get_u16()?);
        let grounds = if of == 0 { QuorumBasis::Majority } else { QuorumBasis::Coordinators { won, of } };
        let status = match flags & (AGREED | WITHDRAWN) {
            0 => BallotStatus::Accepted,
            AGREED => BallotStatus::Agreed(grounds),
            _ => BallotStatus::Withdrawn,
        };
        let tenure = match flags >> TENURE_SHIFT & 7 {
            // The sender does not say whether its view has expired.
            0 if flags & (AGREED | LEAVING) == AGREED => Tenure::Lapsed,
            2 => Tenure::Probation,
            3 => Tenure::Lapsed,
            4 => Tenure::Holding,
            _ => Tenure::None,
        };
        let epoch = body.try_get_u64()?;
        let mut members = Members::new();
        for _ in 0..body.try_get_u8()? {
            let Some(node) = NodeId::new(body.try_get_u16()?) else { return Ok(None) };
            members.insert(node, Incarnation(body.try_get_u32()?));
        }
        let mut heard = BTreeMap::new();
        for _ in 0..body.try_get_u8()? {
            let word = body.try_get_u16()?;
            let Some(node) = NodeId::new(word & !LINKED) else { return Ok(None) };
            let incarnation = Incarnation(body.try_get_u32()?);
            let (echo, state) = (body.try_get_u32()?, body.try_get_u16()?);
            heard.insert(node, Heard { incarnation, echo, linked: word & LINKED != 0, state });
        }
        let ballot = Ballot { epoch, members, status };
        Ok(Some(Self { leaving: flags & LEAVING != 0, tenure, ballot, heard }))
    }
}

impl Fragment {
    fn decode(body: &mut &[u8]) -> Result<Option<Self>, TryGetError> {
        let state = body.try_get_u32()?;
        let (index, count) = (body.try_get_u8()?, body.try_get_u8()?);
        let data = body.copy_to_bytes(body.len());
        Ok((index < count && data.len() <= STATE_PART_LEN).then_some(Self { state, index, count, data }))
    }
}

/// Encodes a list length in one byte. It fits, because `Config::check` limits all lists to [`NODES_MAX`]
/// entries.
fn count(len: usize) -> u8 {
    const { assert!(NODES_MAX <= 255) };
    u8::try_from(len).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn secret() -> Secret {
        Secret::new("blue", b"secret")
    }

    fn datagram(body: Body) -> Datagram {
        let from = NodeId::new(0x123).unwrap();
        Datagram {
            from,
            incarnation: Incarnation(7),
            stamp: 0x0102_0304_0506_0708,
            configuration: 0x1122_3344,
            body,
        }
    }

    fn heartbeat(nodes: u16, status: BallotStatus) -> Datagram {
        let node = |number| NodeId::new(number).unwrap();
        let members = (0..nodes).map(|number| (node(number), Incarnation(u32::from(number) + 9))).collect();
        let heard = (0..nodes).map(|number| {
            let linked = number % 2 == 0;
            (node(number), Heard { incarnation: Incarnation(3), echo: 0xdead_beef, linked, state: number })
        });
        let ballot = Ballot { epoch: 77, members, status };
        let tenure = [Tenure::Probation, Tenure::None, Tenure::Lapsed].get(usize::from(nodes));
        let tenure = tenure.copied().unwrap_or(Tenure::Holding);
        datagram(Body::Heartbeat(Heartbeat { leaving: nodes == 1, tenure, ballot, heard: heard.collect() }))
    }

    #[test]
    fn datagrams_round_trip() {
        let fragment = Fragment { state: 5, index: 1, count: 3, data: Bytes::from_static(b"abc") };
        let coordinators = QuorumBasis::Coordinators { won: 2, of: 3 };
        for datagram in [
            heartbeat(0, BallotStatus::Accepted),
            heartbeat(2, BallotStatus::Withdrawn),
            heartbeat(1, BallotStatus::Agreed(QuorumBasis::Majority)),
            heartbeat(16, BallotStatus::Agreed(coordinators)),
            datagram(Body::Fragment(fragment)),
        ] {
            assert_eq!(Datagram::decode(&datagram.encode(&secret()), &secret()), Some(datagram));
        }
    }

    #[test]
    fn layout_matches_documentation() {
        let bytes = heartbeat(1, BallotStatus::Accepted).encode(&secret());
        let expected = [
            &b"LKNODE\x01\x01\x01\x23\0\0\0\x07\x01\x02\x03\x04\x05\x06\x07\x08\x11\x22\x33\x44"[..],
            &[9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 77, 1, 0, 0, 0, 0, 0, 9],
            &[1, 0x80, 0, 0, 0, 0, 3, 0xde, 0xad, 0xbe, 0xef, 0, 0],
        ]
        .concat();
        assert_eq!(bytes[..bytes.len() - 16], expected);
    }

    #[test]
    fn agreed_ballot_of_an_earlier_release_counts_as_quorum() {
        for (flags, expected) in
            [(0, Tenure::None), (AGREED, Tenure::Lapsed), (AGREED | LEAVING, Tenure::None)]
        {
            let body = [&[flags][..], &[0; 14]].concat();
            assert_eq!(Heartbeat::decode(&mut &body[..]).unwrap().unwrap().tenure, expected);
        }
    }

    #[test]
    fn largest_heartbeat_fits_an_ethernet_frame() {
        let nodes = u16::try_from(NODES_MAX).unwrap();
        let len = heartbeat(nodes, BallotStatus::Accepted).encode(&secret()).len();
        assert!(len <= 1500 - 40 - 8, "{len} bytes");
    }

    proptest! {
        #[test]
        fn garbage_with_a_valid_mac_is_rejected_or_round_trips(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0_u8..6) {
            let mut whole = [&b"LKNODE\x01"[..], &[kind]].concat();
            whole.append(&mut bytes);
            secret().seal(&mut whole);
            if let Some(read) = Datagram::decode(&whole, &secret()) {
                prop_assert_eq!(Datagram::decode(&read.encode(&secret()), &secret()), Some(read));
            }
        }
    }
}
