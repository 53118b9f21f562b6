//! The session and connection states of RFC 7143 §8, and the handling of requests during a logout.
//!
//! | Transition | Trigger |
//! |---|---|
//! | T9, T10 | A Logout Request for the connection or the session |
//! | T11, T12 | [`Session::request_logout`] |
//! | T13, T18 | The Logout Response was sent |
//! | T15, T16, T17 | [`Session::remove_connection`] of a connection whose tasks are kept |
//! | M1 | [`Session::handle_retention`], [`Session::add_connection`] with the same CID |
//! | M2, M3, M4 | Logout "remove for recovery" and its response |
//! | N3, N5, N6 | The last connection closes, with or without retained tasks; their retention expires |
//!
//! S3, S4, Q2 and Q5 belong to login, before the session has the connection.

use lunkeep_common::login::{ConnectionState, SessionState};
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::logout::LogoutReason;
use lunkeep_common::pdu::{InitiatorHeader, LogoutRequest};

use super::connection::PendingLogout;
use super::{PendingRequest, Session};

impl Session {
    /// The state of a connection.
    #[must_use]
    pub fn connection_state(&self, cid: Cid) -> ConnectionState {
        let Some(connection) = self.connection(cid) else {
            let lost = self.lost.iter().any(|&(lost, _)| lost == cid);
            let removal = self.requests.values().any(|request| request.logs_out == Some(cid));
            return match (lost, removal) {
                (true, true) => ConnectionState::InCleanup,
                (true, false) => ConnectionState::CleanupWait,
                (false, _) => ConnectionState::Free,
            };
        };
        if connection.finished {
            ConnectionState::Free
        } else if connection.leaving.is_some() {
            ConnectionState::InLogout
        } else if connection.logout_requested {
            ConnectionState::LogoutRequested
        } else {
            ConnectionState::LoggedIn
        }
    }

    /// The state of the session.
    #[must_use]
    pub fn state(&self) -> SessionState {
        match (self.connections.is_empty(), self.lost.is_empty()) {
            (false, _) => SessionState::LoggedIn,
            (true, false) => SessionState::Failed,
            (true, true) => SessionState::Free,
        }
    }

    /// Marks the connections that a logout closes, so that they accept no new requests.
    ///
    /// If the logout arrives on a different connection, the connection being logged out is not marked,
    /// because its requests in transit predate the logout. The caller later closes it or suspends it for
    /// recovery.
    pub(super) fn begin_logout(&mut self, cid: Cid, logout: &LogoutRequest) {
        let session = logout.reason == LogoutReason::CloseSession;
        for own in &mut self.connections {
            if session || own.cid == cid && own.cid == logout.cid {
                own.leaving = Some(PendingLogout {
                    itt: logout.itt,
                    reason: logout.reason,
                    arrived_here: own.cid == cid,
                });
            }
        }
        if let Some(request) = self.requests.get_mut(&logout.itt) {
            request.logs_out = (!session).then_some(logout.cid);
        }
    }

    /// Undoes `begin_logout` after a logout failed.
    pub(super) fn cancel_logout(&mut self, request: PendingRequest) {
        if !self.ending
            && let Some(subject) = request.logs_out
            && let Some(connection) = self.connection_mut(subject)
        {
            connection.leaving = None;
        }
    }

    /// Checks a PDU against a logout in progress on its connection. Returns `None` if it may be executed.
    ///
    /// An initiator must send no new requests on a connection after logging it out, and none at all after a
    /// session logout (RFC 7143 §11.14). PDUs of earlier requests may still arrive.
    pub(super) fn after_logout(&self, cid: Cid, header: &InitiatorHeader) -> Option<AfterLogout> {
        let begins = match header {
            InitiatorHeader::ScsiCommand(_)
            | InitiatorHeader::TaskManagementRequest(_)
            | InitiatorHeader::TextRequest(_) => true,
            // A retry of the same logout is recognised by its tag.
            InitiatorHeader::LogoutRequest(logout) => !self.requests.contains_key(&logout.itt),
            // A logout can wait a long time for I/O, so pings must still work.
            InitiatorHeader::NopOut(_)
            | InitiatorHeader::DataOut(_)
            | InitiatorHeader::SnackRequest(_)
            | InitiatorHeader::LoginRequest(_) => false,
        };
        let leaving = self.connection(cid)?.leaving.filter(|_| begins)?;
        match header {
            // Accept a retry of a session logout on this connection, because the connection that carried the
            // first request may have been lost before the response arrived.
            InitiatorHeader::LogoutRequest(_) if !leaving.arrived_here => None,
            InitiatorHeader::LogoutRequest(logout) if logout.itt == leaving.itt => Some(AfterLogout::Dropped),
            _ if leaving.arrived_here => Some(AfterLogout::Refused),
            _ => Some(AfterLogout::Dropped),
        }
    }

    /// Whether a pending logout discards this connection's out-of-order commands (those waiting behind a
    /// CmdSN gap). False for a logout that removes the connection for recovery.
    pub(super) fn is_ended_by_logout(&self, cid: Cid) -> bool {
        let leaving = self.connection(cid).and_then(|connection| connection.leaving);
        leaving.is_some_and(|leaving| leaving.reason != LogoutReason::RemoveForRecovery)
    }
}

/// The handling of a new request during a logout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterLogout {
    /// The request violates the protocol and gets a Reject.
    Refused,
    /// The request is ignored, because it may predate a logout on another connection, or is a retry of the
    /// pending logout.
    Dropped,
}
