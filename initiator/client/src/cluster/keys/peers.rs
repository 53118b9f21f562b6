//! Recognises the initiator ports of a cluster's nodes.
//!
//! A copy of a cluster has the same tag, node IDs and reservation keys. Only its ports differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lunkeep_common::name::{InitiatorPort, IscsiName};
use lunkeep_common::scsi::persistent::{AnyTransportId, TransportId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{ClaimKey, KeyKind, NodeId};

/// A compact fingerprint of a node's initiator ports, which the node reports to the other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Origin {
    /// The prefix of the node's ISIDs. It is generated when the node's state directory is created.
    #[serde(rename = "i")]
    isid: u32,
    /// The checksum of the initiator name, for targets that report no ISID.
    #[serde(rename = "n")]
    name: u32,
}

impl Origin {
    /// The fingerprint of the node that owns `port`.
    #[must_use]
    pub fn of(port: &InitiatorPort) -> Self {
        let [a, b, c, d, ..] = port.isid.0;
        Self { isid: u32::from_be_bytes([a, b, c, d]), name: checksum(&port.name) }
    }

    /// A number that tells the node from a copy of it with another state directory.
    #[doc(hidden)]
    #[must_use]
    pub const fn mark(self) -> u32 {
        self.isid
    }

    fn has(self, port: &TransportId) -> bool {
        match port {
            TransportId::Port(port) => Self::of(port).isid == self.isid,
            TransportId::Device(name) => checksum(name) == self.name,
        }
    }
}

fn checksum(name: &IscsiName) -> u32 {
    crc32c::crc32c(name.as_str().as_bytes())
}

/// Whether `claim` is a key that the `lunkeep-initiator claim` command left when it gave up (parked) the LUN.
/// By default, that command derives the key's node ID from the initiator name, which is taken from `port`.
pub(crate) fn is_parked_by_cli(claim: ClaimKey, port: &AnyTransportId) -> bool {
    let AnyTransportId::Iscsi(port) = port else { return false };
    let (TransportId::Port(InitiatorPort { name, .. }) | TransportId::Device(name)) = port;
    claim.kind == KeyKind::Parked && claim.node == NodeId::of_name(name)
}

/// The initiator port fingerprints (`Origin`) of a cluster's nodes. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Peers(Arc<Mutex<Origins>>);

#[derive(Debug, Default)]
struct Origins {
    current: BTreeMap<NodeId, Option<Origin>>,
    former: BTreeSet<(NodeId, Origin)>,
}

impl Peers {
    /// Replaces the initiator port fingerprints of all nodes. `None` matches any port, and is used for a node
    /// whose Lunkeep version is too old to report a fingerprint.
    pub fn learn(&self, known: BTreeMap<NodeId, Option<Origin>>) {
        self.0.lock().current = known;
    }

    /// Sets the initiator port fingerprints that nodes had before they were reinstalled. These are still
    /// needed because the old ports may hold reservations.
    pub fn set_former(&self, former: impl IntoIterator<Item = (NodeId, Origin)>) {
        self.0.lock().former = former.into_iter().collect();
    }

    /// Whether `port` belongs to the node that has registered `claim`. A handed key names the successor instead, so
    /// any node's port will do.
    pub(crate) fn have_registered(&self, claim: ClaimKey, port: &AnyTransportId) -> bool {
        let nodes: Vec<NodeId> = match claim.kind {
            KeyKind::Handed => self.0.lock().current.keys().copied().collect(),
            _ => vec![claim.node],
        };
        nodes.into_iter().any(|node| self.have(node, port))
    }

    /// Whether the initiator port `port` belongs to this cluster's node `node`. A node of a cloned cluster
    /// has the same ID, but different ports.
    pub(crate) fn have(&self, node: NodeId, port: &AnyTransportId) -> bool {
        let AnyTransportId::Iscsi(port) = port else { return false };
        let Origins { current, former } = &*self.0.lock();
        current.get(&node).is_some_and(|known| known.is_none_or(|origin| origin.has(port)))
            || former.iter().any(|&(owner, origin)| owner == node && origin.has(port))
    }
}
