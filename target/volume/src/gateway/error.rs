//! The gateways' error type, and its conversion from Ceph's.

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
