//! How an owner asks another node to hold a unit in its stead, and how its requests get there: a TCP connection for each unit, between the
//! addresses that the nodes have for heartbeats, sealed with the cluster's secret. First a question and an answer, then NBD.
//!
//! A connection is about one claim: the helper's, which continues the one that the owner names. So no request needs to say whose it is, and none of
//! another claim is taken: when the helper has lost it, the connection ends.

mod channel;
mod legacy;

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
use tokio::time::{sleep, timeout};

use crate::block::{BlockDevice, Geometry};
use crate::cluster::membership::Secret;
use crate::cluster::redirect::{Continued, Refusal};
use crate::limits::{CLAIM_LIMIT, HELP_SILENCE, HELPED_MAX, PLEA_LEN_MAX};
use crate::nbd::Remote;
use channel::{Side, secure};

/// What an owner asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plea {
    /// Its number.
    pub node: u16,
    /// The group.
    pub group: String,
    /// The place of the unit in it.
    pub lun: usize,
    /// The key of the claim that is to be continued.
    pub over: u64,
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The helper holds the unit; NBD follows.
    Granted {
        /// Its key.
        key: u64,
        /// [`Continued::quiet`] in milliseconds.
        quiet: u64,
    },
    /// [`Refusal::Taken`].
    Taken(String),
    /// [`Refusal::Unreachable`].
    Refused(String),
}

/// An owner that waits for its answer.
#[derive(Debug)]
pub struct Asked {
    /// What it wants.
    pub plea: Plea,
    /// Where it waits.
    pub stream: DuplexStream,
}

/// Says something short.
///
/// # Errors
/// The connection is gone.
pub async fn say(stream: &mut DuplexStream, what: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec(what)?;
    stream.write_u16(u16::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    stream.write_all(&bytes).await
}

async fn hear<T: DeserializeOwned>(stream: &mut DuplexStream) -> io::Result<T> {
    let len = stream.read_u16().await?;
    if len > PLEA_LEN_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "too long"));
    }
    let mut bytes = vec![0; len.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Asks the node at `addresses`, one for each network, and gives the way over it.
///
/// # Errors
/// [`Refusal`]
pub async fn ask(
    addresses: &[SocketAddr],
    secret: &Secret,
    plea: &Plea,
    geometry: Geometry,
) -> Result<(Continued, Arc<dyn BlockDevice>), Refusal> {
    let unreachable = |error: &dyn std::fmt::Display| Refusal::Unreachable(error.to_string());
    let unheard = |error: &dyn std::fmt::Display| Refusal::Unheard(error.to_string());
    let mut last = unreachable(&"it has no address");
    let mut reached = None;
    for address in addresses {
        let connected = async { secure(TcpStream::connect(address).await?, secret, Side::Owner).await };
        match timeout(HELP_SILENCE, connected).await {
            Ok(Ok(stream)) => {
                reached = Some(stream);
                break;
            }
            Ok(Err(error)) => last = unreachable(&format!("{address}: {error}")),
            Err(_) => last = unreachable(&format!("{address}: no answer")),
        }
    }
    let Some(mut stream) = reached else { return Err(last) };
    let answer = async {
        say(&mut stream, plea).await?;
        hear(&mut stream).await
    };
    // It may have to end an earlier claim of its own first.
    match timeout(CLAIM_LIMIT * 2, answer).await {
        Ok(Ok(Reply::Granted { key, quiet })) => {
            let remote = timeout(HELP_SILENCE, Remote::connect(stream, geometry)).await;
            let remote = remote.map_err(|error| unheard(&error))?.map_err(|error| unheard(&error))?;
            Ok((Continued { key: Key(key), quiet: Duration::from_millis(quiet) }, Arc::new(remote)))
        }
        Ok(Ok(Reply::Taken(reason))) => Err(Refusal::Taken(reason)),
        Ok(Ok(Reply::Refused(reason))) => Err(Refusal::Unreachable(reason)),
        Ok(Err(error)) => Err(unheard(&error)),
        Err(_) => Err(unheard(&"it cannot get the claim")),
    }
}

/// Hears owners at `listener`, and hands each on to its group.
pub async fn listen(
    listener: TcpListener,
    secret: Secret,
    groups: Arc<HashMap<String, mpsc::UnboundedSender<Asked>>>,
) {
    let places = Arc::new(Semaphore::new(HELPED_MAX));
    loop {
        let Ok(place) = places.clone().acquire_owned().await else { return };
        let Ok((stream, from)) = listener.accept().await else {
            // Out of descriptors, or a node that was quicker to leave: it passes.
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        let (secret, groups) = (secret.clone(), Arc::clone(&groups));
        tokio::spawn(async move {
            let question = async {
                let mut stream = secure(stream, &secret, Side::Helper).await?;
                let plea: Plea = hear(&mut stream).await?;
                io::Result::Ok(Asked { plea, stream })
            };
            match timeout(HELP_SILENCE, question).await {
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
            // Those that are helped are as many as the group has units.
            drop(place);
        });
    }
}
