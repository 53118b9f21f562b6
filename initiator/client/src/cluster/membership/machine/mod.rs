//! The membership state machine. Nodes exchange heartbeats over one or more networks and agree on a [`View`].
//!
//! A view is a set of nodes and an epoch. Every member has accepted it, and never returns to an earlier one.
//! It needs more than half of all votes, or exactly half and a majority of the coordinators. Any two views
//! therefore share a node or a coordinator, which keeps them from being held at the same time.
//!
//! A node with a view may take over the claims of nodes outside it ([`crate::cluster::keys::EvictionProof`]).
//! A node without one may take nothing over, but may keep its claims: the target rejects its writes after a
//! takeover.
//!
//! Placement belongs to the node daemon, and the safety of a takeover to [`crate::cluster::claim`].

mod agreement;
mod clique;
mod config;
mod coordinator;
mod event;
mod farewell;
mod identity;
mod mac;
mod peer;
mod rivals;
mod state;
#[cfg(test)]
mod tests;
mod view;
mod wire;

pub use config::{Config, ConfigError, Timing};
pub use coordinator::{CoordinatorRequest, ForeignBlock, Race, Record, Reply, Verdict};
pub use event::{Event, NoViewReason, PeerState};
pub use mac::{SEAL_LEN, Secret};
pub use state::{Durable, Machine, PeerStatus, Proposal, Transmit, round};
pub use view::{Incarnation, QuorumBasis, View};
