//! The guard's side of one program: the messages to and from its supervisor, and its output.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedWriteHalf, pipe};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};

use super::protocol::{Answer, GuardRequest};
use super::subreaper::{self, Program, Subreaper};
use crate::limits::OUTPUT_LINE_MAX;
use crate::node_daemon::outcome::Exit;
use crate::node_daemon::policy::Moment;
use crate::supervisor::{Lease, Reply, Request, Start, Status, now, send};
use crate::tasks;

/// Sends a message to the daemon. A daemon that has stopped reading is treated as dead.
pub(super) fn respond(says: &mpsc::Sender<Answer>, answer: Answer) -> io::Result<()> {
    says.try_send(answer).map_err(|_| io::Error::other("its daemon is not reading messages"))
}

/// Runs a program under a supervisor, and relays requests and replies. The first request starts the program.
/// `suspend_at` has the end of its lease, if it has one. Returns the program's number when it has ended.
///
/// # Errors
/// Fails if the supervisor exits first, since the program's processes can then no longer be identified.
pub(super) async fn watch(
    run: u32,
    subreaper: JoinHandle<io::Result<Subreaper>>,
    asked: mpsc::UnboundedReceiver<GuardRequest>,
    suspend_at: Option<watch::Receiver<Moment>>,
    says: mpsc::Sender<Answer>,
    output: mpsc::Sender<Answer>,
) -> io::Result<u32> {
    let started = match subreaper.await? {
        Ok(ready) if subreaper::waits(&ready) => Ok(ready),
        // The spare supervisor failed to start or was killed, before it ran anything. Try a new one.
        _ => spawn_blocking(subreaper::start).await?,
    };
    let (socket, written) = match started {
        Ok(started) => started,
        Err(error) => {
            respond(&says, Answer::Ended(run, Exit::NotStarted(error.to_string())))?;
            return Ok(run);
        }
    };
    match pipe::Receiver::from_owned_fd(written.into()) {
        Ok(written) => drop(tasks::spawn(listen(run, written, output))),
        Err(error) => tracing::warn!(%error, "output of a program is lost"),
    }
    let (reader, writer) = UnixStream::from_std(socket)?.into_split();
    let relay = tasks::spawn(relay(writer, asked, suspend_at));
    let mut answers = BufReader::new(reader).lines();
    while let Some(line) = answers.next_line().await? {
        let answer = match serde_json::from_str(&line)? {
            Reply::Started { .. } => Answer::Began(run),
            Reply::LeftBehind(_) => continue,
            Reply::Failed(reason) => Answer::Ended(run, Exit::NotStarted(reason)),
            Reply::Ended(Status::Code(code)) => Answer::Ended(run, Exit::Code(code)),
            Reply::Ended(Status::Signal(signal)) => Answer::Ended(run, Exit::Signal(signal)),
            Reply::Expired(_) => Answer::Ended(run, Exit::Expired),
        };
        let ended = matches!(answer, Answer::Ended(..));
        respond(&says, answer)?;
        if ended {
            // The supervisor stays with the processes that a `start` command leaves behind.
            tasks::spawn(async move {
                drop(answers.next_line().await);
                relay.abort();
            });
            return Ok(run);
        }
    }
    Err(io::Error::other("the subreaper of a program exited before the program"))
}

/// Forwards the daemon's requests and the lease to the program's supervisor, which suspends the program. The
/// guard itself kills it, and the daemon enforces the SIGTERM grace period.
async fn relay(
    mut writer: OwnedWriteHalf,
    mut asked: mpsc::UnboundedReceiver<GuardRequest>,
    suspend_at: Option<watch::Receiver<Moment>>,
) -> io::Result<()> {
    let Some(GuardRequest::Run { launch, whole, record, .. }) = asked.recv().await else { return Ok(()) };
    let (_unlimited, never) = watch::channel(Moment::MAX);
    let mut suspend_at = suspend_at.unwrap_or(never);
    let lease = |suspend_at| Lease { suspend_at, ..Lease::UNLIMITED };
    // The request may have outlasted the lease under which it was made.
    let first = *suspend_at.wait_for(|at| now() < *at).await.map_err(io::Error::other)?;
    let start = Start {
        program: Program { launch, record },
        leftovers: whole.then_some(Duration::ZERO),
        lease: lease(first),
    };
    send(&mut writer, &start).await?;
    loop {
        let request = tokio::select! {
            Some(ask) = asked.recv() => match ask {
                GuardRequest::Terminate(_) => Request::Terminate { grace: Duration::MAX },
                _ => Request::Kill,
            },
            Ok(()) = suspend_at.changed() => Request::Renew(lease(*suspend_at.borrow_and_update())),
            else => return Ok(()),
        };
        send(&mut writer, &request).await?;
    }
}

/// Forwards a program's output line by line. Lines are dropped while the queue is full, so that the program
/// never blocks.
async fn listen(run: u32, reader: impl AsyncRead + Unpin, output: mpsc::Sender<Answer>) {
    let mut reader = BufReader::new(reader);
    loop {
        let mut line = Vec::new();
        let limit = u64::try_from(OUTPUT_LINE_MAX).unwrap_or(u64::MAX);
        match (&mut reader).take(limit).read_until(b'\n', &mut line).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {
                let text = String::from_utf8_lossy(&line).trim_end().to_owned();
                drop(output.try_send(Answer::Output(run, text)));
            }
        }
    }
}
