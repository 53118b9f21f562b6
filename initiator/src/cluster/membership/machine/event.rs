//! Events of the membership machine.

use bytes::Bytes;

use super::view::{Incarnation, View};
use crate::cluster::keys::NodeId;

/// The state that a node publishes to its peers: opaque, and at most [`crate::limits::PEER_STATE_LEN_MAX`]
/// bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerState {
    /// The publishing node.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The published state. After rapid changes, intermediate states may be skipped, but the latest always
    /// arrives.
    pub payload: Bytes,
}

/// A change in membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A new view replaces the previous one.
    View(View),
    /// The view is lost, so this node must not take over any LUN. It may keep the claims that it has.
    NoView(Why),
    /// The link to a peer has failed in either direction. A view without it may follow.
    Suspected(NodeId),
    /// The link to a peer has come up in both directions.
    Heard {
        /// The peer.
        node: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
    },
    /// A peer has published a new state, or restarted.
    State(PeerState),
    /// Another machine is running as this node. The local machine stops participating in the cluster.
    Usurped {
        /// The other machine's incarnation.
        known: Incarnation,
    },
}

/// The reason for losing a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// Too few members are reachable.
    Lonely,
    /// A view change is in progress: this node has accepted another proposed view, or was excluded from one.
    Changing,
    /// This node is leaving.
    Leaving,
}
