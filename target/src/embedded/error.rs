//! The embedded target's errors are `io::Error`s, whose kind says what went wrong.

use std::error::Error;
use std::io::{self, ErrorKind};

use crate::server::{ChangeError, FaultError, StartError};

/// A mistake in the caller's arguments.
pub(super) fn invalid(reason: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, reason)
}

/// An action that needs a running server.
pub(super) fn stopped() -> io::Error {
    io::Error::new(ErrorKind::NotConnected, "the target is stopped; restart it first")
}

pub(super) fn of_start(error: StartError) -> io::Error {
    let kind = match &error {
        StartError::Bind { source, .. } => source.kind(),
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, error)
}

pub(super) fn of_fault(error: FaultError) -> io::Error {
    let kind = match &error {
        FaultError::Absent(ChangeError::NoTarget(_) | ChangeError::NoLun(..)) => ErrorKind::NotFound,
        FaultError::TooMany(_) => ErrorKind::QuotaExceeded,
        FaultError::SessionsRemain(_) => ErrorKind::TimedOut,
        FaultError::Absent(_) | FaultError::Persist(_) | FaultError::NoThread => ErrorKind::Other,
    };
    io::Error::new(kind, error)
}
