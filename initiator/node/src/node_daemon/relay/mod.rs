//! The connection over which an owner redirects a LUN's I/O through a helper node.
//!
//! Each LUN gets one TCP connection to the helper's heartbeat address, protected by the cluster secret. The
//! owner sends a [`ProxyRequest`], the helper a [`Reply`], and NBD follows.
//!
//! The same port also carries the [`tunnel`] of a migrating guest.
//!
//! A connection is bound to the helper's claim, and ends when that claim does. Requests therefore need not
//! identify a claim.

mod channel;
pub(crate) mod tunnel;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::block::{BlockDevice, Geometry};
use crate::cluster::membership::Secret;
use crate::cluster::redirect::{Continued, Refusal};
use crate::limits::{CLAIM_LIMIT, HELP_SILENCE, HELPED_MAX, PLEA_LEN_MAX};
use crate::nbd::Remote;
use crate::tasks;
use channel::{Side, secure};

/// How long an address of a helper may take to answer before the next is tried too, as in RFC 8305 §5.
const HEAD_START: Duration = Duration::from_millis(250);

/// An owner's request that the helper claim a LUN on its behalf.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyRequest {
    /// The owner's node ID.
    pub node: u16,
    pub group: String,
    /// The LUN's index in the group.
    pub lun: usize,
    /// The key of the claim to take over.
    pub over: u64,
    #[serde(default)]
    pub purpose: Purpose,
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    #[default]
    Redirection,
    /// Only the request's node and group matter.
    Migration,
}

/// The helper's response to a [`ProxyRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The helper has claimed the LUN. The connection now switches to the NBD protocol.
    Granted {
        /// The key of the helper's claim.
        key: u64,
        /// Milliseconds since the target last restarted, as far as the helper knows ([`Continued::quiet`]).
        quiet: u64,
        /// The ID of the LUN's content as the helper found it, used to detect a revert or restore.
        content_id: Option<u64>,
    },
    /// The connection now carries a guest's state.
    Connected,
    /// Another node holds or has held the LUN ([`Refusal::Taken`]).
    Taken(String),
    /// A transient failure; a later request may succeed ([`Refusal::Unreachable`]).
    Refused(String),
}

/// A received request that awaits its reply.
#[derive(Debug)]
pub(crate) struct IncomingRequest {
    pub(crate) plea: ProxyRequest,
    /// The connection to the owner.
    pub(crate) stream: DuplexStream,
}

