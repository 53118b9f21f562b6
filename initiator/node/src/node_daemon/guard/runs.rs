//! The guard's side of one program: the messages to and from its supervisor, and its output.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedWriteHalf, pipe};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::protocol::{Answer, GuardRequest};
use super::subreaper::{self, Program, Subreaper};
use crate::limits::OUTPUT_LINE_MAX;
use crate::node_daemon::outcome::Exit;
use crate::supervisor::{Lease, Reply, Request, Start, Status, send};
use crate::tasks;

/// Sends a message to the daemon. A daemon that has stopped reading is treated as dead.
pub(super) fn respond(says: &mpsc::Sender<Answer>, answer: Answer) -> io::Result<()> {
    says.try_send(answer).map_err(|_| io::Error::other("its daemon is not reading messages"))
}

/// Runs a program under a supervisor, and relays requests and replies. The first request starts the program.
/// Returns the program's number when it has ended.
///
/// # Errors
/// Fails if the supervisor exits first, since the program's processes can then no longer be identified.
pub(super) async fn watch(
    run: u32,
    subreaper: JoinHandle<io::Result<Subreaper>>,
    asked: mpsc::UnboundedReceiver<GuardRequest>,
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
    tasks::spawn(relay(writer, asked));
    let mut answers = BufReader::new(reader).lines();
    while let Some(line) = answers.next_line().await? {
        let answer = match serde_json::from_str(&line)? {
            Reply::Started { .. } => Answer::Began(run),
            Reply::Failed(reason) => Answer::Ended(run, Exit::NotStarted(reason)),
            Reply::Ended(Status::Code(code)) => Answer::Ended(run, Exit::Code(code)),
            Reply::Ended(Status::Signal(signal)) => Answer::Ended(run, Exit::Signal(signal)),
            Reply::Expired(_) => continue,
        };
        let ended = matches!(answer, Answer::Ended(..));
        respond(&says, answer)?;
        if ended {
            return Ok(run);
        }
    }
    Err(io::Error::other("the subreaper of a program exited before the program"))
}

/// Forwards the daemon's requests to the program's supervisor. The supervisor gets an unlimited lease and
/// SIGTERM grace period, because the guard enforces the lease and the daemon enforces the grace period.
async fn relay(
    mut writer: OwnedWriteHalf,
    mut asked: mpsc::UnboundedReceiver<GuardRequest>,
) -> io::Result<()> {
    while let Some(ask) = asked.recv().await {
        match ask {
            GuardRequest::Run { launch, whole, record, .. } => {
                let (program, leftovers) = (Program { launch, record }, whole.then_some(Duration::ZERO));
                send(&mut writer, &Start { program, leftovers, lease: Lease::UNLIMITED }).await?;
            }
            GuardRequest::Terminate(_) => {
                send(&mut writer, &Request::Terminate { grace: Duration::MAX }).await?
            }
            GuardRequest::Kill(_) => send(&mut writer, &Request::Kill).await?,
            GuardRequest::Lease(_) | GuardRequest::Adopt(_) => {}
        }
    }
    Ok(())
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
