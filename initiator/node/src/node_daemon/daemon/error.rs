//! Why a daemon ends, and whether another start can succeed.

use crate::cluster::membership::Incarnation;
use crate::cluster::membership::driver::StateFileError;
use crate::iscsi::engine::state::StateError;
use crate::nbd::SocketError;
use crate::node_daemon::sockets::SocketsError;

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
    /// `lasts` means that the error is permanent, so the next start would fail in the same way.
    pub(in crate::node_daemon) fn of(error: &impl std::fmt::Display, lasts: bool) -> Self {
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

impl From<SocketsError> for EndError {
    fn from(error: SocketsError) -> Self {
        Self::of(&error, matches!(error, SocketsError::Foreign(_) | SocketsError::Name(_)))
    }
}
