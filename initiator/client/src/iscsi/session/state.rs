//! Maps a session and its connections to the states of RFC 7143 §8.
//!
//! | Transition | Cause |
//! |---|---|
//! | T9, T10 | the Logout Request is sent once the session is idle: [`FullFeature::logout`] |
//! | T11, T12 | Asynchronous Message 1 |
//! | T13, T18 | Logout Response |
//! | T15, T16, T17 | [`FullFeature::lose_connection`], if tasks are kept |
//! | M1 | [`FullFeature::add_connection`] with the same CID |
//! | M2, M3, M4 | the removal for recovery on another connection, and its response |
//! | N3, N5, N6 | the logout; the loss of the last connection, with and without kept tasks |
//!
//! S2 and S4 are omitted, because the connection is not part of a session in them.

use lunkeep_common::login::{ConnectionState, SessionState};
use lunkeep_common::name::Cid;

use super::exchange::Kind;
use super::{FullFeature, Phase};

impl FullFeature {
    /// The state of a connection.
    #[must_use]
    pub fn connection_state(&self, cid: Cid) -> ConnectionState {
        let Some(link) = self.link(cid) else {
            let removes = |kind: &Kind| matches!(kind, Kind::RemoveConnection { cid: lost } if *lost == cid);
            let removal = self.exchanges.values().find(|exchange| removes(&exchange.kind));
            return match removal {
                Some(removal) if self.link(removal.cid).is_some() => ConnectionState::InCleanup,
                // The Logout Request that removes `cid` was sent on a connection that has since been lost
                // too. It will be resent on the next connection.
                Some(_) => ConnectionState::CleanupWait,
                None if self.lost.iter().any(|&(lost, _)| lost == cid) => ConnectionState::CleanupWait,
                None => ConnectionState::Free,
            };
        };
        match self.phase {
            Phase::Ended => ConnectionState::Free,
            Phase::LoggingOut => ConnectionState::InLogout,
            Phase::Open | Phase::Ending if self.is_leaving(cid) => ConnectionState::InLogout,
            Phase::Open | Phase::Ending if link.logout_requested => ConnectionState::LogoutRequested,
            Phase::Open | Phase::Ending => ConnectionState::LoggedIn,
        }
    }

    /// The state of the session. It is meaningless after an error has ended the session.
    #[must_use]
    pub fn state(&self) -> SessionState {
        match (self.phase, self.links.is_empty()) {
            (Phase::Ended, _) => SessionState::Free,
            (_, false) => SessionState::LoggedIn,
            (_, true) => SessionState::Failed,
        }
    }
}
