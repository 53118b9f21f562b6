//! What membership tells its user.

use bytes::Bytes;

use super::view::{Incarnation, View};
use crate::cluster::keys::NodeId;

/// What a node says of itself to all others: opaque here, and at most some KiB ([`crate::limits::PEER_STATE_LEN_MAX`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerState {
    /// Whose.
    pub node: NodeId,
    /// Of which of its lives.
    pub incarnation: Incarnation,
    /// What it set last. States may be passed over when they change quickly; the last one arrives.
    pub payload: Bytes,
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This node and the others of the view have agreed on it. It replaces the one before.
    View(View),
    /// This node has no view any more, and may take nothing over. What it has claimed it may go on with, for as long as its policy allows.
    NoView(Why),
    /// A node is not heard any more, or does not hear this one. A view without it may follow.
    Suspected(NodeId),
    /// Messages go back and forth with this node, which was not so before.
    Heard {
        /// Who.
        node: NodeId,
        /// In which life.
        incarnation: Incarnation,
    },
    /// A node has a new state, or is in a new life.
    State(PeerState),
    /// Another machine is running as this node. This one takes no further part.
    Usurped {
        /// The life that they know.
        known: Incarnation,
    },
}

/// Why there is no view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// Too few of its nodes are heard.
    Lonely,
    /// This node has accepted another view, or was left out of one.
    Changing,
    /// This node leaves.
    Leaving,
}
