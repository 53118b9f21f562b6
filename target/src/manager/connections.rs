//! Lists and closes the connections of sessions.

use lunkeep_common::name::{Cid, Tsih};
use serde::{Deserialize, Serialize};

use super::model;
use super::model::Nothing;
use super::refusal::ApiError;
use super::state::Manager;
use crate::server::LoggedOut;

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
    ) -> Result<ConnectionsClosed, ApiError> {
        let CloseConnection { session, connection } = request;
        match (self.server.close_connections(Tsih(session), connection.map(Cid)).await, connection) {
            (Some((connections, true)), _) => Ok(ConnectionsClosed { connections }),
            (Some(_), _) => Err(ApiError::failed("the connection is closed, but its I/O has not completed")),
            (None, None) => Err(ApiError::absent(format!("there is no session {session}"))),
            (None, Some(cid)) => {
                Err(ApiError::absent(format!("there is no connection {cid} of session {session}")))
            }
        }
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
