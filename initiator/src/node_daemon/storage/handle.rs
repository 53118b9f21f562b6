//! What the daemon sees of the LUNs of a group: what it can ask of them, and what it is told.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::{Task, Unit};
use crate::cluster::keys::{Departure, Evidence, NodeId, Peers};
use crate::cluster::membership::Secret;
use crate::iscsi::engine::state::StateFolder;
use crate::node_daemon::policy::Refusal;
use crate::node_daemon::relay::Asked;
use crate::node_daemon::settings::{ClusterSettings, GroupSettings, PathLost};

/// What became of the LUNs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StorageEvent {
    /// There is a session to every one of them, or what keeps one from being there.
    Path(Result<(), String>),
    /// One of the disks that the group has, by the checksum of its identity.
    Disk(u32),
    /// They are claimed.
    Claimed {
        /// Epoch of the first.
        epoch: u32,
        /// What resources find in their environment.
        environment: Vec<(String, String)>,
        /// How long each step took, for people.
        took: String,
    },
    /// They are not.
    Refused(Refusal),
    /// A claim is in doubt.
    Suspended,
    /// The target says that the claims hold.
    Confirmed,
    /// A claim is gone.
    Lost(String),
    /// A LUN has lost unflushed writes, and all exports of the group have stopped.
    WritesLost(String),
    /// They are left; the text says which could not be parked.
    Released(String),
    /// One is used through another node, or all are used directly again.
    Redirected {
        /// The node.
        through: Option<NodeId>,
        /// Epoch of the first, whoever holds it now.
        epoch: Option<u32>,
    },
    /// The other node could not help.
    NotRedirected(String),
    /// The target did not answer, and a node may still share a LUN.
    NotFenced(NodeId),
    /// One is held in the stead of another node; none: none is any more.
    Lent(Option<NodeId>),
}

/// What is asked of them.
pub(super) enum Order {
    Claim(Option<Departure>),
    LetGo,
    /// When this is done.
    Release(Pin<Box<dyn Future<Output = ()> + Send>>),
    Redirect(NodeId),
    Recall,
    Fence(NodeId, Evidence),
}

/// The LUNs of a group.
pub struct Storage {
    orders: UnboundedSender<Order>,
    pleas: UnboundedSender<Asked>,
    task: AbortHandle,
}

impl Storage {
    /// Begins to log in. StorageEvent go to `teller` with the number `group`; the slots of the state folder from `slot` on are theirs.
    pub(crate) fn spawn(
        place: StorageContext,
        group: usize,
        spec: &GroupSettings,
        slot: u16,
        teller: UnboundedSender<(usize, StorageEvent)>,
    ) -> Self {
        let (orders, ordered) = mpsc::unbounded_channel();
        let (heard, hears) = mpsc::unbounded_channel();
        let (pleas, pleaded) = mpsc::unbounded_channel();
        let units = (slot..)
            .zip(&spec.luns)
            .map(|(slot, lun)| Unit::new(slot, lun.clone(), &place.cluster.portals))
            .collect();
        let redirects = spec.path_lost == PathLost::Redirect;
        let task = Task {
            place,
            group,
            units,
            teller,
            heard,
            shown: None,
            holds: false,
            redirects,
            shared: spec.is_shared(),
            loans: 0,
            dying: false,
            end: CancellationToken::new(),
        };
        let task = tokio::spawn(task.run(ordered, pleaded, hears)).abort_handle();
        Self { orders, pleas, task }
    }

    /// Where owners go that ask for help.
    #[must_use]
    pub fn pleas(&self) -> UnboundedSender<Asked> {
        self.pleas.clone()
    }

    /// Has another node hold those that are out of reach: `StorageEvent::Redirected` or `StorageEvent::NotRedirected` follows.
    pub fn redirect(&self, helper: NodeId) {
        drop(self.orders.send(Order::Redirect(helper)));
    }

    /// Shuts a node out of LUNs that are shared with it, and frees the locks that it had.
    pub fn fence(&self, node: NodeId, evidence: Evidence) {
        drop(self.orders.send(Order::Fence(node, evidence)));
    }

    /// Ends the help for another node: `StorageEvent::Lent` follows.
    pub fn recall(&self) {
        drop(self.orders.send(Order::Recall));
    }

    /// Claims them: `StorageEvent::Claimed` or `StorageEvent::Refused` follows.
    pub fn claim(&self, over: Option<Departure>) {
        drop(self.orders.send(Order::Claim(over)));
    }

    /// What uses them is being killed for good, and is not to wait for one that is out of reach: a process that does so in the kernel does not die.
    pub fn let_go(&self) {
        drop(self.orders.send(Order::LetGo));
    }

    /// Parks them when nothing uses them any more, which is when `free` is done: `StorageEvent::Released` follows.
    pub fn release(&self, free: impl Future<Output = ()> + Send + 'static) {
        drop(self.orders.send(Order::Release(Box::pin(free))));
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Who claims, and where things are kept.
#[derive(Clone, Debug)]
pub(crate) struct StorageContext {
    /// The cluster.
    pub(crate) cluster: Arc<ClusterSettings>,
    /// This node.
    pub(crate) node: NodeId,
    /// The folder with this node's initiator name and ISIDs.
    pub(crate) state: StateFolder,
    /// The initiator name, if it is not that of the folder.
    pub(crate) initiator: Option<IscsiName>,
    /// The folder for sockets.
    pub(crate) sockets: PathBuf,
    /// What the nodes share.
    pub(crate) secret: Secret,
    /// From where they claim LUNs.
    pub(crate) peers: Peers,
}