/// Sends a message as JSON, preceded by its length in 2 bytes.
///
/// # Errors
/// Fails if the connection is closed or the message is too long.
pub(crate) async fn say(stream: &mut DuplexStream, what: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec(what)?;
    stream.write_u16(u16::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    stream.write_all(&bytes).await
}

async fn read_message<T: DeserializeOwned>(stream: &mut DuplexStream) -> io::Result<T> {
    let len = stream.read_u16().await?;
    if len > PLEA_LEN_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "too long"));
    }
    let mut bytes = vec![0; len.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Asks a helper node to claim a LUN and forward this node's I/O, using the first of `addresses` that
/// responds. Returns the helper's claim and a device that sends I/O to the helper. `content_id` is the LUN's
/// expected content identifier, used to detect a revert or restore.
///
/// # Errors
/// Fails if the helper is unreachable or refuses. After [`Refusal::Unheard`] the helper may nevertheless hold
/// the LUN.
pub async fn ask(
    addresses: &[SocketAddr],
    secret: &Secret,
    plea: &ProxyRequest,
    geometry: Geometry,
    content_id: Option<u64>,
) -> Result<(Continued, Arc<dyn BlockDevice>), Refusal> {
    let unheard = |error: &dyn std::fmt::Display| Refusal::Unheard(error.to_string());
    let mut stream =
        connect_to_any(addresses, secret).await.map_err(|error| Refusal::Unreachable(error.to_string()))?;
    let answer = async {
        say(&mut stream, plea).await?;
        read_message(&mut stream).await
    };
    // Allow twice the claim timeout, because the helper may have to release an earlier claim first.
    match timeout(CLAIM_LIMIT * 2, answer).await {
        Ok(Ok(Reply::Granted { key, quiet, content_id: found })) => {
            let remote = timeout(HELP_SILENCE, Remote::connect(stream, geometry)).await;
            let remote = remote.map_err(|error| unheard(&error))?.map_err(|error| unheard(&error))?;
            // Complete the NBD handshake before checking whether the LUN was reverted or restored. If the
            // check fails, the connection then closes cleanly, which makes the helper release the LUN.
            check_content(content_id, found)?;
            Ok((Continued { key: Key(key), quiet: Duration::from_millis(quiet) }, Arc::new(remote)))
        }
        Ok(Ok(Reply::Taken(reason))) => Err(Refusal::Taken(reason)),
        Ok(Ok(Reply::Refused(reason))) => Err(Refusal::Unreachable(reason)),
        Ok(Ok(Reply::Connected)) => Err(unheard(&"it has misunderstood the request")),
        Ok(Err(error)) => Err(unheard(&error)),
        Err(_) => Err(unheard(&"it cannot get the claim")),
    }
}

/// Connects to the first of a helper's `addresses` that completes the handshake. The attempts overlap, so that a
/// dead network does not use up the time in which I/O can be redirected. Those that lose have asked for nothing.
async fn connect_to_any(addresses: &[SocketAddr], secret: &Secret) -> io::Result<DuplexStream> {
    let mut untried = addresses.iter().peekable();
    let mut attempts = JoinSet::new();
    let mut failures = Vec::new();
    loop {
        if let Some(&address) = untried.next() {
            attempts.spawn(tasks::boxed(connect(address, secret.clone())));
        }
        tokio::select! {
            ended = attempts.join_next() => match ended {
                Some(Ok(Ok(stream))) => return Ok(stream),
                Some(Ok(Err(failure))) => failures.push(failure.to_string()),
                Some(Err(panic)) => failures.push(panic.to_string()),
                None => return Err(io::Error::other(failures.join("; "))),
            },
            () = sleep(HEAD_START), if untried.peek().is_some() => {}
        }
    }
}

/// Why one address of a helper was of no use.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("{0}: {1}")]
    Failed(SocketAddr, io::Error),
    #[error("{0}: no answer")]
    Silent(SocketAddr),
}

async fn connect(address: SocketAddr, secret: Secret) -> Result<DuplexStream, ConnectError> {
    let connected = async { secure(TcpStream::connect(address).await?, &secret, Side::Owner).await };
    match timeout(HELP_SILENCE, connected).await {
        Ok(result) => result.map_err(|error| ConnectError::Failed(address, error)),
        Err(_) => Err(ConnectError::Silent(address)),
    }
}

/// Fails if the LUN's content identifier has changed between two claims, which indicates a revert or restore.
/// Consecutive claim epochs do not rule that out.
pub(super) fn check_content(expected: Option<u64>, found: Option<u64>) -> Result<(), Refusal> {
    match expected.zip(found) {
        Some((expected, found)) if expected != found => {
            Err(Refusal::Taken("the LUN's content was replaced".into()))
        }
        _ => Ok(()),
    }
}

/// Accepts redirection requests from other nodes, and passes each request to its group's storage task.
pub(crate) async fn listen(
    listener: TcpListener,
    secret: Secret,
    groups: Arc<HashMap<String, mpsc::UnboundedSender<IncomingRequest>>>,
) {
    let permits = Arc::new(Semaphore::new(HELPED_MAX));
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let Ok((stream, from)) = listener.accept().await else {
            // A transient error: no descriptors are left, or the client has already disconnected.
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        let (secret, groups) = (secret.clone(), Arc::clone(&groups));
        tasks::spawn(async move {
            let request = async {
                let mut stream = secure(stream, &secret, Side::Helper).await?;
                let plea: ProxyRequest = read_message(&mut stream).await?;
                io::Result::Ok(IncomingRequest { plea, stream })
            };
            match timeout(HELP_SILENCE, request).await {
                Ok(Ok(mut asked)) => match groups.get(&asked.plea.group) {
                    Some(group) => drop(group.send(asked)),
                    None => {
                        let refused = Reply::Refused("this node does not run the group".into());
                        drop(say(&mut asked.stream, &refused).await);
                    }
                },
                Ok(Err(error)) => tracing::info!(%from, %error, "rejected a redirect request"),
                Err(_) => tracing::info!(%from, "a relay client connected but sent no request"),
            }
            // The semaphore limits only concurrent handshakes. Established redirections need no permit,
            // because the number of LUNs bounds them.
            drop(permit);
        });
    }
}
