//! Why a request failed, and what the SCSI layer is told.

use crate::backend::BackendError;
use crate::device::{AccessState, MediaFailure};
use crate::image::DiskError;
use crate::store::StoreError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("{0}")]
    Disk(#[from] DiskError),
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("the server is shutting down")]
    Stopped,
    #[error("internal error (a panic, logged earlier); the LUN rejects writes until it is reopened")]
    Panicked,
    #[error("this process no longer serves the LUN")]
    NotServed(AccessState),
    /// Becomes [`MediaReply::GivenUp`](crate::device::MediaReply::GivenUp).
    #[error("the command was aborted or fenced")]
    Cancelled,
}

impl From<BackendError> for RequestError {
    fn from(error: BackendError) -> Self {
        match error {
            BackendError::Storage(error) => Self::Disk(error),
            BackendError::Abandoned => Self::Panicked,
        }
    }
}

impl RequestError {
    pub(crate) const fn failure(&self) -> MediaFailure {
        match self {
            Self::Disk(DiskError::Read(_)) => MediaFailure::Read,
            Self::Disk(DiskError::Write(_) | DiskError::Poisoned)
            | Self::Stopped
            | Self::Panicked
            | Self::Cancelled => MediaFailure::Write,
            Self::Disk(DiskError::NoSpace) => MediaFailure::NoSpace,
            Self::Disk(DiskError::ReadOnly) => MediaFailure::ReadOnly,
            Self::Disk(DiskError::Corrupt(_)) => MediaFailure::Damaged,
            Self::Store(_) => MediaFailure::Save,
            Self::NotServed(access) => MediaFailure::NotServed(*access),
        }
    }
}
