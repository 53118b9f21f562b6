//! The cluster that uses a lab: an owner, which holds the reservations, and the nodes that it may fence.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use lunkeep_tests::wire::{Peer, rw10};

pub(super) const IQN: &str = "iqn.2026-11.org.example:lab";
/// A node's number is its ISID and its reservation key. With several, copies can differ in their fences.
pub(super) const NODES: [u16; 4] = [2, 3, 4, 5];
const OWNER: u16 = 1;

const GOOD: u8 = 0;
const RESERVATION_CONFLICT: u8 = 0x18;
const RESERVE: u8 = 1;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER_AND_IGNORE_EXISTING_KEY: u8 = 6;

const OWNERS_BLOCK: u32 = 20;
const NODES_BLOCK: u32 = 21;

pub(super) struct Cluster {
    owner: Peer,
    nodes: [(u16, Peer); NODES.len()],
}

impl Cluster {
    pub(super) fn log_in(portal: SocketAddr, luns: u8) -> Self {
        let log_in = |node| {
            let mut peer = Peer::login(portal, IQN, node);
            (0..luns).for_each(|lun| peer.attach(lun));
            peer
        };
        Self { owner: log_in(OWNER), nodes: NODES.map(|node| (node, log_in(node))) }
    }

    pub(super) fn serial_number(&mut self, lun: u8) -> Vec<u8> {
        let answer = self.owner.command_in(lun, &[0x12, 1, 0x80, 0, 255, 0], 255);
        assert_eq!(answer.status, GOOD, "{answer:?}");
        answer.data
    }

    /// Returns the byte that fills the owner's block, and replaces it.
    pub(super) fn swap_stamp(&mut self, lun: u8, stamp: u8) -> u8 {
        let answer = self.owner.read_blocks(lun, OWNERS_BLOCK, 1, 512);
        assert_eq!(answer.status, GOOD, "{answer:?}");
        assert!(write(&mut self.owner, lun, OWNERS_BLOCK, stamp), "the owner cannot write");
        answer.data[0]
    }

    /// Lets every node try a write, and returns those that could not.
    pub(super) fn shut_out(&mut self, lun: u8) -> BTreeSet<u16> {
        let refused = |(node, peer): &mut (u16, Peer)| (!write(peer, lun, NODES_BLOCK, 1)).then_some(*node);
        self.nodes.iter_mut().filter_map(refused).collect()
    }

    /// Fences `victim`. The other nodes register, except those that are `fenced`.
    pub(super) fn fence(&mut self, lun: u8, victim: u16, fenced: &BTreeSet<u16>) {
        let owner = u64::from(OWNER);
        assert_eq!(self.owner.reserve_out(lun, REGISTER_AND_IGNORE_EXISTING_KEY, 0, owner, 0), GOOD);
        for (node, peer) in
            self.nodes.iter_mut().filter(|(node, _)| *node == victim || !fenced.contains(node))
        {
            assert_eq!(peer.reserve_out(lun, REGISTER_AND_IGNORE_EXISTING_KEY, 0, (*node).into(), 0), GOOD);
        }
        assert_eq!(self.owner.reserve_out(lun, RESERVE, owner, 0, 0), GOOD);
        assert_eq!(self.owner.reserve_out(lun, PREEMPT_AND_ABORT, owner, victim.into(), 0), GOOD);
    }
}

/// Whether the reservation allows the write. It has FUA, so that killing the server loses nothing.
fn write(peer: &mut Peer, lun: u8, block: u32, byte: u8) -> bool {
    assert!(peer.is_ready(lun));
    let mut cdb = rw10(0x2a, block, 1);
    cdb[1] = 0x08;
    let answer = peer.command_out(lun, &cdb, &[byte; 512]);
    assert!(matches!(answer.status, GOOD | RESERVATION_CONFLICT), "{answer:?}");
    answer.status == GOOD
}
