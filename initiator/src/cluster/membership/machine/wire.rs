//! Datagrams between nodes.
//!
//! | bytes | what, most significant byte first |
//! |---|---|
//! | 0 to 5 | `LKNODE` |
//! | 6 | version, 1 |
//! | 7 | 1: heartbeat, 2: part of a state, 3: probe (laid out as a heartbeat; since 0.1.2) |
//! | 8 to 21 | sender: node (2), incarnation (4), stamp (8) |
//! | 22 to 25 | checksum of what all nodes must have alike in their configuration |
//! | then | the heartbeat or the part |
//! | last 16 | code of all before ([`Secret`]) |
//!
//! A heartbeat has everything that a node has to say about membership, so that none of them matters: the next one says it again. It is one
//! datagram of an Ethernet frame, also with [`NODES_MAX`] nodes.
//!
//! The stamp is the sender's time in microseconds, and higher in each datagram of one life. Others return its low half: so a node knows how old
//! the newest thing is that the other has heard of it, whatever was delayed, held back or sent again meanwhile.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, TryGetError};

use super::seal::Secret;
use super::view::{Grounds, Incarnation};
use crate::cluster::keys::NodeId;
use crate::limits::{NODES_MAX, STATE_PART_LEN};

const MAGIC: &[u8; 6] = b"LKNODE";
const VERSION: u8 = 1;
const HEARTBEAT: u8 = 1;
const PART: u8 = 2;
const PROBE: u8 = 3;
/// In the number of a node that was heard: messages go back and forth with it.
const LINKED: u16 = 1 << 15;
const LEAVING: u8 = 1;
const AGREED: u8 = 2;
const WITHDRAWN: u8 = 4;

/// Nodes with the lives that are meant.
pub(super) type Members = BTreeMap<NodeId, Incarnation>;

/// How far a ballot has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Standing {
    /// The sender has accepted it.
    Accepted,
    /// It is a view.
    Agreed(Grounds),
    /// The sender supports it no more, and will go on to another one.
    Withdrawn,
}

/// The newest set of nodes that a node has accepted. It supports no other one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Ballot {
    pub(super) epoch: u64,
    pub(super) members: Members,
    pub(super) standing: Standing,
}

/// What a node says of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Heard {
    pub(super) incarnation: Incarnation,
    /// Low half of the newest stamp that came from it.
    pub(super) echo: u32,
    pub(super) linked: bool,
    /// Low half of the number of the newest state that came from it whole.
    pub(super) state: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Heartbeat {
    pub(super) leaving: bool,
    pub(super) ballot: Ballot,
    pub(super) heard: BTreeMap<NodeId, Heard>,
}

/// A piece of a node's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part {
    /// Number of the state; a later one has a higher one.
    pub(super) state: u32,
    pub(super) index: u8,
    pub(super) count: u8,
    pub(super) data: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Body {
    Heartbeat(Heartbeat),
    Part(Part),
    /// A heartbeat that must not change the receiver's record of the sender; see [`super::identity`].
    Probe(Heartbeat),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Datagram {
    pub(super) from: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) stamp: u64,
    /// Checksum of what all nodes must have alike.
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
            Body::Part(_) => PART,
            Body::Probe(_) => PROBE,
        });
        out.put_u16(self.from.number());
        out.put_u32(self.incarnation.0);
        out.put_u64(self.stamp);
        out.put_u32(self.configuration);
        match &self.body {
            Body::Heartbeat(heartbeat) | Body::Probe(heartbeat) => heartbeat.encode(&mut out),
            Body::Part(Part { state, index, count, data }) => {
                out.put_u32(*state);
                out.put_slice(&[*index, *count]);
                out.put_slice(data);
            }
        }
        secret.seal(&mut out);
        out.into()
    }

    /// Reads a datagram; `None` for anything that no node of this cluster and version sent.
    pub(super) fn decode(datagram: &[u8], secret: &Secret) -> Option<Self> {
        let mut body = secret.open(datagram)?.strip_prefix(MAGIC)?.strip_prefix(&[VERSION])?;
        Self::fields(&mut body).ok().flatten().filter(|_| body.is_empty())
    }

    /// Whether a node has sent this, as it seems, that has another secret.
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
            PART => Part::decode(body)?.map(Body::Part),
            PROBE => Heartbeat::decode(body)?.map(Body::Probe),
            _ => None,
        };
        Ok(body.map(|body| Self { from, incarnation, stamp, configuration, body }))
    }
}

