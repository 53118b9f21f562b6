//! Multipath settings and errors.

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_common::text::TargetAddress;

use super::super::OpenError;
use super::core::Policy;
use crate::block::delivery::{Limits, ReconnectLimits};
use crate::iscsi::engine::Config;
use crate::iscsi::engine::state::Slot;

/// One path: an initiator port and the portal that it logs in to.
#[derive(Debug)]
pub struct PathConfig {
    /// The initiator's identity and login settings. Each path needs its own ISID.
    pub engine: Config,
    /// The lock that keeps other processes from using this path's ISID while the multipath device is open.
    pub slot: Option<Slot>,
    /// The portal.
    pub portal: TargetAddress,
    /// The target.
    pub target: IscsiName,
    /// The LUN at this target.
    pub lun: LunNumber,
}

/// Settings that apply to all paths.
#[derive(Clone, Copy, Debug)]
pub struct MultipathSettings {
    /// The path selection policy.
    pub policy: Policy,
    /// This node's reservation key. If the node is registered on the LUN, every path must be registered too;
    /// see [Reservations](super#reservations).
    pub key: Option<Key>,
    /// The timeouts for requests on each path, and for requests that wait while no path is usable.
    pub limits: Limits,
    /// How a path reconnects.
    pub reconnect: ReconnectLimits,
    /// Delay before retrying a path that could not be opened.
    pub retry: Duration,
}

impl Default for MultipathSettings {
    fn default() -> Self {
        Self {
            policy: Policy::default(),
            key: None,
            limits: Limits::default(),
            reconnect: ReconnectLimits::default(),
            retry: Duration::from_secs(2),
        }
    }
}

/// Why a multipath device cannot be opened.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MultipathError {
    /// No path was given.
    #[error("no path was given")]
    NoPath,
    /// No path could be opened.
    #[error("no usable path; last error: {0}")]
    NoneOpen(#[source] Arc<OpenError>),
    /// The configured paths lead to different logical units. Only identification commands have been sent.
    #[error("the paths lead to different logical units: {0}")]
    Identity(#[source] Arc<OpenError>),
    /// The logical unit has no unique identifier, so it is impossible to verify that all paths lead to it.
    #[error("the LUN has no unique identifier (VPD page 83h), so its paths cannot be matched; use one path")]
    Unnamed,
    /// Two paths have the same initiator port and target.
    #[error("two paths to {target} have the same initiator name and ISID; give each its own path slot")]
    SamePort {
        /// The target.
        target: IscsiName,
    },
}
