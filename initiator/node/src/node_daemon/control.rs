//! The control socket. A client sends one request as a line of JSON, and gets one response; `watch` and
//! `events` continue with a line for each change until the client disconnects.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::journal::{Entry, Journal};
use super::status::Status;
use crate::limits::{CONTROL_CLIENTS_MAX, CONTROL_LIMIT, CONTROL_LINE_MAX};
use crate::tasks;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    Status,
    /// Send the status now and after each change.
    Watch,
    /// This node's recent events, and with `follow` also new ones.
    Events {
        follow: bool,
    },
    /// Read this node's configuration file again.
    Reload,
    #[serde(rename = "order")]
    Command(AdminCommand),
}

/// An operator's command. Any node with quorum accepts it for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AdminCommand {
    Move {
        group: String,
        node: String,
    },
    Stop {
        group: String,
    },
    /// Return the group to its configured placement, and clear its failures.
    Start {
        group: String,
    },
    Drain {
        node: String,
    },
    Undrain {
        node: String,
    },
    /// Declare that no resource of the group is active on the node, although a stop has failed there.
    Unblock {
        group: String,
        node: String,
    },
}

/// The response to a command, or to an invalid request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The command was accepted and stored.
    Done,
    /// The command was rejected or could not be stored.
    Refused(String),
}

/// Reports whether a command has reached stable storage.
pub type Kept = oneshot::Receiver<Result<(), String>>;

/// Receives the result of a reload.
pub(crate) type Reloaded = oneshot::Sender<Result<(), String>>;

/// A command whose client is waiting for the response.
#[derive(Debug)]
pub struct PendingCommand {
    pub command: AdminCommand,
    client: OwnedFd,
    reply: oneshot::Sender<Result<Kept, String>>,
}

impl PendingCommand {
    /// Accepts the command, and returns a channel for reporting whether it reached stable storage. Returns
    /// `None` if the client has disconnected or timed out. The command must then be discarded, since it could
    /// override a newer command from that client.
    pub fn accept(self) -> Option<oneshot::Sender<Result<(), String>>> {
        let (done, kept) = oneshot::channel();
        (!is_disconnected(&self.client) && self.reply.send(Ok(kept)).is_ok()).then_some(done)
    }

    pub fn refuse(self, reason: String) {
        drop(self.reply.send(Err(reason)));
    }
}

#[derive(Clone)]
pub struct ControlServer {
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) journal: Arc<Journal>,
    /// Sends commands to the daemon.
    pub(crate) commands: mpsc::Sender<PendingCommand>,
    pub(crate) reloads: mpsc::Sender<Reloaded>,
}

