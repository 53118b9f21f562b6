//! The errors of `tgtadm`. Scripts match on tgt's messages, so each error starts with tgt's text and any
//! explanation follows it.

use std::fmt::Display;

use super::advice::for_tgtadm;
use crate::cli::ctl::client::Failure;
use crate::import::tgt::table::Refusal;
use crate::manager::refusal::ApiError;
use crate::refusal::{self, Code};

/// EINVAL: tgt's exit code for a refused request.
pub(super) const REFUSED: u8 = 22;

/// ENOTCONN: tgt's exit code when no daemon is running.
pub(super) const NO_DAEMON: u8 = 107;

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    /// A missing or surplus option.
    #[error("{0}")]
    Usage(String),
    #[error("unknown {0}: {1}")]
    Unknown(&'static str, String),
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The server has refused.
    #[error("invalid request: {}", for_tgtadm(.0))]
    Refused(refusal::Refusal),
    #[error("this operation isn't supported: {0}")]
    Unsupported(String),
    #[error("can't find the {0}")]
    Missing(&'static str),
    #[error("this {0} already exists")]
    Exists(&'static str),
    #[error("this access control rule does not exist")]
    NoRule,
    #[error("this target already has an outgoing account")]
    OutgoingExists,
    #[error("this target is still active")]
    TargetActive,
    #[error("this device has Prevent Removal set; unmount it on the initiator, or use --force")]
    Locked,
}

impl Error {
    pub(super) fn invalid(reason: impl Display) -> Self {
        Self::Invalid(reason.to_string())
    }

    pub(super) fn unsupported(what: impl Display) -> Self {
        Self::Unsupported(what.to_string())
    }

    pub(super) const fn exit(&self) -> u8 {
        if matches!(self, Self::Unknown(..)) { 1 } else { REFUSED }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Invalid(reason) => Self::Invalid(reason),
            Refusal::Unsupported(reason) => Self::Unsupported(reason),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Server { error, .. } => (*error).into(),
            other => Self::invalid(other),
        }
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        if error.refusal.code == Code::MediumLocked { Self::Locked } else { Self::Refused(error.refusal) }
    }
}
