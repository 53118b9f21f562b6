//! Supervises a user's command, which inherits the owner's environment, standard streams and terminal.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal, kill_process, setsid};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use super::protocol::{Lease, Reply, Request, Start, Status, forward, send};
use super::{children, own_program, serve, tree};
use crate::tasks;

const RESUME_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Program {
    pub name: OsString,
    pub arguments: Vec<OsString>,
    /// Variables to add to the environment that the program inherits.
    pub environment: Vec<(String, OsString)>,
    /// Whether the program stays in the calling process's process group, so that it can read from the
    /// terminal and receives signals such as Ctrl-C.
    pub foreground: bool,
}

/// The entry point of the supervisor process.
pub fn main() -> io::Result<()> {
    let input = receive_input()?;
    // The owner waits for this empty line, which shows that this process has been loaded.
    rustix::io::write(io::stdin(), b"\n")?;
    serve(|Program { name, arguments, environment, foreground }| {
        let mut command = Command::new(&name);
        command.args(arguments).envs(environment).stdin(input);
        if !foreground {
            command.process_group(0);
        }
        let child =
            command.spawn().map_err(|error| io::Error::other(format!("{}: {error}", name.display())))?;
        if foreground {
            // The program has inherited the foreground process group, so the supervisor can now leave that
            // group to avoid being suspended by Ctrl-Z. Start a new session, because a parent in the same
            // session would keep the kernel from treating the process group as orphaned.
            let _ = setsid();
        }
        Ok(child)
    })
}