impl ControlServer {
    pub async fn serve(self, listener: UnixListener) {
        let slots = Arc::new(Semaphore::new(CONTROL_CLIENTS_MAX));
        let mut is_failing = false;
        loop {
            let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
            match listener.accept().await {
                Ok((stream, _)) => {
                    is_failing = false;
                    let control = self.clone();
                    tasks::spawn(async move {
                        if let Err(error) = control.client(stream).await {
                            tracing::debug!(%error, "a client of the control socket");
                        }
                        drop(slot);
                    });
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(%error, "the control socket");
                    }
                    // Out of descriptors, most likely.
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Passes a command to the daemon, which must not accept it after `end`.
    async fn submit(&self, command: AdminCommand, client: OwnedFd, end: Instant) -> Result<Kept, String> {
        let (reply, mut answer) = oneshot::channel();
        let exchange = async {
            self.commands.send(PendingCommand { command, client, reply }).await.ok()?;
            (&mut answer).await.ok()
        };
        if let Ok(exchange) = timeout_at(end, exchange).await {
            return exchange.unwrap_or_else(|| Err("this node is shutting down".into()));
        }
        answer.close();
        // Check for a reply once more, in case the daemon accepted the command just as the timeout expired.
        let stuck =
            |_| Err("this node is not responding, and the command was not accepted; try another node".into());
        answer.try_recv().unwrap_or_else(stuck)
    }

    async fn client(mut self, stream: UnixStream) -> io::Result<()> {
        let (reader, mut writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        let mut line = String::new();
        // A silent client must not occupy a slot for ever.
        timeout(CONTROL_LIMIT, (&mut reader).take(CONTROL_LINE_MAX).read_line(&mut line)).await??;
        let request = match serde_json::from_str(&line) {
            Ok(request) => request,
            Err(error) => {
                return send(&mut writer, &Reply::Refused(format!("invalid request: {error}"))).await;
            }
        };
        let mut rest = [0; 1];
        // Stop streaming updates when the client disconnects or sends any more data.
        let left = async move { drop(reader.read(&mut rest).await) };
        match request {
            Request::Status => {
                let status = self.status.borrow().clone();
                send(&mut writer, &status).await
            }
            Request::Command(command) => {
                let end = Instant::now() + CONTROL_LIMIT;
                let client = writer.as_ref().as_fd().try_clone_to_owned()?;
                let reply = match self.submit(command, client, end).await {
                    Ok(kept) => confirm(kept, end).await,
                    Err(reason) => Reply::Refused(reason),
                };
                send(&mut writer, &reply).await
            }
            Request::Reload => {
                let (done, result) = oneshot::channel();
                drop(self.reloads.send(done).await);
                let result =
                    result.await.unwrap_or_else(|_| Err("this node cannot reload; restart it".into()));
                send(&mut writer, &result.map_or_else(Reply::Refused, |()| Reply::Done)).await
            }
            Request::Watch => {
                let watching = async {
                    loop {
                        let status = self.status.borrow_and_update().clone();
                        send(&mut writer, &status).await?;
                        if self.status.changed().await.is_err() {
                            return Ok(());
                        }
                    }
                };
                tokio::select! { result = watching => result, () = left => Ok(()) }
            }
            Request::Events { follow: false } => {
                for entry in self.journal.recent() {
                    send(&mut writer, &entry).await?;
                }
                Ok(())
            }
            Request::Events { follow: true } => {
                let (recent, mut feed) = self.journal.subscribe::<Entry>();
                for entry in recent {
                    send(&mut writer, &entry).await?;
                }
                let watching = async {
                    loop {
                        match feed.recv().await {
                            Ok(record) => send(&mut writer, &record).await?,
                            Err(RecvError::Lagged(_)) => {}
                            Err(RecvError::Closed) => return Ok(()),
                        }
                    }
                };
                tokio::select! { result = watching => result, () = left => Ok(()) }
            }
        }
    }
}

/// Builds the reply to an accepted command. Reports success only once the command is on stable storage.
async fn confirm(kept: Kept, end: Instant) -> Reply {
    let trouble = match timeout_at(end, kept).await {
        Ok(Ok(Ok(()))) => return Reply::Done,
        Ok(Ok(Err(reason))) => reason,
        Ok(Err(_)) => "it is shutting down".to_owned(),
        Err(_) => "its disk does not respond".to_owned(),
    };
    Reply::Refused(format!(
        "the cluster accepted the command, but this node could not store it, so it may be lost if all nodes restart: \
         {trouble}; repeat it on another node"
    ))
}

/// Whether a client has fully closed its socket; a half-closed client can still receive the reply. Polls the
/// socket directly, because Tokio would report the close too late.
fn is_disconnected(client: &impl AsFd) -> bool {
    let mut pending = [PollFd::new(client, PollFlags::empty())];
    let looked = poll(&mut pending, Some(&Timespec::default()));
    let [client] = pending;
    looked.is_ok() && client.revents().contains(PollFlags::HUP)
}

async fn send(
    writer: &mut (impl tokio::io::AsyncWrite + Unpin),
    document: &impl Serialize,
) -> io::Result<()> {
    let mut bytes = serde_json::to_vec(document)?;
    bytes.push(b'\n');
    writer.write_all(&bytes).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn command_of_disconnected_client_is_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("control.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let request = |group: &str| {
            let request = Request::Command(AdminCommand::Stop { group: group.into() });
            format!("{}\n", serde_json::to_string(&request).unwrap())
        };
        let journal = Arc::new(Journal::open(&folder.path().join("events"), "a").unwrap());
        let (orders, mut ordered) = mpsc::channel(2);
        let (_status, status) = watch::channel(Status::default());
        let server = tokio::spawn(
            ControlServer { status, journal, commands: orders, reloads: mpsc::channel(1).0 }.serve(listener),
        );
        let mut left = UnixStream::connect(&path).await.unwrap();
        left.write_all(request("left").as_bytes()).await.unwrap();
        // The client disconnects after the command has reached a daemon that is stopped or busy.
        let pending = ordered.recv().await.unwrap();
        drop(left);
        assert!(pending.accept().is_none());

        let mut waits = UnixStream::connect(&path).await.unwrap();
        waits.write_all(request("waits").as_bytes()).await.unwrap();
        let pending = ordered.recv().await.unwrap();
        assert_eq!(pending.command, AdminCommand::Stop { group: "waits".into() });
        pending.accept().unwrap().send(Ok(())).unwrap();
        let mut answer = String::new();
        waits.read_to_string(&mut answer).await.unwrap();
        assert_eq!(serde_json::from_str::<Reply>(&answer).unwrap(), Reply::Done);
        server.abort();
    }

    #[tokio::test]
    async fn silent_clients_time_out() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("control.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let journal = Arc::new(Journal::open(&folder.path().join("events"), "a").unwrap());
        let (_status, status) = watch::channel(Status::default());
        let server = tokio::spawn(
            ControlServer { status, journal, commands: mpsc::channel(1).0, reloads: mpsc::channel(1).0 }
                .serve(listener),
        );
        let mut silent = Vec::new();
        for _ in 0..CONTROL_CLIENTS_MAX {
            silent.push(UnixStream::connect(&path).await.unwrap());
        }
        let mut asks = UnixStream::connect(&path).await.unwrap();
        asks.write_all(b"\"status\"\n").await.unwrap();
        let mut answer = String::new();
        let end = Instant::now() + 3 * CONTROL_LIMIT;
        timeout_at(end, asks.read_to_string(&mut answer)).await.expect("an answer").unwrap();
        assert_eq!(serde_json::from_str::<Status>(&answer).unwrap(), Status::default());
        server.abort();
    }
}
