//! Why a daemon ends, and the errors that several of its parts share.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::cluster::membership::Incarnation;
use crate::cluster::membership::driver::StateFileError;
use crate::iscsi::engine::state::StateError;
use crate::nbd::SocketError;

#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", path.display())]
pub(crate) struct FileError {
    path: PathBuf,
    source: io::Error,
}

impl FileError {
    /// For `map_err`.
    pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> Self {
        |source| Self { path: path.to_owned(), source }
    }
}

impl From<FileError> for io::Error {
    fn from(error: FileError) -> Self {
        Self::new(error.source.kind(), error)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ListenError {
    #[error("cannot listen on {0} (`metrics`): {1}")]
    Metrics(SocketAddr, io::Error),
    #[error("cannot listen on TCP port {0} for redirected I/O (`path_lost`): {1}")]
    Relay(SocketAddr, io::Error),
}

/// Why a daemon failed.
#[derive(Debug, thiserror::Error)]
pub enum EndError {
    /// A local resource is unavailable; a later start may succeed.
    #[error("{0}")]
    Local(String),
    /// The configuration or the state directory is invalid, so the next start would fail too.
    #[error("{0}")]
    Wrong(String),
    /// Another machine is running as this node.
    #[error(
        "another machine is running as this node (incarnation {known}). To replace it, stop it and start this \
         one again. To add this machine as a new node, give it its own [[node]] and an empty state directory"
    )]
    Usurped {
        /// The incarnation number that the other nodes have recorded for this node.
        known: Incarnation,
    },
    /// A second signal arrived before all groups had stopped.
    #[error(
        "stopped by a second signal; groups were killed, and other nodes must take over their reserved LUNs"
    )]
    Hurried,
}

impl EndError {
    pub(super) fn local(error: impl std::fmt::Display) -> Self {
        Self::Local(error.to_string())
    }

    /// `lasts` means that the error is permanent, so the next start would fail in the same way.
    pub(super) fn of(error: &impl std::fmt::Display, lasts: bool) -> Self {
        if lasts { Self::Wrong(error.to_string()) } else { Self::Local(error.to_string()) }
    }
}

impl From<StateFileError> for EndError {
    fn from(error: StateFileError) -> Self {
        Self::of(&error, matches!(error, StateFileError::Corrupt { .. } | StateFileError::Renumbered { .. }))
    }
}

impl From<StateError> for EndError {
    fn from(error: StateError) -> Self {
        Self::of(&error, matches!(error, StateError::Corrupt { .. } | StateError::Name { .. }))
    }
}

impl From<SocketError> for EndError {
    fn from(error: SocketError) -> Self {
        Self::of(&error, matches!(error, SocketError::Long(_) | SocketError::NotASocket(_)))
    }
}
