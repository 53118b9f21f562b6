//! The daemon's handle to a group's LUNs: its commands and events.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::migration::Migrating;
use super::{Task, Unit};
use crate::cluster::keys::{ClaimKey, Evidence, NodeId, Peers};
use crate::cluster::membership::Secret;
use crate::iscsi::engine::state::StateFolder;
use crate::node_daemon::policy::{ClaimRequest, Moment, Refusal};
use crate::node_daemon::relay::IncomingRequest;
use crate::node_daemon::settings::{ClusterSettings, GroupSettings, PathLost};
use crate::tasks;

/// An event from a group's storage task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StorageEvent {
    /// `Ok` if every LUN has a session, or else the reason why one has none.
    Path(Result<(), String>),
    /// Reports which disk is behind one of the group's LUNs, as a checksum of the disk's identity.
    Disk(u32),
    /// A node of this cluster had parked the first LUN with this key when this node logged in.
    Parked(ClaimKey),
    /// Why a claim is expected to fail although every LUN has a session, or `None` if it is not.
    Obstacle(Option<String>),
    /// All LUNs are claimed.
    Claimed {
        epoch: u32,
        /// The length of the fenced owner's lease, or zero if no claim record states it.
        fenced_lease: Duration,
        /// Environment variables for the group's resources.
        environment: Vec<(String, String)>,
        /// The latency of each step, for the log.
        took: String,
    },
    /// This node is the LUNs' announced successor, and exports them with these environment variables. `Claimed` or
    /// `NotReceived` follows.
    Expecting(Vec<(String, String)>),
    /// The LUNs will not be handed to this node.
    NotReceived(String),
    /// The result of `Command::HandOver`.
    HandedOver(Result<(), String>),
    /// The LUNs could not be claimed.
    Refused(Refusal),
    /// A claim is suspended.
    Suspended,
    /// The target has confirmed all claims, in answer to checks that were sent at this time or later.
    Confirmed(Moment),
    /// A claim was lost.
    Lost(String),
    /// A LUN has lost unflushed writes, and all exports of the group have stopped.
    WritesLost(String),
    /// The LUNs were released. The text lists any lost writes and failures to park.
    Released(String),
    /// A LUN is now accessed through another node, or all are accessed directly again.
    Redirected {
        /// The helper node, or `None` for direct access.
        through: Option<NodeId>,
        /// The epoch of the current claim on the group's first LUN, whether this node or a helper holds the
        /// claim.
        epoch: Option<u32>,
    },
    /// The helper refused the redirection, or was unreachable.
    NotRedirected(String),
    /// Fencing failed because the target did not respond. The given node may still be registered on a shared
    /// LUN.
    NotFenced(NodeId),
    /// This node now holds a LUN on behalf of the given node. `None` means that it no longer holds a LUN for
    /// another node.
    Lent(Option<NodeId>),
}

/// A command to the storage task.
pub(crate) enum Command {
    /// Claim the LUNs. `StorageEvent::Claimed` or `StorageEvent::Refused` follows.
    Claim(ClaimRequest),
    /// The group's programs are being killed. Requests then fail if a LUN is unreachable, because a process
    /// blocked on I/O in the kernel cannot die.
    Killing,
    /// Park the LUNs once this future completes, which must mean that nothing uses them.
    /// `StorageEvent::Released` follows.
    Release(Pin<Box<dyn Future<Output = ()> + Send>>),
    /// Redirect the unreachable LUNs through this helper. `StorageEvent::Redirected` or
    /// `StorageEvent::NotRedirected` follows.
    Redirect(NodeId),
    /// Stop holding LUNs on behalf of another node. `StorageEvent::Lent` follows.
    Recall,
    /// Fence a node from the shared LUNs, and free its locks.
    Fence(NodeId, Evidence),
    /// Let a successor read the LUNs.
    Admit,
    /// Carry what connects to this listener to that node.
    Tunnel(tokio::net::UnixListener, NodeId),
    /// Undo `Admit` and `Tunnel`.
    Dismiss,
    /// Hand the LUNs to this node. `StorageEvent::HandedOver` follows.
    HandOver(NodeId),
    /// Wait for the LUNs from this node. `StorageEvent::Expecting` or `StorageEvent::NotReceived` follows.
    Expect(NodeId),
}

/// A handle to the task that manages a group's LUNs.
pub(crate) struct Storage {
    commands: UnboundedSender<Command>,
    pleas: UnboundedSender<IncomingRequest>,
    task: AbortHandle,
}

impl Storage {
    /// Starts the storage task, which logs in to each LUN. Each session uses its own initiator port (ISID),
    /// numbered consecutively from `slot`. Events go to `reports`, tagged with `group`.
    pub(crate) fn spawn(
        context: StorageContext,
        group: usize,
        spec: &GroupSettings,
        slot: u16,
        reports: UnboundedSender<(usize, StorageEvent)>,
    ) -> Self {
        let (commands, command_inbox) = mpsc::unbounded_channel();
        let (unit_events, inbox) = mpsc::unbounded_channel();
        let (pleas, proxy_requests) = mpsc::unbounded_channel();
        let units = (slot..)
            .zip(&spec.luns)
            .map(|(slot, lun)| Unit::new(slot, lun.clone(), &context.cluster.portals))
            .collect();
        let task = Task {
            context,
            group,
            name: spec.name.clone(),
            units,
            reports,
            unit_events,
            shown: None,
            holds: false,
            redirects: spec.path_lost == PathLost::Redirect,
            shared: spec.is_shared(),
            proxy_claim_count: 0,
            dying: false,
            migrating: Migrating::default(),
            end: CancellationToken::new(),
        };
        let task = tasks::spawn(task.run(command_inbox, proxy_requests, inbox)).abort_handle();
        Self { commands, pleas, task }
    }

    /// The channel for other nodes' redirection requests.
    pub(crate) fn pleas(&self) -> UnboundedSender<IncomingRequest> {
        self.pleas.clone()
    }

    pub(crate) fn send(&self, command: Command) {
        drop(self.commands.send(command));
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The node's identity, settings and directories, for its storage tasks.
#[derive(Clone, Debug)]
pub(crate) struct StorageContext {
    pub(crate) cluster: Arc<ClusterSettings>,
    /// This node.
    pub(crate) node: NodeId,
    /// The state directory with this node's initiator name and ISIDs.
    pub(crate) state: StateFolder,
    /// The directory for NBD sockets.
    pub(crate) sockets: PathBuf,
    pub(crate) secret: Secret,
    /// The initiator ports of the cluster's nodes.
    pub(crate) peers: Peers,
}

impl StorageContext {
    /// The configured initiator name, which overrides that of the state directory.
    pub(crate) fn initiator(&self) -> Option<&IscsiName> {
        self.cluster.nodes.get(&self.node)?.initiator.as_ref()
    }
}
