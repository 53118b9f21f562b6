//! `--status-socket`: sends each client the claim's status as a line of JSON, at once and after each change.

use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::super::failure::Failure;
use crate::api::Status;
use crate::api::open_set::OpenSet;
use crate::cluster::claim::Lease;
use crate::limits::NBD_CLIENTS_MAX;
use crate::nbd::Socket;
use crate::supervisor::now;
use crate::tasks;

/// The pause after a failed `accept`, as for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Dropping it disconnects the clients and removes the socket.
pub(super) struct StatusSocket {
    socket: Socket,
    server: JoinSet<()>,
}

impl StatusSocket {
    /// Clients can connect from now on, and get their first line after [`Self::serve`].
    pub(super) fn bind(path: &Path) -> Result<Self, Failure> {
        let socket = Socket::bind(path).map_err(|error| Failure::local(error.to_string()))?;
        Ok(Self { socket, server: JoinSet::new() })
    }

    pub(super) fn serve(&mut self, set: &OpenSet) -> Result<(), Failure> {
        let listener = self.socket.take_listener().map_err(|error| Failure::at(self.socket.path(), error))?;
        self.server.spawn(tasks::boxed(accept(listener, set.status(), set.lease())));
        Ok(())
    }
}

async fn accept(listener: UnixListener, status: Receiver<Status>, lease: Receiver<Lease>) {
    let mut clients = JoinSet::new();
    loop {
        let Ok((client, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while clients.try_join_next().is_some() {}
        if clients.len() < NBD_CLIENTS_MAX {
            clients.spawn(tasks::boxed(report(client, status.clone(), lease.clone())));
        }
    }
}

/// A client that reads slowly misses states, and delays nothing else.
async fn report(mut client: UnixStream, mut status: Receiver<Status>, mut lease: Receiver<Lease>) {
    loop {
        let shown = status.borrow_and_update().clone();
        // An instant, because a duration would be out of date by the time that the client reads it.
        let lease_end = match *lease.borrow_and_update() {
            _ if !shown.owned => Some(0.0),
            Lease::Unlimited => None,
            limited => Some((now() + limited.remaining()).as_secs_f64()),
        };
        let line = json!({
            "owned": shown.owned,
            "owner": shown.owner_name,
            "paused": shown.paused,
            "reachable": shown.reachable,
            "lease_end": lease_end,
        });
        if client.write_all(format!("{line}\n").as_bytes()).await.is_err() {
            return;
        }
        tokio::select! {
            Ok(()) = status.changed() => {}
            Ok(()) = lease.changed() => {}
            _ = client.read_u8() => return,
        }
    }
}
