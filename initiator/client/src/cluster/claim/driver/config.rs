//! Options, status and errors of a claim.

use std::num::NonZeroU16;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;

use crate::block::{LunConfig, OpenError};
use crate::cluster::claim::{DiskLayout, Failure, LayoutError, Loss, Machine, Mode, NodeId, Peers, Phase};
use crate::iscsi::engine::Error;
use crate::limits::REPLAY_BUFFER;

/// Options for [`Claimed::open`](super::Claimed::open).
#[derive(Debug)]
pub struct ClaimedConfig {
    /// The LUN's configuration. The ISID must be unique to this claim and stable across restarts of the node.
    /// The claim replaces the configured `Policy` with its own. The command timeout (`engine.timing.command`)
    /// also applies to PREEMPT AND ABORT, which the target may delay while it waits for its storage. On
    /// timeout, a new login terminates the command.
    pub lun: LunConfig,
    /// The tag that identifies the cluster in reservation keys.
    pub cluster: NonZeroU16,
    /// This node's number, unique within the cluster.
    pub node: NodeId,
    /// Exclusive or shared.
    pub mode: Mode,
    /// The cluster's nodes and their initiator ports, if known. See [`Machine::among`].
    pub peers: Option<Peers>,
    /// Interval between checks of the reservation.
    pub watch: Duration,
}

impl ClaimedConfig {
    /// Creates options that check the reservation every second.
    #[must_use]
    pub const fn new(lun: LunConfig, cluster: NonZeroU16, node: NodeId, mode: Mode) -> Self {
        Self { lun, cluster, node, mode, peers: None, watch: Duration::from_secs(1) }
    }
}

/// Further settings for [`Claimed::open_with`](super::Claimed::open_with).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClaimOptions {
    /// Whether the claim exposes the whole LUN.
    pub layout: DiskLayout,
    /// Send heartbeats to the target, so that a standby node can take over if they stop. A flag in the
    /// reservation key advertises this.
    pub heartbeat: bool,
    /// How long the first login is retried while the target is unavailable.
    pub wait_for_target: Duration,
    /// Bytes of unflushed writes that an exclusive claim keeps, to write them again if the target loses its
    /// cache. 64 MiB by default; zero turns replay off.
    pub replay_buffer: u64,
    /// Gives the claim a [`Lease`](super::Lease) of nine tenths of this time, normally the standby timeout, and
    /// makes [`Claimed::ready`](super::Claimed::ready) wait for a fenced owner's lease. Nodes may use different
    /// values. A shared claim, and a whole-disk claim on a target other than Lunkeep, use at most two seconds.
    /// Heartbeats renew the lease; without them, the checks of the reservation do, at least four times in each
    /// lease. `None` by default.
    pub lease_timeout: Option<Duration>,
}

impl Default for ClaimOptions {
    fn default() -> Self {
        Self {
            layout: DiskLayout::default(),
            heartbeat: false,
            wait_for_target: Duration::ZERO,
            replay_buffer: REPLAY_BUFFER,
            lease_timeout: None,
        }
    }
}

/// The current state of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// The claim's phase.
    pub phase: Phase,
    /// This node's last known registration key.
    pub key: Option<Key>,
}

impl Status {
    pub(super) const fn of(machine: &Machine) -> Self {
        Self { phase: machine.phase(), key: machine.key() }
    }
}

/// The purpose and latency of one command sent during the latest claim attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// The command's purpose: `look`, `register`, `fence` or `record`.
    pub what: &'static str,
    /// The command's latency.
    pub took: Duration,
}

/// Why an operation on a claim failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClaimError {
    /// The LUN cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The LUN cannot hold the claim's metadata.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The attempt to claim the LUN failed.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The claim was lost during the operation.
    #[error("the claim was lost: {0}")]
    Lost(Loss),
    /// The claim could not be given up (parked), and remains in place.
    #[error("cannot release the claim: {0}")]
    NotParked(String),
    /// The operation is not allowed in this phase.
    #[error("the operation is not allowed while the claim is {0}")]
    Phase(Phase),
    /// A command failed.
    #[error(transparent)]
    Command(Error),
    /// The LUN was closed, or has failed permanently.
    #[error("the LUN is closed")]
    Gone,
}
