//! Who is in the cluster: nodes hear each other over two or more networks, and those that do agree on a [`View`].
//!
//! A view is a set of nodes and an epoch. Each of its nodes has accepted it, and none of them goes back to one before it. It is agreed on when
//! its nodes have more than half of all votes, or exactly half and the coordinator units besides. So two views that hold at a time have a node
//! in common, or the same coordinators; and two different views never have one epoch, whoever can hear whom.
//!
//! What a view is good for: a node that has one may take over the claims of nodes that are not in it ([`crate::cluster::keys::Departure`]). A node that has
//! none may not take anything. It may go on with what it has: the target refuses its writes as soon as somebody has taken over.
//!
//! Deliberately not here: what runs where (the node daemon), and what makes a takeover safe (`crate::cluster::claim`).

mod agreement;
mod config;
mod coordinator;
mod event;
mod identity;
mod peer;
mod seal;
mod state;
#[cfg(test)]
mod tests;
mod view;
mod wire;
mod wish;

pub use config::{Config, ConfigError, Timing};
pub use coordinator::{Ask, ForeignBlock, Race, Record, Reply, Verdict};
pub use event::{Event, PeerState, Why};
pub use seal::{SEAL_LEN, Secret};
pub use state::{Durable, Machine, PeerStatus, Proposal, Transmit, round};
pub use view::{Grounds, Incarnation, View};
