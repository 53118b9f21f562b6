//! Farewells: datagrams that a node signs in advance, for another process to send once the node has died.
//!
//! Peers then drop that incarnation without waiting for a timeout. A farewell says nothing about later
//! incarnations, so a replay is harmless.

use bytes::Bytes;

use super::config::Config;
use super::mac::Secret;
use super::state::Machine;
use super::view::Incarnation;
use super::wire::{Body, Datagram};

impl Config {
    /// The farewell of this node's `incarnation`, with a `note` for the peers' application.
    pub(crate) fn farewell(&self, secret: &Secret, incarnation: Incarnation, note: Bytes) -> Bytes {
        let configuration = self.checksum();
        Datagram { from: self.node, incarnation, stamp: u64::MAX, configuration, body: Body::Farewell(note) }
            .encode(secret)
    }
}

impl Machine {
    /// The notes in the farewells of the peers' latest incarnations.
    pub(crate) fn farewells(&self) -> impl Iterator<Item = &Bytes> {
        self.peers.values().flat_map(|peer| &peer.farewells)
    }
}
