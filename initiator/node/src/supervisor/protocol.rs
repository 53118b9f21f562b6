//! Messages between a supervisor and its owner, one JSON document per line. Both run the same executable.

use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::mpsc::UnboundedReceiver;

/// The first message to a supervisor, which names the program to run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Start<P> {
    pub(crate) program: P,
    /// The time between SIGTERM and SIGKILL for descendants that remain when the program exits by itself.
    /// With `None` they keep running, and the supervisor goes on serving the lease and requests for them.
    pub(crate) leftovers: Option<Duration>,
    pub(crate) lease: Lease,
}

/// A message that the owning process sends to the supervisor after `Start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Replaces the lease, unless its `terminate_at` or `kill_at` has passed. Resumes a suspended tree.
    Renew(Lease),
    /// SIGTERM now or when the tree is resumed, and SIGKILL after `grace`.
    Terminate {
        grace: Duration,
    },
    /// The lease will not be renewed, so SIGKILL replaces the suspension.
    Revoke,
    Kill,
    /// Sends the signal with this number to the program alone, unless it has exited. Its descendants are left
    /// out, because a reload signal would kill a service's workers.
    Signal(i32),
}

/// The times, on the clock of [`now`](super::now), at which the supervisor sends SIGSTOP, SIGTERM and SIGKILL to the
/// process tree unless the lease is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub suspend_at: Duration,
    pub terminate_at: Duration,
    pub kill_at: Duration,
}

impl Lease {
    pub(crate) const UNLIMITED: Self =
        Self { suspend_at: Duration::MAX, terminate_at: Duration::MAX, kill_at: Duration::MAX };
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Started {
        pid: i32,
    },
    /// The program could not be started. This is the last reply.
    Failed(String),
    /// This lease was not renewed in time, and the tree is being stopped. In place of `Started`, it is the
    /// last reply.
    Expired(Lease),
    /// The program has exited by itself, and these descendants are about to be stopped. Each is given as its
    /// name and ID.
    LeftBehind(Vec<String>),
    /// The program has exited. So have its descendants, unless `Start::leftovers` lets them keep running.
    /// This is the last reply.
    Ended(Status),
}

/// How the program itself ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Code(i32),
    Signal(i32),
}

/// A duplicate of standard input, which must be a socket. The peer sees end-of-file only when this process exits.
pub(crate) fn standard_input() -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

/// Sends queued messages until the queue or the peer is gone.
pub(crate) async fn forward(
    mut writer: impl AsyncWrite + Unpin,
    mut queue: UnboundedReceiver<impl Serialize>,
) {
    while let Some(message) = queue.recv().await {
        if send(&mut writer, &message).await.is_err() {
            return;
        }
    }
}

/// Sends `message` as one line of JSON.
pub async fn send(writer: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    writer.write_all(&line).await
}
