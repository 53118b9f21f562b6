//! The gateways' error types.

pub use super::protocol::GatewayError;
pub(crate) use super::protocol::{CephCause, Result};
use crate::ceph::CephError;

impl From<CephError> for GatewayError {
    fn from(error: CephError) -> Self {
        let cause = if error.is_blocklisted() {
            CephCause::Blocklisted
        } else if error.is_denied() {
            CephCause::Denied
        } else if error.is_not_found() {
            CephCause::NotFound
        } else {
            CephCause::Other
        };
        Self::Ceph { message: error.to_string(), cause }
    }
}

impl GatewayError {
    /// Whether only an administrator can remove the cause.
    pub const fn is_permanent(&self) -> bool {
        matches!(self, Self::Ceph { cause: CephCause::Denied, .. } | Self::Damaged { .. } | Self::Newer(_))
    }
}

/// Why a LUN was not moved, resized, snapshotted or reverted.
#[derive(Debug, thiserror::Error)]
pub enum MaintenanceError {
    #[error("the LUN has not moved yet; see the logs of the gateways")]
    NotMoved,
    #[error("gateway {wanted} did not take the LUN, which is on {owner}; see its log")]
    NotTaken { wanted: String, owner: String },
    #[error("gateway {0} has just taken the LUN; try again")]
    TakenBy(String),
    #[error("another gateway has just taken the LUN; try again")]
    Taken,
    #[error("no gateway serves the LUN at the moment")]
    NoOwner,
    #[error("the image lacks the feature exclusive-lock; use its owner, gateway {0}")]
    NoExclusiveLock(String),
    #[error("the revert to snapshot {0} has not ended")]
    Reverting(String),
    #[error("this gateway was evicted after the command began; the LUN was not reverted")]
    Evicted,
    #[error("snapshot {0} is being deleted")]
    Deleting(String),
    #[error("snapshot {0} was removed meanwhile; the LUN refuses I/O until you revert to another")]
    Removed(String),
    #[error("{0}; repeat the command if `ctl status` says that the revert has not ended")]
    Unfinished(GatewayError),
    #[error(transparent)]
    Gateway(#[from] GatewayError),
    #[error(transparent)]
    Ceph(#[from] CephError),
}

pub(super) fn refused(reason: impl ToString) -> GatewayError {
    GatewayError::Refused(reason.to_string())
}
