//! Errors of the control API.

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use crate::server::ChangeError;
use crate::store::{StoreError, TooManyPorts};
use crate::volume::error::{LunError, PrepareError, VolumeError};

/// An error with its HTTP status.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct ApiError {
    /// The HTTP status.
    pub status: StatusCode,
    /// The error message.
    pub reason: String,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Error"))]
pub(crate) struct Body {
    /// Error message.
    pub error: String,
}

impl ApiError {
    /// 400: the request is invalid.
    pub(crate) fn malformed(reason: impl ToString) -> Self {
        Self { status: StatusCode::BAD_REQUEST, reason: reason.to_string() }
    }

    /// 404: the object does not exist.
    pub(crate) fn absent(reason: impl ToString) -> Self {
        Self { status: StatusCode::NOT_FOUND, reason: reason.to_string() }
    }

    /// 409: the request conflicts with the current state.
    pub(crate) fn conflict(reason: impl ToString) -> Self {
        Self { status: StatusCode::CONFLICT, reason: reason.to_string() }
    }

    /// 500: the operation failed after it started.
    pub(crate) fn failed(reason: impl ToString) -> Self {
        Self { status: StatusCode::INTERNAL_SERVER_ERROR, reason: reason.to_string() }
    }
}

impl From<VolumeError> for ApiError {
    fn from(error: VolumeError) -> Self {
        Self::conflict(error)
    }
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        let reason = error.to_string();
        match error {
            ChangeError::NoTarget(_) | ChangeError::NoLun(..) => Self::absent(reason),
            ChangeError::Refused(_)
            | ChangeError::Unit { .. }
            | ChangeError::InUse { .. }
            | ChangeError::Busy { .. } => Self::conflict(reason),
            ChangeError::StillBusy { .. }
            | ChangeError::SessionsRemain { .. }
            | ChangeError::Shape { .. }
            | ChangeError::Work { .. } => Self::failed(reason),
        }
    }
}

/// A task has panicked, or the runtime is stopping.
impl From<JoinError> for ApiError {
    fn from(error: JoinError) -> Self {
        Self::failed(error)
    }
}

impl From<PrepareError> for ApiError {
    fn from(error: PrepareError) -> Self {
        Self::conflict(error)
    }
}

impl From<LunError> for ApiError {
    fn from(error: LunError) -> Self {
        Self::conflict(error)
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        Self::failed(error)
    }
}

impl From<TooManyPorts> for ApiError {
    fn from(error: TooManyPorts) -> Self {
        Self::conflict(error)
    }
}