/// Passes this process's standard input to the supervisor over the control socket (unix(7)). The supervisor
/// cannot inherit the descriptor, because its own standard input is that socket.
fn send_input(socket: &std::os::unix::net::UnixStream) -> io::Result<()> {
    let input = io::stdin();
    let descriptors = [input.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

fn receive_input() -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(io::stdin(), &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let input = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    input.ok_or_else(|| io::Error::other("no standard input was passed"))
}

/// What [`Supervised::next`] reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The lease was not renewed in time, so the program and its descendants are being terminated.
    Expired(Lease),
    /// The program has exited by itself, and the descendants with these names and IDs are being stopped.
    LeftBehind(Vec<String>),
    /// The whole tree has exited.
    Ended(Status),
    /// The supervisor died, and this process has killed the tree.
    Orphaned,
}

/// A running command. Dropping it kills the tree, without waiting for it.
pub struct Supervised {
    supervisor: Pid,
    requests: mpsc::UnboundedSender<Request>,
    replies: Lines<BufReader<OwnedReadHalf>>,
    /// The task that kills the remaining process tree after the supervisor has died.
    cleanup: Option<JoinHandle<()>>,
    backstop: Option<Backstop>,
}

impl Supervised {
    /// Starts `program` under a supervisor, and returns once it is running. Descendants that outlive it get
    /// `grace` between SIGTERM and SIGKILL. Returns `None` if the lease ran out before it could start.
    pub async fn start(
        program: Program,
        grace: Duration,
        lease: impl FnOnce() -> Lease,
    ) -> io::Result<Option<Self>> {
        let foreground = program.foreground;
        let (supervisor, socket) = spawn_supervisor(foreground)
            .map_err(|error| io::Error::other(format!("cannot start the supervisor process: {error}")))?;
        let (reader, mut writer) = socket.into_split();
        let mut replies = BufReader::new(reader).lines();
        // Take the lease only when the supervisor runs, because loading it can outlast a lease. Ignore errors:
        // if the supervisor has died, the next read detects it.
        drop(replies.next_line().await);
        drop(send(&mut writer, &Start { program, leftovers: Some(grace), lease: lease() }).await);
        let (requests, queue) = mpsc::unbounded_channel();
        tasks::spawn(forward(writer, queue));
        let mut this = Self { supervisor, requests, replies, cleanup: None, backstop: None };
        let reply = loop {
            match timeout(RESUME_INTERVAL, this.receive()).await {
                Ok(reply) => break reply,
                // No reply yet. Send SIGCONT to the supervisor, in case the newly started program has
                // suspended it with a signal.
                Err(_) => this.resume(),
            }
        };
        match reply {
            Some(Reply::Started { pid }) => {
                this.backstop = Backstop::start(if foreground { pid } else { -pid });
                Ok(Some(this))
            }
            Some(Reply::Expired(_)) => Ok(None),
            Some(Reply::Failed(reason)) => Err(io::Error::other(reason)),
            _ => Err(io::Error::other("the supervisor process has died")),
        }
    }

    pub fn request(&self, request: Request) {
        let _ = self.requests.send(request);
        self.resume();
    }

    /// Sends SIGCONT to the supervisor, in case a signal has stopped it.
    fn resume(&self) {
        // Signal the supervisor only before cleanup has begun. Cleanup reaps it, after which its PID could be
        // reused.
        if self.cleanup.is_none() {
            let _ = kill_process(self.supervisor, Signal::CONT);
        }
    }

    /// Waits for the next event. Cancel-safe. Must not be called again after [`Event::Ended`] or
    /// [`Event::Orphaned`].
    pub async fn next(&mut self) -> Event {
        let event = match self.receive().await {
            Some(Reply::Expired(lease)) => return Event::Expired(lease),
            Some(Reply::LeftBehind(names)) => return Event::LeftBehind(names),
            Some(Reply::Ended(status)) => Event::Ended(status),
            _ => Event::Orphaned,
        };
        self.backstop.take().into_iter().for_each(Backstop::dismiss);
        event
    }

    /// Reads the supervisor's next reply. If the supervisor has died, kills its remaining descendants and
    /// returns `None`.
    async fn receive(&mut self) -> Option<Reply> {
        if self.cleanup.is_none()
            && let Ok(Some(line)) = self.replies.next_line().await
            && let Ok(reply) = serde_json::from_str(&line)
        {
            return Some(reply);
        }
        let supervisor = self.supervisor;
        let cleanup = self.cleanup.get_or_insert_with(|| {
            children::forget(supervisor);
            spawn_blocking(|| tree::kill_all(children::orphans))
        });
        drop(cleanup.await);
        None
    }
}

fn spawn_supervisor(foreground: bool) -> io::Result<(Pid, UnixStream)> {
    // Check that /proc belongs to this PID namespace. Otherwise its PIDs would refer to unrelated processes.
    if !std::fs::read_link("/proc/self").is_ok_and(|own| own.as_os_str() == &*std::process::id().to_string())
    {
        return Err(io::Error::other("/proc is not mounted for this PID namespace"));
    }
    children::adopt_orphans()?;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    send_input(&ours)?;
    ours.set_nonblocking(true)?;
    let mut command = own_program("supervise");
    command.stdin(OwnedFd::from(theirs));
    if !foreground {
        command.process_group(0);
    }
    let child = children::spawn(&mut command)?;
    Ok((Pid::from_child(&child), UnixStream::from_std(ours)?))
}

/// A shell that kills the program if both this process and the supervisor die. They have the same executable
/// and similar names, so a kill by name hits both. The shell acts if its standard input closes before it has
/// read a line.
struct Backstop(Child);

impl Backstop {
    /// Starts the shell, or returns `None` if that fails. `victim` is the PID that the shell is to kill, or a
    /// negated process group ID.
    fn start(victim: i32) -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        let script = "trap '' HUP INT QUIT TERM USR1 USR2 ALRM; read -r _ || kill -s KILL -- \"$0\"";
        shell.args(["-c", script, &victim.to_string()]);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        children::spawn(&mut shell).map(Self).ok()
    }

    fn dismiss(mut self) {
        if let Some(mut input) = self.0.stdin.take() {
            drop(input.write_all(b"\n"));
        }
    }
}
