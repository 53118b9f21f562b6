//! Runs membership over real networks: one UDP socket for each, the coordinators over sessions of their own, the memory in a file.
//!
//! ```text
//! Member ──state, leaving──> thread: Machine <──> sockets, file, coordinators
//!    ^──────snapshots, events────┘
//! ```
//!
//! It has a thread of its own, so that a program that is busy does not look dead. One that hangs should: see [`Member::vouch`].
//!
//! Deliberately not here: what runs where (the node daemon).

mod coordinators;
mod memory;
mod task;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{broadcast, watch};

pub use self::coordinators::CoordinatorUnit;
pub use self::memory::{Memory, MemoryError};
use crate::cluster::keys::{Departure, Membership, NodeId};
use crate::cluster::membership::{
    Config, ConfigError, Event, Incarnation, PeerState, PeerStatus, Secret, View,
};
use crate::limits::{MEMBER_EVENTS_KEPT, PEER_STATE_LEN_MAX};

/// A node and what it needs to take part.
#[derive(Debug)]
pub struct MemberConfig {
    /// The cluster.
    pub config: Config,
    /// What its nodes share.
    pub secret: Secret,
    /// Where each node is reached, this one too: one address for each network.
    pub addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// The node's state file.
    pub memory: Memory,
    /// The coordinator units, as many as the configuration says, in the same order at every node.
    pub coordinators: Vec<CoordinatorUnit>,
}

/// Why a node cannot take part.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The configuration is none.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Another number of addresses than networks.
    #[error("node {node} has {addresses} addresses for {networks} networks")]
    Addresses {
        /// Whose.
        node: NodeId,
        /// How many it has.
        addresses: usize,
        /// How many it needs.
        networks: u8,
    },
    /// Another number of coordinators.
    #[error("{units} coordinator units, and the configuration has {coordinators}")]
    Coordinators {
        /// How many there are.
        units: usize,
        /// How many it needs.
        coordinators: u8,
    },
    /// No socket.
    #[error("{address}: {source}")]
    Bind {
        /// For which address.
        address: SocketAddr,
        /// Why.
        source: std::io::Error,
    },
    /// There is no thread.
    #[error("cannot start the membership thread: {0}")]
    Thread(std::io::Error),
}

/// A state that is longer than [`PEER_STATE_LEN_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a state of {0} bytes, at most {PEER_STATE_LEN_MAX}")]
pub struct StateTooLong(pub usize);

/// Whether `memory` is the file of this node, and can be read. That there is none is no mistake. Nothing is made or locked.
///
/// # Errors
/// [`MemoryError`].
pub fn look(memory: &Path, node: NodeId) -> Result<(), MemoryError> {
    memory::read(memory, node).map(drop)
}

/// All that is known at a time.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    view: Option<Arc<View>>,
    /// On the clock of [`now`].
    until: Duration,
    /// See [`Member::check_unique`].
    unique: Option<Result<(), Incarnation>>,
    /// What each other node has said last, since it was heard first.
    pub states: BTreeMap<NodeId, PeerState>,
    /// How each other node is heard. Brought up to date with each heartbeat, without a notice.
    pub peers: BTreeMap<NodeId, PeerStatus>,
    /// The node has left, and nobody counts on it.
    pub left: bool,
}

impl Snapshot {
    /// The view that this node may act on now.
    #[must_use]
    pub fn view(&self) -> Option<&Arc<View>> {
        self.view.as_ref().filter(|_| now() < self.until)
    }
}

/// What the user of a member wants.
#[derive(Clone, Debug, Default)]
struct Wishes {
    state: Option<Bytes>,
    leaving: bool,
    /// See [`Member::vouch`].
    vouched: Option<Duration>,
}

/// A node's part in the cluster. It ends when the last handle is dropped; [`Member::leave`] spares the others the wait for its silence.
#[derive(Clone, Debug)]
pub struct Member {
    config: Config,
    incarnation: Incarnation,
    wishes: Arc<watch::Sender<Wishes>>,
    snapshots: watch::Receiver<Snapshot>,
}

impl Member {
    /// Begins a new life of the node. Events come from the beginning, for a log: who lags loses the oldest. What counts is in
    /// [`Member::snapshots`].
    ///
    /// # Errors
    /// [`MemberError`] says what is wrong with the configuration or an address.
    pub fn start(config: MemberConfig) -> Result<(Self, broadcast::Receiver<Event>), MemberError> {
        let (wishes, wished) = watch::channel(Wishes::default());
        let (snapshot, snapshots) = watch::channel(Snapshot::default());
        let (events, first) = broadcast::channel(MEMBER_EVENTS_KEPT);
        let of = config.config.clone();
        let incarnation = task::start(config, wished, snapshot, events)?;
        Ok((Self { config: of, incarnation, wishes: Arc::new(wishes), snapshots }, first))
    }

    /// The incarnation with which the node started. A node that had lost state joins with a higher one, which
    /// its [`View`] shows.
    #[must_use]
    pub const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Waits until the peers have had time to report another machine that runs as this node. Call it before
    /// logging in to a target, where a clone would close its original's sessions.
    ///
    /// # Errors
    /// The other machine's incarnation.
    pub async fn check_unique(&self) -> Result<(), Incarnation> {
        let mut snapshots = self.snapshots.clone();
        let checked = snapshots.wait_for(|snapshot| snapshot.unique.is_some()).await;
        checked.ok().and_then(|snapshot| snapshot.unique).unwrap_or(Ok(()))
    }

    /// The view that this node may act on now; none while too few of its nodes are heard.
    #[must_use]
    pub fn view(&self) -> Option<Arc<View>> {
        self.snapshots.borrow().view().cloned()
    }

    /// What is known, with a notice of each change. That a view has lapsed is also seen between notices: ask [`Snapshot::view`] each time.
    #[must_use]
    pub fn snapshots(&self) -> watch::Receiver<Snapshot> {
        self.snapshots.clone()
    }

    /// Says something new of this node to all others.
    ///
    /// # Errors
    /// It is too long, and nothing is said.
    pub fn set_state(&self, state: Bytes) -> Result<(), StateTooLong> {
        if state.len() > PEER_STATE_LEN_MAX {
            return Err(StateTooLong(state.len()));
        }
        self.wishes.send_modify(|wishes| wishes.state = Some(state));
        Ok(())
    }

    /// Says that this node's user is well, and will say so again before `until`, on the clock of [`now`]. If it does not, it hangs: the node falls silent
    /// until it does, and the others go on without it. Who never says it is not asked for it.
    pub fn vouch(&self, until: Duration) {
        self.wishes.send_if_modified(|wishes| {
            let before = wishes.vouched.replace(until);
            // The thread looks at it with each heartbeat. When it has fallen silent there is none.
            before.is_some_and(|before| before <= now())
        });
    }

    /// Leaves the cluster. Returns when the others go on without this node, or when they would have noticed its silence anyway.
    pub async fn leave(&self) {
        self.wishes.send_modify(|wishes| (wishes.leaving, wishes.vouched) = (true, None));
        let mut snapshots = self.snapshots.clone();
        let left = snapshots.wait_for(|snapshot| snapshot.left);
        drop(tokio::time::timeout(self.config.timing.limit() * 2, left).await);
    }
}

impl Membership for Member {
    fn departure(&self, victim: Key) -> Option<Departure> {
        self.view()?.departure(self.config.cluster, victim)
    }
}

/// Time since the machine was started, the time that it slept included: what others agreed on meanwhile must not look recent.
#[must_use]
pub fn now() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or_default())
}
