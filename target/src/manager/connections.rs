//! Lists connections, and ends connections and sessions.

use lunkeep_common::name::{Cid, Tsih};
use serde::{Deserialize, Serialize};

use super::model;
use super::model::Nothing;
use super::model::{Mode, Outcome, Preview};
use super::refusal::ApiError;
use super::state::Manager;
use crate::server::LoggedOut;
use crate::server::{SessionSelector, SessionStatus};

/// The connections that are logged in.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Connections {
    /// The connections, ordered by session.
    pub(crate) connections: Vec<Connection>,
}

/// A connection.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Connection {
    /// Its session's handle (TSIH).
    pub(crate) session: u16,
    /// Its CID.
    pub(crate) connection: u16,
    /// Name of the initiator.
    pub(crate) initiator: String,
    /// InitiatorAlias, if it was sent.
    pub(crate) initiator_alias: Option<String>,
    /// ISID of the initiator port, in hexadecimal digits.
    pub(crate) isid: String,
    /// The target; null for discovery.
    pub(crate) target: Option<String>,
    /// Address of the initiator.
    pub(crate) peer: String,
}

/// Closes connections at once. The initiator may log in again.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CloseConnection {
    /// The session's handle (TSIH).
    pub(crate) session: u16,
    /// CID of the connection to close. Omit it to close the whole session.
    pub(crate) connection: Option<u16>,
}

/// Connections that were closed.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ConnectionsClosed {
    /// Number of connections closed.
    pub(crate) connections: usize,
}

impl Manager {
    pub(crate) async fn connections(&self, _: Nothing) -> Result<Connections, ApiError> {
        let all = self.server.connections().into_iter().map(|own| Connection {
            session: own.tsih.0,
            connection: own.cid.0,
            initiator: own.initiator.name.to_string(),
            initiator_alias: own.peer.alias.clone(),
            isid: own.initiator.isid.to_string(),
            target: own.target.map(|name| name.to_string()),
            peer: own.peer.address.to_string(),
        });
        Ok(Connections { connections: all.collect() })
    }

    pub(crate) async fn close_connection(
        &self,
        request: CloseConnection,
        mode: Mode,
    ) -> Result<Outcome<ConnectionsClosed>, ApiError> {
        let CloseConnection { session, connection } = request;
        let absent = || match connection {
            None => ApiError::absent(format!("there is no session {session}")),
            Some(cid) => ApiError::absent(format!("there is no connection {cid} of session {session}")),
        };
        if mode.dry_run {
            let mut all = self.server.connections().into_iter();
            if !all.any(|own| own.tsih.0 == session && connection.is_none_or(|cid| cid == own.cid.0)) {
                return Err(absent());
            }
            return Ok(self.preview_logouts(|own| own.tsih.0 == session, "connections closed"));
        }
        match self.server.close_connections(Tsih(session), connection.map(Cid)).await {
            Some((connections, true)) => Ok(Outcome::Done(ConnectionsClosed { connections })),
            Some(_) => Err(ApiError::failed("the connection is closed, but its I/O has not completed")),
            None => Err(absent()),
        }
    }

    pub(crate) async fn logout(
        &self,
        request: model::Logout,
        mode: Mode,
    ) -> Result<Outcome<model::SessionsEnded>, ApiError> {
        let which = self.inventory.which(request.session, request.target.as_deref())?;
        if mode.dry_run {
            let is_meant = |own: &SessionStatus| match &which {
                SessionSelector::Target(name) => own.target.as_ref().is_some_and(|port| port.name == *name),
                _ => Some(own.tsih.0) == request.session,
            };
            return Ok(self.preview_logouts(is_meant, "sessions logged out"));
        }
        all_ended(self.server.request_logout(&which, request.within).await).map(Outcome::Done)
    }

    pub(crate) async fn drain(
        &self,
        request: model::Drain,
        mode: Mode,
    ) -> Result<Outcome<model::Drained>, ApiError> {
        if request.off && request.within.is_some() {
            return Err(ApiError::malformed("`within` cannot be combined with `off`"));
        }
        if mode.dry_run {
            let change = if request.off { "logins accepted" } else { "logins refused" };
            return Ok(self.preview_logouts(|_| !request.off, change));
        }
        let sessions = if request.off {
            self.server.end_drain();
            model::SessionsEnded::default()
        } else {
            sessions_ended(self.server.drain(request.within).await)
        };
        Ok(Outcome::Done(model::Drained { draining: self.server.is_draining(), sessions }))
    }

    /// The answer to a dry run of `change`, which ends the sessions that it `is_meant` for.
    pub(super) fn preview_logouts<T>(
        &self,
        is_meant: impl Fn(&SessionStatus) -> bool,
        change: &str,
    ) -> Outcome<T> {
        let mut sessions = self.server.sessions();
        sessions.retain(is_meant);
        Preview::of_logouts(&self.inventory, &sessions, change).into()
    }
}

/// Converts a logout result to an API response, for a request that must close all affected sessions.
///
/// # Errors
/// Fails if sessions remain: their I/O in flight can still reach a medium.
pub(crate) fn all_ended(ended: LoggedOut) -> Result<model::SessionsEnded, ApiError> {
    match ended.remaining {
        0 => Ok(sessions_ended(ended)),
        remaining => {
            Err(ApiError::failed(format!("{remaining} sessions have not ended: they are waiting for I/O")))
        }
    }
}

pub(crate) fn sessions_ended(ended: LoggedOut) -> model::SessionsEnded {
    let LoggedOut { obeyed, dropped, remaining } = ended;
    model::SessionsEnded { obeyed, dropped, remaining }
}
