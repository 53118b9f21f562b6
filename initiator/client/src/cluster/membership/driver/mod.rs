//! Runs membership over UDP, with one socket per network, a session per coordinator and a state file.
//!
//! ```text
//! Member ──state, leaving──> thread: Machine <──> sockets, file, coordinators
//!    ^──────snapshots, events────┘
//! ```
//!
//! The state machine has its own thread, so that a busy application does not appear dead to its peers. Use
//! [`Member::vouch`] to stop the heartbeats if the application hangs.

#[doc(hidden)]
pub mod addresses;
mod coordinators;
mod identities;
mod state_file;
mod task;
mod winners;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{broadcast, watch};

pub use self::coordinators::CoordinatorUnit;
pub use self::identities::Identities;
pub use self::state_file::{StateFile, StateFileError};
use crate::cluster::keys::{EvictionProof, Membership, NodeId};
use crate::cluster::membership::{
    Config, ConfigError, Event, Incarnation, PeerState, PeerStatus, Secret, View,
};
use crate::limits::{MEMBER_EVENTS_KEPT, PEER_STATE_LEN_MAX};

/// Everything that a [`Member`] is started with.
#[derive(Debug)]
pub struct MemberConfig {
    /// The cluster's nodes, votes and timers.
    pub config: Config,
    /// The cluster secret.
    pub secret: Secret,
    /// The addresses of all nodes, including this one: one per network. The host must have at least one of
    /// this node's addresses at the start. The others are used whenever it has them.
    pub addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// The node's state file.
    pub memory: StateFile,
    /// The coordinator LUNs. Their number must match `config`, and their order must be the same on all nodes.
    pub coordinators: Vec<CoordinatorUnit>,
}

/// A failure to start a [`Member`].
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A node does not have one address per network.
    #[error("node {node} has {addresses} addresses for {networks} networks")]
    Addresses {
        /// The node.
        node: NodeId,
        /// The number of its addresses.
        addresses: usize,
        /// The number of networks.
        networks: u8,
    },
    /// The number of coordinator LUNs does not match the configuration.
    #[error("{units} coordinator units, and the configuration has {coordinators}")]
    Coordinators {
        /// The number of coordinator LUNs supplied.
        units: usize,
        /// The number of coordinators in the configuration.
        coordinators: u8,
    },
    /// A socket cannot be bound, or the host has none of the node's addresses.
    #[error("{address}: {source}")]
    Bind {
        /// The local address.
        address: SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// The thread cannot be started.
    #[error("cannot start the membership thread: {0}")]
    Thread(std::io::Error),
}

/// The data passed to `Member::set_state` is longer than [`PEER_STATE_LEN_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a state of {0} bytes, at most {PEER_STATE_LEN_MAX}")]
pub struct StateTooLong(pub usize);

/// Checks the state file at `memory` without creating or locking it. A missing file is valid.
///
/// # Errors
/// Fails if the file is unreadable, corrupt or belongs to another node.
pub fn look(memory: &Path, node: NodeId) -> Result<(), StateFileError> {
    state_file::read(memory, node).map(drop)
}

/// The membership state at one moment.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    view: Option<Arc<View>>,
    /// When the membership view expires unless heartbeats renew it, as a value of [`now`].
    until: Duration,
    /// See [`Member::check_unique`].
    unique: Option<Result<(), Incarnation>>,
    /// The last state that each peer has published.
    pub states: BTreeMap<NodeId, PeerState>,
    /// The link status of each peer. Updates to it do not wake watchers.
    pub peers: BTreeMap<NodeId, PeerStatus>,
    /// See [`Machine::excluded`](super::Machine::excluded).
    pub excluded: BTreeSet<NodeId>,
    /// See [`Machine::rivals`](super::Machine::rivals).
    pub rivals: BTreeSet<NodeId>,
    /// This node is leaving the cluster, and all connected peers have accepted a proposed view without it.
    pub left: bool,
    /// The notes of dead peers; see [`Member::farewell`].
    #[doc(hidden)]
    pub farewells: Vec<Bytes>,
    /// The peers that have won a coordinator without this node since their links last went down. Updates to it
    /// do not wake watchers.
    #[doc(hidden)]
    pub winners: BTreeSet<NodeId>,
}

impl Snapshot {
    /// The current membership view, unless its lease has expired.
    #[must_use]
    pub fn view(&self) -> Option<&Arc<View>> {
        self.view.as_ref().filter(|_| now() < self.until)
    }
}

/// Requests from the [`Member`] handles to their thread.
#[derive(Clone, Debug, Default)]
struct Requests {
    state: Option<Bytes>,
    leaving: bool,
    /// See [`Member::vouch`].
    keepalive_until: Option<Duration>,
}

