//! What this node knows about the networks between the nodes, and the advice that follows. It does no I/O, and
//! affects neither placement nor whether a group counts as ready.
//!
//! A peer that is off and one whose heartbeats are blocked usually look the same, because a node leaves no
//! trace at the target while it only waits or keeps its claims. So all advice about a missing peer names the
//! network, and evidence that the peer runs only moves that cause to the front.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::settings::ClusterSettings;
use crate::cluster::keys::NodeId;
use crate::cluster::membership::driver::Snapshot;

/// The networks as one node sees them.
#[derive(Clone, Debug, Default)]
pub struct Networks {
    /// This node's heartbeat addresses, one for each network.
    addresses: Vec<SocketAddr>,
    /// The addresses of this node, for heartbeats or metrics, that the host cannot use now.
    missing: Vec<SocketAddr>,
    peers: BTreeMap<NodeId, Contact>,
}

/// What this node knows about one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Contact {
    /// Heartbeats pass in both directions. None has arrived lately on the networks with the indexes `silent`.
    Linked { silent: Vec<usize> },
    /// The peer's heartbeats arrive, but do not acknowledge this node's.
    OneWay,
    /// No heartbeats arrive, but the peer has won a coordinator since they stopped.
    AtTarget,
    /// There is no sign of life.
    None,
}

impl Networks {
    pub(super) fn new(
        cluster: &ClusterSettings,
        me: NodeId,
        snapshot: &Snapshot,
        missing: Vec<SocketAddr>,
    ) -> Self {
        let failure_timeout = cluster.heartbeat * cluster.misses;
        let mut peers = BTreeMap::new();
        for (&node, peer) in &snapshot.peers {
            // The link to a dead peer goes down shortly before its last heartbeat is a failure timeout old.
            let is_sending = peer.heard.iter().flatten().any(|age| *age < failure_timeout / 2);
            let contact = if peer.linked && !peer.leaving {
                let mut silent = Vec::new();
                for (network, age) in peer.heard.iter().enumerate() {
                    if age.is_none_or(|age| age > failure_timeout) {
                        silent.push(network);
                    }
                }
                Contact::Linked { silent }
            } else if is_sending && !peer.leaving {
                Contact::OneWay
            } else if snapshot.winners.contains(&node) {
                Contact::AtTarget
            } else {
                Contact::None
            };
            peers.insert(node, contact);
        }
        Self { addresses: cluster.addresses(me).to_vec(), missing, peers }
    }

    /// Whether heartbeats pass between this node and `peer` in both directions.
    pub(super) fn is_linked(&self, peer: NodeId) -> bool {
        matches!(self.peers.get(&peer), Some(Contact::Linked { .. }))
    }

    /// Why `peer`, whose configuration is not known to differ, may not be a member, and what to do.
    pub(super) fn explain_absence(&self, cluster: &ClusterSettings, peer: NodeId) -> String {
        let name = cluster.name_of(peer);
        let mut paths = Vec::new();
        for (ours, theirs) in self.addresses.iter().zip(cluster.addresses(peer)) {
            paths.push((*ours, *theirs));
        }
        let remedy = remedy(&paths);
        match self.peers.get(&peer).unwrap_or(&Contact::None) {
            Contact::Linked { .. } => format!(
                "{name} answers this node, but is not a member yet; if that lasts, run `cluster status` on \
                 {name} to see which node it cannot reach over the network"
            ),
            Contact::OneWay => {
                format!("{name} is running, but does not receive this node's heartbeats; {remedy}")
            }
            Contact::AtTarget => format!(
                "{name} has won the tie-break at the target, so it was running while its heartbeats did not \
                 arrive; {remedy}, and that both nodes have the same secret. If {name} has stopped since, start it"
            ),
            Contact::None => format!(
                "{name} is absent; start it. If it is running, {remedy}, and compare its file and secret with \
                 this node's"
            ),
        }
    }

    /// The faults of the networks that this node, `me`, works around, each with a remedy.
    pub(super) fn notes(&self, cluster: &ClusterSettings, me: NodeId) -> Vec<String> {
        let mut notes = Vec::new();
        for address in &self.missing {
            notes.push(missing_address(&cluster.name_of(me), *address));
        }
        for (&peer, contact) in &self.peers {
            let Contact::Linked { silent } = contact else { continue };
            let mut paths = Vec::new();
            for (network, (ours, theirs)) in self.addresses.iter().zip(cluster.addresses(peer)).enumerate() {
                // A missing address already explains the silence of every peer on its network.
                if silent.contains(&network) && !self.missing.contains(ours) {
                    paths.push((*ours, *theirs));
                }
            }
            if !paths.is_empty() {
                notes.push(format!(
                    "the heartbeats of {name} do not arrive on every network; {}, and that {name} has its address there",
                    remedy(&paths),
                    name = cluster.name_of(peer),
                ));
            }
        }
        notes
    }
}

/// Says that the host of the node called `node` cannot use `address` now.
pub(super) fn missing_address(node: &str, address: SocketAddr) -> String {
    format!(
        "the address {address} of {node} is absent from this host, or still tentative; bring its network up, \
         and the node uses it without a restart"
    )
}

/// What to do about heartbeats that do not pass on `paths`, each of which is this node's address and a peer's.
fn remedy(paths: &[(SocketAddr, SocketAddr)]) -> String {
    let mut ends = Vec::new();
    for (ours, theirs) in paths {
        ends.push(format!(" between the ports {ours} and {theirs}"));
    }
    format!("check that the network and its firewalls pass UDP both ways{}", ends.join(" and"))
}
