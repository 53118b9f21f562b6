//! Why a request failed, and how that is reported to the SCSI layer.

use crate::backend::BackendError;
use crate::device::{AccessState, MediaFailure};
use crate::image::DiskError;
use crate::store::StoreError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("{0}")]
    Disk(#[from] DiskError),
    #[error("the metadata area failed: {}", cause(.0))]
    Metadata(DiskError),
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

/// Describes a `DiskError` without mentioning the image, for errors that concern the LUN's state.
fn cause(error: &DiskError) -> String {
    match error {
        DiskError::Read(error) | DiskError::Write(error) => error.to_string(),
        DiskError::Corrupt(reason) => reason.clone(),
        DiskError::NoSpace => "no space left for the LUN's state".into(),
        DiskError::ReadOnly | DiskError::Poisoned => "it accepts no writes".into(),
    }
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
            Self::Disk(error) | Self::Metadata(error) => match error {
                DiskError::Read(_) => MediaFailure::Read,
                DiskError::Write(_) | DiskError::Poisoned => MediaFailure::Write,
                DiskError::NoSpace => MediaFailure::NoSpace,
                DiskError::ReadOnly => MediaFailure::ReadOnly,
                DiskError::Corrupt(_) => MediaFailure::Damaged,
            },
            Self::Stopped | Self::Panicked | Self::Cancelled => MediaFailure::Write,
            Self::Store(_) => MediaFailure::Save,
            Self::NotServed(access) => MediaFailure::NotServed(*access),
        }
    }
}