/// A handle to a running node. The node stops when the last handle is dropped; call [`Member::leave`] first
/// so that peers need not wait for a timeout.
#[derive(Clone, Debug)]
pub struct Member {
    config: Config,
    secret: Secret,
    incarnation: Incarnation,
    identities: Identities,
    requests: Arc<watch::Sender<Requests>>,
    snapshots: watch::Receiver<Snapshot>,
}

impl Member {
    /// Starts a new incarnation of the node.
    ///
    /// The receiver gets all events from the start, but loses the oldest if it lags. Use it for logging, and
    /// [`Member::snapshots`] for decisions.
    ///
    /// # Errors
    /// Fails if the configuration is inconsistent, if the host has none of the node's addresses, or if a socket
    /// or the thread cannot be created.
    pub fn start(config: MemberConfig) -> Result<(Self, broadcast::Receiver<Event>), MemberError> {
        let (requests, request_rx) = watch::channel(Requests::default());
        let (snapshot, snapshots) = watch::channel(Snapshot::default());
        let (events, first) = broadcast::channel(MEMBER_EVENTS_KEPT);
        let of = config.config.clone();
        let secret = config.secret.clone();
        let identities = Identities::new(config.coordinators.len());
        let incarnation = task::start(config, &identities, request_rx, snapshot, events)?;
        Ok((
            Self { config: of, secret, incarnation, identities, requests: Arc::new(requests), snapshots },
            first,
        ))
    }

    /// The incarnation number with which the node started. If the node had lost its state file, it joins the
    /// cluster with a higher number, which appears in the membership [`View`].
    #[must_use]
    pub const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// What the node knows about its coordinators. The node daemon adds what its peers report.
    #[doc(hidden)]
    #[must_use]
    pub const fn identities(&self) -> &Identities {
        &self.identities
    }

    /// Waits until the peers have had time to report another host with this node's ID. Call it before logging
    /// in to a target, because a cloned host's login would close the original host's sessions.
    ///
    /// # Errors
    /// Returns the other host's incarnation if there is a duplicate.
    pub async fn check_unique(&self) -> Result<(), Incarnation> {
        let mut snapshots = self.snapshots.clone();
        let checked = snapshots.wait_for(|snapshot| snapshot.unique.is_some()).await;
        checked.ok().and_then(|snapshot| snapshot.unique).unwrap_or(Ok(()))
    }

    /// The current membership view, or `None` without quorum.
    #[must_use]
    pub fn view(&self) -> Option<Arc<View>> {
        self.snapshots.borrow().view().cloned()
    }

    /// Watches the membership state. A lease can expire between notifications, so call [`Snapshot::view`]
    /// before each use.
    #[must_use]
    pub fn snapshots(&self) -> watch::Receiver<Snapshot> {
        self.snapshots.clone()
    }

    /// Publishes this node's state to all peers.
    ///
    /// # Errors
    /// Fails, without publishing anything, if the state is longer than [`PEER_STATE_LEN_MAX`].
    pub fn set_state(&self, state: Bytes) -> Result<(), StateTooLong> {
        if state.len() > PEER_STATE_LEN_MAX {
            return Err(StateTooLong(state.len()));
        }
        self.requests.send_modify(|requests| requests.state = Some(state));
        Ok(())
    }

    /// Reports that the application is alive. Call it again by `until`, a time on the clock of [`now`], or
    /// the node stops sending heartbeats until the next call. There is no deadline before the first call.
    pub fn vouch(&self, until: Duration) {
        self.requests.send_if_modified(|requests| {
            let before = requests.keepalive_until.replace(until);
            // Wake the membership thread only if the old deadline has passed, which stopped its heartbeats.
            // Otherwise it reads the new deadline before the next heartbeat.
            before.is_some_and(|before| before <= now())
        });
    }

    /// Signs a datagram that makes the peers drop this node at once, and shows them `note`. Another process
    /// may send it after this one has died. `None` without a view.
    #[doc(hidden)]
    #[must_use]
    pub fn farewell(&self, note: Bytes) -> Option<Bytes> {
        let incarnation = *self.view()?.members.get(&self.config.node)?;
        Some(self.config.farewell(&self.secret, incarnation, note))
    }

    /// Leaves the cluster. Returns when the peers have removed this node, or after twice the failure timeout.
    pub async fn leave(&self) {
        self.requests.send_modify(|requests| (requests.leaving, requests.keepalive_until) = (true, None));
        let mut snapshots = self.snapshots.clone();
        let left = snapshots.wait_for(|snapshot| snapshot.left);
        drop(tokio::time::timeout(self.config.timing.limit() * 2, left).await);
    }
}

impl Membership for Member {
    fn departure(&self, victim: Key) -> Option<EvictionProof> {
        self.view()?.departure(self.config.cluster, victim)
    }
}

/// The time since boot, including system suspend, so that leases expire while the machine sleeps.
#[must_use]
pub fn now() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or_default())
}
