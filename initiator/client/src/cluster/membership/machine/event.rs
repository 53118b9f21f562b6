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
    /// A new membership view was agreed, and replaces the previous view.
    View(View),
    /// This node no longer has a membership view, so it must not take over any LUN. It may keep its existing
    /// claims.
    NoView(NoViewReason),
    /// The link to a peer has failed in at least one direction. A view without that peer may follow.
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
    /// Another host is running with this node's ID. The local node stops participating in the cluster.
    Usurped {
        /// The other host's incarnation.
        known: Incarnation,
    },
}

/// Why this node no longer has a valid membership view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoViewReason {
    /// Too few members are reachable.
    Lonely,
    /// A view change is in progress: this node has accepted another proposed view, or was excluded from one.
    Changing,
    /// This node is leaving.
    Leaving,
}
