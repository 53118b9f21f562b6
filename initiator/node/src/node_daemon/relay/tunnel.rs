//! Carries the state of a migrating QEMU guest between two nodes, so that it is authenticated and encrypted, and
//! needs no port of its own. Each QEMU only sees a Unix socket.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use tokio::io::{DuplexStream, copy_bidirectional_with_sizes};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{ProxyRequest, Purpose, Reply, connect_to_any, read_message, say};
use crate::cluster::keys::NodeId;
use crate::cluster::membership::Secret;
use crate::limits::{HELP_SILENCE, RELAY_FRAME_LEN};
use crate::tasks;

/// The request with which the node `source` opens a tunnel for `group`.
pub(crate) fn request(source: NodeId, group: &str) -> ProxyRequest {
    ProxyRequest {
        node: source.number(),
        group: group.to_owned(),
        lun: 0,
        over: 0,
        purpose: Purpose::Migration,
    }
}

/// The source's end: carries each connection to `listener` to the node with these `addresses`. A failure closes
/// the connection, which fails the migration.
pub(crate) async fn forward(
    listener: UnixListener,
    addresses: Vec<SocketAddr>,
    secret: Secret,
    request: ProxyRequest,
) {
    let mut connections = JoinSet::new();
    while let Ok((local, _)) = listener.accept().await {
        match open(&addresses, &secret, &request).await {
            Ok(remote) => drop(connections.spawn(tasks::boxed(copy(local, remote)))),
            Err(error) => {
                tracing::warn!("{}: cannot reach the destination's TCP port: {error}", request.group)
            }
        }
    }
}

async fn open(addresses: &[SocketAddr], secret: &Secret, request: &ProxyRequest) -> io::Result<DuplexStream> {
    let mut stream = connect_to_any(addresses, secret).await?;
    say(&mut stream, request).await?;
    match timeout(HELP_SILENCE, read_message(&mut stream)).await?? {
        Reply::Connected => Ok(stream),
        Reply::Refused(reason) | Reply::Taken(reason) => Err(io::Error::other(reason)),
        Reply::Granted { .. } => Err(io::Error::other("it has misunderstood the request")),
    }
}

/// The destination's end: connects `remote` to `socket`, or refuses it if there is none.
pub(crate) async fn deliver(mut remote: DuplexStream, socket: Option<PathBuf>) {
    let local = match socket {
        Some(socket) => UnixStream::connect(socket).await.map_err(|error| error.to_string()),
        None => Err("it expects no migration from this node".to_owned()),
    };
    match local {
        Ok(local) => {
            if say(&mut remote, &Reply::Connected).await.is_ok() {
                copy(local, remote).await;
            }
        }
        Err(reason) => drop(say(&mut remote, &Reply::Refused(reason)).await),
    }
}

async fn copy(mut local: UnixStream, mut remote: DuplexStream) {
    // Both QEMUs notice a broken stream, and report it.
    drop(copy_bidirectional_with_sizes(&mut local, &mut remote, RELAY_FRAME_LEN, RELAY_FRAME_LEN).await);
}
