//! What a LUN is claimed with, where a claim stands, and why it does not.

use std::num::NonZeroU16;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use crate::block::{LunConfig, OpenError};
use crate::cluster::claim::{DiskLayout, Failure, LayoutError, Loss, Machine, Mode, NodeId, Peers, Phase};
use crate::iscsi::engine::Error;
use crate::limits::REPLAY_BUFFER;

/// What [`Claimed::open`](super::Claimed::open) needs.
#[derive(Debug)]
pub struct ClaimedConfig {
    /// The LUN. Its ISID is this claim's alone, and the same after every restart of the node; its policy is replaced. The time that a command
    /// has (`engine.timing.command`) is also that of a fence, which the target may hold back for as long as its medium takes; when it is over,
    /// a new login ends the command.
    pub lun: LunConfig,
    /// Tag of the cluster.
    pub cluster: NonZeroU16,
    /// The node; no other one of the cluster has this number.
    pub node: NodeId,
    /// How.
    pub mode: Mode,
    /// The nodes of the cluster, where it is known which ports they have: see [`Machine::among`].
    pub peers: Option<Peers>,
    /// Time between two looks at the claim.
    pub watch: Duration,
    /// Requests that come before the first claim wait for it. Else they fail.
    pub early: bool,
}

impl ClaimedConfig {
    /// With a look every second.
    #[must_use]
    pub const fn new(lun: LunConfig, cluster: NonZeroU16, node: NodeId, mode: Mode) -> Self {
        Self { lun, cluster, node, mode, peers: None, watch: Duration::from_secs(1), early: false }
    }
}

/// Further settings for [`Claimed::open_with`](super::Claimed::open_with).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClaimOptions {
    /// Whether the claim exposes the whole LUN.
    pub layout: DiskLayout,
    /// Announce heartbeats, so that a standby may take over when they stop.
    pub heartbeat: bool,
    /// How long the first login is retried while the target is unavailable.
    pub wait_for_target: Duration,
    /// Bytes of unflushed writes that an exclusive claim keeps, to write them again if the target loses its
    /// cache. 64 MiB by default; zero turns replay off.
    pub replay_buffer: u64,
}

impl Default for ClaimOptions {
    fn default() -> Self {
        Self {
            layout: DiskLayout::default(),
            heartbeat: false,
            wait_for_target: Duration::ZERO,
            replay_buffer: REPLAY_BUFFER,
        }
    }
}

/// Where a claim stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// The phase.
    pub phase: Phase,
    /// The key that this node is registered with, as far as is known.
    pub key: Option<Key>,
}

impl Status {
    pub(super) const fn of(machine: &Machine) -> Self {
        Self { phase: machine.phase(), key: machine.key() }
    }
}

/// A command of the last attempt at a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// What it was for: `look`, `register`, `fence` or `record`.
    pub what: &'static str,
    /// How long its answer took.
    pub took: Duration,
}

/// Why a claim is not as it was to be.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClaimError {
    /// The LUN cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The LUN has no room for what claims need.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The unit was not claimed.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The claim was lost meanwhile.
    #[error("the claim was lost: {0}")]
    Lost(Loss),
    /// The claim could not be left, and goes on.
    #[error("cannot release the claim: {0}")]
    NotParked(String),
    /// The claim is in another phase.
    #[error("the operation is not allowed in claim state {0:?}")]
    Phase(Phase),
    /// A command failed.
    #[error(transparent)]
    Command(Error),
    /// The LUN was closed, or is given up for good.
    #[error("the LUN is closed")]
    Gone,
}
