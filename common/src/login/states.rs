//! The connection and session states of RFC 7143 §8.
//!
//! Neither side stores these states. Each derives them from its connections, its pending logouts and the
//! tasks of lost connections. These types exist so that both sides use the same state names in logs, tests
//! and transition matrices. The table shows where each side implements the states.
//!
//! | States | Initiator | Target |
//! |---|---|---|
//! | S1 to S4 (login) | `initiator_side` | `target_side` |
//! | S5 to S8, R1 to R3 | Its session | Its session |
//! | Q1, Q3, Q4 | Its session | Its session |
//! | Q2, Q5 (login in progress) | Not used | `target_side` |

use std::fmt;

/// The state of one connection (RFC 7143 §8.1), and of its cleanup after it was lost (§8.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ConnectionState {
    /// S1, R3: the connection does not exist, or is logged out and about to close.
    Free,
    /// S5: in the full feature phase.
    LoggedIn,
    /// S6: a logout is in progress.
    InLogout,
    /// S7: the target has requested a logout, which the initiator has not yet sent.
    LogoutRequested,
    /// S8, R1: the connection was lost, and its tasks are waiting to be reassigned to another connection.
    CleanupWait,
    /// R2: the connection was lost, and is being logged out for recovery.
    InCleanup,
}

impl ConnectionState {
    /// Every state.
    pub const ALL: [Self; 6] = [
        Self::Free,
        Self::LoggedIn,
        Self::InLogout,
        Self::LogoutRequested,
        Self::CleanupWait,
        Self::InCleanup,
    ];

    /// Whether the connection carries full feature phase PDUs.
    #[must_use]
    pub const fn is_open(self) -> bool {
        matches!(self, Self::LoggedIn | Self::InLogout | Self::LogoutRequested)
    }
}

impl fmt::Display for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Free => "S1 FREE",
            Self::LoggedIn => "S5 LOGGED_IN",
            Self::InLogout => "S6 IN_LOGOUT",
            Self::LogoutRequested => "S7 LOGOUT_REQUESTED",
            Self::CleanupWait => "S8 CLEANUP_WAIT",
            Self::InCleanup => "R2 IN_CLEANUP",
        })
    }
}

/// The state of a session (RFC 7143 §8.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum SessionState {
    /// Q1: the session does not exist.
    Free,
    /// Q3: the session has a connection.
    LoggedIn,
    /// Q4: the session has no connection, and is waiting for session continuation.
    Failed,
}

impl SessionState {
    /// Every state.
    pub const ALL: [Self; 3] = [Self::Free, Self::LoggedIn, Self::Failed];
}

impl fmt::Display for SessionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Free => "Q1 FREE",
            Self::LoggedIn => "Q3 LOGGED_IN",
            Self::Failed => "Q4 FAILED",
        })
    }
}
