//! Lists and closes single connections.

use std::sync::Arc;

use lunkeep_common::name::{Cid, InitiatorPort, IscsiName, Tsih};

use super::ServerHandle;
use crate::iscsi::session::Peer;

/// A connection that is logged in.
pub struct ConnectionStatus {
    pub tsih: Tsih,
    pub cid: Cid,
    pub initiator: InitiatorPort,
    pub target: Option<IscsiName>,
    pub peer: Arc<Peer>,
}

impl ServerHandle {
    #[doc(hidden)]
    pub fn connections(&self) -> Vec<ConnectionStatus> {
        let mut all = Vec::new();
        for session in self.shared.sessions.all() {
            all.extend(session.links().iter().map(|link| ConnectionStatus {
                tsih: session.tsih,
                cid: link.cid,
                initiator: session.initiator.clone(),
                target: session.target.as_ref().map(|port| port.name.clone()),
                peer: link.peer.clone(),
            }));
        }
        all.sort_by_key(|connection| (connection.tsih.0, connection.cid));
        all
    }

    /// Closes a connection, or the whole session, and waits for its I/O. Returns the number of connections, and
    /// whether they have drained in time. `None` if there is no such session or connection.
    #[doc(hidden)]
    pub async fn close_connections(&self, tsih: Tsih, cid: Option<Cid>) -> Option<(usize, bool)> {
        let session = self.shared.sessions.all().into_iter().find(|session| session.tsih == tsih)?;
        let link = match cid {
            Some(cid) => Some(session.link(cid)?),
            None => None,
        };
        let (cancel, closed, count) = match &link {
            Some(link) => (&link.cancel, &link.closed, 1),
            None => (&session.cancel, &session.closed, session.connections()),
        };
        tracing::info!(initiator = %session.initiator, cid = cid.map(|cid| cid.0), "closing on request");
        let mut closed = closed.subscribe();
        cancel.cancel();
        let waited = tokio::time::timeout(self.drain_timeout(), closed.wait_for(|&closed| closed)).await;
        Some((count, waited.is_ok()))
    }
}
