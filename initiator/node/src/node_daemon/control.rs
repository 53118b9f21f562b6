//! The control socket. A client sends one request as a line of JSON, and gets one response; `watch` and
//! `events` continue with a line for each change until the client disconnects.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::desired_state::Done;
use super::error::FileError;
use super::journal::Journal;
use super::status::{ShareStatus, Status};
use crate::limits::{CONTROL_CLIENTS_MAX, CONTROL_LIMIT, CONTROL_LINE_MAX};
use crate::supervisor::send;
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
    /// Put the group back when the client closes its end, and respond a second time once that is done.
    Trial(Trial),
    #[serde(rename = "order")]
    Command(AdminCommand),
}

/// A group that `cluster check --move` is about to move, and where it was. The daemon puts it back, so that this
/// also happens if the client is killed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trial {
    pub group: String,
    pub home: String,
    pub moved_to: Option<String>,
    pub revision: u32,
    /// How many seconds to wait for the group to come online at home.
    pub wait: u64,
}

/// An operator's command. Any node with quorum accepts it for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AdminCommand {
    Move {
        group: String,
        node: String,
        /// Stop and start the group, even if it could migrate.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        cold: bool,
    },
    Stop {
        group: String,
    },
    /// A move of `cluster check --move`. Any other command for the group since `revision` overrides it.
    Try {
        group: String,
        node: String,
        revision: u32,
    },
    /// Restore the placement that the group had at `revision`, and clear the failures of the trial.
    Return {
        group: String,
        moved_to: Option<String>,
        revision: u32,
    },
    /// Return the group to its configured placement, and clear its failures.
    Start {
        group: String,
    },
    Drain {
        node: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        cold: bool,
    },
    Undrain {
        node: String,
    },
    /// Declare that no resource of the group is active on the node, although a stop has failed there or the node
    /// cannot be asked.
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

/// Why a command was not accepted.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("this node is shutting down")]
    ShuttingDown,
    #[error("this node is not responding, and the command was not accepted; try another node")]
    Unresponsive,
    #[error(
        "{0} has no quorum, and the command was not accepted; use a node that has quorum, or stop this node to stop its groups"
    )]
    NoQuorum(String),
    #[error("there is no {what} {name:?}{hint}")]
    Unknown { what: &'static str, name: String, hint: String },
    #[error("{node} is not among the `nodes` of {group}")]
    NotAllowed { group: String, node: String },
    #[error("{0} runs on several nodes at once; use `drain` to remove it from one")]
    Shared(String),
    /// With the text of [`GroupStatus::explain_block`](super::status::GroupStatus::explain_block).
    #[error("{0}")]
    Blocked(String),
    #[error("{0} is drained; `undrain` it first")]
    Drained(String),
    #[error("{node} lacks {group}; give it the same file, and run `cluster reload` there")]
    NotConfigured { group: String, node: String },
    #[error("{} cannot run {group}: {}", share.name, share.trouble.as_deref().unwrap_or(&share.fitness))]
    Unfit { group: String, share: ShareStatus },
    #[error("{group} is not blocked on {node}")]
    NotBlocked { group: String, node: String },
    #[error("another command has placed {0} since the check began")]
    Superseded(String),
}

/// Reports whether a command has reached stable storage.
type Kept = oneshot::Receiver<Result<(), Arc<FileError>>>;

/// Receives the result of a reload.
pub(super) type Reloaded = oneshot::Sender<Reply>;

/// A command whose client is waiting for the response.
#[derive(Debug)]
pub(super) struct PendingCommand {
    pub(super) command: AdminCommand,
    /// `None` if the command does not depend on a client.
    client: Option<OwnedFd>,
    reply: oneshot::Sender<Result<Kept, Rejection>>,
}

impl PendingCommand {
    /// Accepts the command, and returns a channel for reporting whether it reached stable storage. Returns
    /// `None` if the client has disconnected or timed out. The command must then be discarded, since it could
    /// override a newer command from that client.
    pub(super) fn accept(self) -> Option<Done> {
        let (done, kept) = oneshot::channel();
        (!self.client.as_ref().is_some_and(is_disconnected) && self.reply.send(Ok(kept)).is_ok())
            .then_some(done)
    }

    pub(super) fn refuse(self, reason: Rejection) {
        drop(self.reply.send(Err(reason)));
    }
}

#[derive(Clone)]
pub(super) struct ControlServer {
    pub(super) status: watch::Receiver<Status>,
    pub(super) journal: Arc<Journal>,
    /// Sends commands to the daemon.
    pub(super) commands: mpsc::Sender<PendingCommand>,
    pub(super) reloads: mpsc::Sender<Reloaded>,
}

impl ControlServer {
    pub(super) async fn serve(self, listener: UnixListener) {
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
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Passes a command to the daemon, which must not accept it after `end`.
    async fn submit(
        &self,
        command: AdminCommand,
        client: Option<OwnedFd>,
        end: Instant,
    ) -> Result<Kept, Rejection> {
        let (reply, mut answer) = oneshot::channel();
        let exchange = async {
            self.commands.send(PendingCommand { command, client, reply }).await.ok()?;
            (&mut answer).await.ok()
        };
        if let Ok(exchange) = timeout_at(end, exchange).await {
            return exchange.unwrap_or(Err(Rejection::ShuttingDown));
        }
        answer.close();
        // Check for a reply once more, in case the daemon accepted the command just as the timeout expired.
        answer.try_recv().unwrap_or(Err(Rejection::Unresponsive))
    }

    async fn order(&self, command: AdminCommand, client: Option<OwnedFd>) -> Reply {
        let end = Instant::now() + CONTROL_LIMIT;
        match self.submit(command, client, end).await {
            Ok(kept) => confirm(kept, end).await,
            Err(reason) => Reply::Refused(reason.to_string()),
        }
    }

    async fn put_back(&mut self, Trial { group, home, moved_to, revision, wait }: Trial) -> Reply {
        let move_home = AdminCommand::Try { group: group.clone(), node: home.clone(), revision };
        // Without the move, the group would stay on whichever node has it.
        if self.order(move_home, None).await == Reply::Done {
            let is_over = |status: &Status| {
                let on_trial = status.group(&group).filter(|shown| shown.revision.is_none());
                on_trial.is_none_or(|shown| {
                    shown.is_agreed && shown.state == "online" && shown.node.as_ref() == Some(&home)
                })
            };
            drop(timeout(Duration::from_secs(wait), self.status.wait_for(is_over)).await);
        }
        self.order(AdminCommand::Return { group, moved_to, revision }, None).await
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
                let client = writer.as_ref().as_fd().try_clone_to_owned()?;
                send(&mut writer, &self.order(command, Some(client)).await).await
            }
            Request::Trial(trial) => {
                send(&mut writer, &Reply::Done).await?;
                left.await;
                send(&mut writer, &self.put_back(trial).await).await
            }
            Request::Reload => {
                let (done, result) = oneshot::channel();
                drop(self.reloads.send(done).await);
                let reply =
                    result.await.unwrap_or_else(|_| Reply::Refused(Rejection::ShuttingDown.to_string()));
                send(&mut writer, &reply).await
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
            Request::Events { follow } => {
                let (recent, mut feed) = self.journal.subscribe();
                for entry in recent {
                    send(&mut writer, &entry).await?;
                }
                if !follow {
                    return Ok(());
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
        Ok(Ok(Err(error))) => error.to_string(),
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

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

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
