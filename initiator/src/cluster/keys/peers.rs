//! From which initiator ports the nodes of a cluster claim units.
//!
//! A copy of a cluster's configuration has its tag and its numbers, and so its reservation keys. Its ports are others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lunkeep_common::name::{InitiatorPort, IscsiName};
use lunkeep_common::scsi::persistent::{AnyTransportId, TransportId};
use serde::{Deserialize, Serialize};

use super::{ClaimKey, KeyKind, NodeId};

/// What the initiator ports of a node have in common. It travels with heartbeats, so it is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Origin {
    /// How the ISIDs begin: the node's state folder has made that up.
    #[serde(rename = "i")]
    isid: u32,
    /// Checksum of the initiator name, for targets that tell no ISID.
    #[serde(rename = "n")]
    name: u32,
}

impl Origin {
    /// Of the node that has this port.
    #[must_use]
    pub fn of(port: &InitiatorPort) -> Self {
        let [a, b, c, d, ..] = port.isid.0;
        Self { isid: u32::from_be_bytes([a, b, c, d]), name: checksum(&port.name) }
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

/// Whether a unit was left by `lunkeep-initiator claim`, with which operators hand it over: it makes its number of its name.
pub(crate) fn is_handed_over(claim: ClaimKey, port: &AnyTransportId) -> bool {
    let AnyTransportId::Iscsi(port) = port else { return false };
    let (TransportId::Port(InitiatorPort { name, .. }) | TransportId::Device(name)) = port;
    claim.kind == KeyKind::Parked && claim.node == NodeId::of_name(name)
}

/// The nodes of a cluster, as far as one of them has heard of them. Clones are the same.
#[derive(Clone, Debug, Default)]
pub struct Peers(Arc<Mutex<Origins>>);

#[derive(Debug, Default)]
struct Origins {
    current: BTreeMap<NodeId, Option<Origin>>,
    former: BTreeSet<(NodeId, Origin)>,
}

impl Peers {
    /// Takes in all that is known. A node without an origin is one that does not tell it, since its version is older.
    pub fn learn(&self, known: BTreeMap<NodeId, Option<Origin>>) {
        self.lock().current = known;
    }

    /// Sets the origins that nodes had before they were reinstalled. Their claims may still hold LUNs.
    pub fn set_former(&self, former: impl IntoIterator<Item = (NodeId, Origin)>) {
        self.lock().former = former.into_iter().collect();
    }

    /// Whether `port` is one of this node, and not of one with the same number in another cluster.
    pub(crate) fn have(&self, node: NodeId, port: &AnyTransportId) -> bool {
        let AnyTransportId::Iscsi(port) = port else { return false };
        let Origins { current, former } = &*self.lock();
        current.get(&node).is_some_and(|known| known.is_none_or(|origin| origin.has(port)))
            || former.iter().any(|&(owner, origin)| owner == node && origin.has(port))
    }

    fn lock(&self) -> MutexGuard<'_, Origins> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