impl Heartbeat {
    fn encode(&self, out: &mut Vec<u8>) {
        let Self { leaving, ballot: Ballot { epoch, members, standing }, heard } = self;
        let (standing, won, of) = match standing {
            Standing::Accepted => (0, 0, 0),
            Standing::Withdrawn => (WITHDRAWN, 0, 0),
            Standing::Agreed(Grounds::Majority) => (AGREED, 0, 0),
            Standing::Agreed(Grounds::Coordinators { won, of }) => (AGREED, *won, *of),
        };
        out.put_u8(if *leaving { LEAVING } else { 0 } | standing);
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
        let grounds = if of == 0 { Grounds::Majority } else { Grounds::Coordinators { won, of } };
        let standing = match flags & (AGREED | WITHDRAWN) {
            0 => Standing::Accepted,
            AGREED => Standing::Agreed(grounds),
            _ => Standing::Withdrawn,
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
        let ballot = Ballot { epoch, members, standing };
        Ok(Some(Self { leaving: flags & LEAVING != 0, ballot, heard }))
    }
}

impl Part {
    fn decode(body: &mut &[u8]) -> Result<Option<Self>, TryGetError> {
        let state = body.try_get_u32()?;
        let (index, count) = (body.try_get_u8()?, body.try_get_u8()?);
        let data = body.copy_to_bytes(body.len());
        Ok((index < count && data.len() <= STATE_PART_LEN).then_some(Self { state, index, count, data }))
    }
}

/// No list has more than [`NODES_MAX`] entries, which the configuration sees to.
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

    fn heartbeat(nodes: u16, standing: Standing) -> Datagram {
        let node = |number| NodeId::new(number).unwrap();
        let members = (0..nodes).map(|number| (node(number), Incarnation(u32::from(number) + 9))).collect();
        let heard = (0..nodes).map(|number| {
            let linked = number % 2 == 0;
            (node(number), Heard { incarnation: Incarnation(3), echo: 0xdead_beef, linked, state: number })
        });
        let ballot = Ballot { epoch: 77, members, standing };
        datagram(Body::Heartbeat(Heartbeat { leaving: nodes == 1, ballot, heard: heard.collect() }))
    }

    #[test]
    fn a_datagram_is_read_as_it_was_written() {
        let part = Part { state: 5, index: 1, count: 3, data: Bytes::from_static(b"abc") };
        let coordinators = Grounds::Coordinators { won: 2, of: 3 };
        for datagram in [
            heartbeat(0, Standing::Accepted),
            heartbeat(2, Standing::Withdrawn),
            heartbeat(1, Standing::Agreed(Grounds::Majority)),
            heartbeat(16, Standing::Agreed(coordinators)),
            datagram(Body::Part(part)),
        ] {
            assert_eq!(Datagram::decode(&datagram.encode(&secret()), &secret()), Some(datagram));
        }
    }

    #[test]
    fn the_layout_is_the_one_that_is_documented() {
        let bytes = heartbeat(1, Standing::Accepted).encode(&secret());
        let expected = [
            &b"LKNODE\x01\x01\x01\x23\0\0\0\x07\x01\x02\x03\x04\x05\x06\x07\x08\x11\x22\x33\x44"[..],
            &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 77, 1, 0, 0, 0, 0, 0, 9],
            &[1, 0x80, 0, 0, 0, 0, 3, 0xde, 0xad, 0xbe, 0xef, 0, 0],
        ]
        .concat();
        assert_eq!(bytes[..bytes.len() - 16], expected);
    }

    #[test]
    fn a_heartbeat_of_the_largest_cluster_fits_an_ethernet_frame() {
        let nodes = u16::try_from(NODES_MAX).unwrap();
        let len = heartbeat(nodes, Standing::Accepted).encode(&secret()).len();
        assert!(len <= 1500 - 40 - 8, "{len} bytes");
    }

    proptest! {
        #[test]
        fn no_sealed_nonsense_does_harm(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0_u8..4) {
            let mut whole = [&b"LKNODE\x01"[..], &[kind]].concat();
            whole.append(&mut bytes);
            secret().seal(&mut whole);
            if let Some(read) = Datagram::decode(&whole, &secret()) {
                prop_assert_eq!(Datagram::decode(&read.encode(&secret()), &secret()), Some(read));
            }
        }
    }
}
