//! The actions `run` and `incoming`: the parent process of QEMU.
//!
//! QEMU exits with 0 after a power-off, a panic and SIGTERM alike. Only its SHUTDOWN event tells them apart, so
//! the guest starts paused, and is resumed once this process receives events.

use std::collections::VecDeque;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use futures_util::FutureExt as _;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::UnixListener;
use tokio::net::unix::pipe;
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::error::Error;
use super::guest::{Channel, Guest, RunFile};
use super::qmp::Qmp;
use super::{command_line, growth, migration};
use crate::cli::output;
use crate::cli::signals::Signals;

/// How long to wait for the rest of QEMU's events and output after its exit. A helper that QEMU has started may
/// keep them open, and a QEMU that failed early never connects.
const AFTER_EXIT: Duration = Duration::from_millis(300);
/// Longer lines of QEMU's standard error are split.
const LINE_MAX: u64 = 1024;
/// QEMU often explains an error in several lines, of which the last says the least.
const LAST_LINES_MAX: usize = 3;
/// Lines that are further apart than this do not belong to the same error.
const SAME_ERROR: Duration = Duration::from_secs(1);

/// Where the guest comes from.
pub(super) enum Start {
    Boot,
    Incoming { uri: String },
}

/// The reason in the SHUTDOWN event: QEMU's `ShutdownCause`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Cause {
    GuestShutdown,
    GuestReset,
    GuestPanic,
    HostSignal,
    HostQmpQuit,
    #[serde(other)]
    Other,
}

/// What is known about how QEMU has ended.
struct Ending {
    status: ExitStatus,
    cause: Option<Cause>,
    last_lines: VecDeque<String>,
}

pub(super) async fn run(guest: &Guest, words: &[String], start: &Start) -> Result<(), Error> {
    // The name would otherwise be `exe`, because the daemon starts this process as /proc/self/exe.
    let _ = rustix::thread::set_name(c"lunkeep-qemu");
    let mut words = command_line::complete(words, guest)?;
    if matches!(start, Start::Incoming { .. }) {
        words.extend(["-incoming".to_owned(), "defer".to_owned()]);
    }
    let run_file = RunFile::lock(guest)?;
    guest.remove_sockets();
    let ending = supervise(guest, &words, start).await;
    let is_quit_announced = run_file.is_quit_announced();
    guest.remove_sockets();
    run_file.remove();
    ending?.judge(is_quit_announced)
}

async fn supervise(guest: &Guest, words: &[String], start: &Start) -> Result<Ending, Error> {
    let socket = guest.socket(Channel::Supervisor);
    let listener = UnixListener::bind(&socket).map_err(|error| Error::at(&socket, error))?;
    let (stderr, stderr_writer) = io::pipe().map_err(Error::supervision)?;
    let stderr = pipe::Receiver::from_owned_fd(stderr.into()).map_err(Error::supervision)?;
    let mut qemu = Process::spawn(words, stderr_writer)?;
    let resumed = Notify::new();
    let mut cause = None;
    let mut last_lines = VecDeque::new();
    let status = {
        let mut observing = pin!(async {
            let events = follow_events(&listener, start, &resumed, &mut cause);
            tokio::try_join!(events, forward_errors(stderr, &mut last_lines).map(Ok))
        });
        tokio::select! {
            status = qemu.wait() => {
                drop(timeout(AFTER_EXIT, observing).await);
                status?
            }
            observed = &mut observing => {
                observed?;
                qemu.wait().await?
            }
            never = growth::follow(guest, &resumed) => match never {},
        }
    };
    Ok(Ending { status, cause, last_lines })
}

/// The QEMU process. Dropping it kills QEMU, so that an error here leaves no guest without supervision.
struct Process {
    child: Child,
    child_changed: unix::Signal,
    signals: Signals,
}

impl Process {
    fn spawn(words: &[String], stderr: io::PipeWriter) -> Result<Self, Error> {
        let signals = Signals::listen().map_err(Error::supervision)?;
        let child_changed = unix::signal(SignalKind::child()).map_err(Error::supervision)?;
        let program = words.first().cloned().unwrap_or_default();
        let mut command = Command::new(&program);
        command.args(words.iter().skip(1)).stdin(Stdio::null()).stderr(stderr);
        let child = command.spawn().map_err(|error| Error::Spawn { program, error })?;
        Ok(Self { child, child_changed, signals })
    }

    /// Waits for the exit, and passes on requests to terminate. Cancel-safe.
    async fn wait(&mut self) -> Result<ExitStatus, Error> {
        loop {
            if let Some(status) = self.child.try_wait().map_err(Error::supervision)? {
                return Ok(status);
            }
            tokio::select! {
                _ = self.child_changed.recv() => {}
                () = self.signals.next() => {
                    let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
                }
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both do nothing if the exit has already been seen.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Lets the guest boot or arrive, and then follows QEMU's events until it closes the connection.
async fn follow_events(
    listener: &UnixListener,
    start: &Start,
    resumed: &Notify,
    cause: &mut Option<Cause>,
) -> Result<(), Error> {
    let mut qmp = match begin(listener, start).await {
        Ok(qmp) => qmp,
        // QEMU has failed to start, and its output says why.
        Err(Error::Closed) => return Ok(()),
        Err(error) => return Err(error),
    };
    loop {
        match qmp.event().await {
            Ok(event) if event.name == "RESUME" => resumed.notify_one(),
            Ok(event) if event.name == "SHUTDOWN" => *cause = Cause::deserialize(&event.data["reason"]).ok(),
            // An event that cannot be understood is no reason to end a running guest.
            Ok(_) | Err(Error::Protocol(_)) => {}
            Err(_) => return Ok(()),
        }
    }
}

async fn begin(listener: &UnixListener, start: &Start) -> Result<Qmp, Error> {
    let (stream, _) = listener.accept().await.map_err(Error::supervision)?;
    let mut qmp = Qmp::negotiate(stream).await?;
    match start {
        Start::Boot => drop(qmp.execute("cont").await?),
        Start::Incoming { uri } => migration::listen(&mut qmp, uri).await?,
    }
    Ok(qmp)
}

/// Copies QEMU's standard error to that of this process, and keeps the last lines.
async fn forward_errors(stderr: pipe::Receiver, last_lines: &mut VecDeque<String>) {
    let mut reader = BufReader::new(stderr);
    let mut previous = Instant::now();
    loop {
        let mut bytes = Vec::new();
        let Ok(1..) = (&mut reader).take(LINE_MAX).read_until(b'\n', &mut bytes).await else { return };
        let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        output::note(&line);
        if previous.elapsed() > SAME_ERROR {
            last_lines.clear();
        } else if last_lines.len() == LAST_LINES_MAX {
            last_lines.pop_front();
        }
        last_lines.push_back(line);
        previous = Instant::now();
    }
}

impl Ending {
    /// Succeeds if the guest has powered itself off, or if `stop` has quit QEMU.
    fn judge(self, is_quit_announced: bool) -> Result<(), Error> {
        if self.cause == Some(Cause::GuestPanic) {
            return Err(Error::Panicked);
        }
        if let Some(signal) = self.status.signal() {
            return Err(Error::Killed(signal));
        }
        if let Some(code) = self.status.code().filter(|code| *code != 0) {
            let mut last_words = Vec::from(self.last_lines).join("; ");
            if last_words.is_empty() {
                last_words.push_str("it gave no reason");
            }
            return Err(Error::Exited { code, last_words });
        }
        match self.cause {
            Some(Cause::GuestShutdown) => output::line("the guest has powered off"),
            Some(Cause::HostQmpQuit) if is_quit_announced => {}
            Some(Cause::GuestReset) => return Err(Error::Rebooted),
            Some(Cause::HostSignal) => return Err(Error::Terminated),
            _ => return Err(Error::Quit),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ending(wait_status: i32, cause: Option<Cause>) -> Ending {
        Ending {
            status: ExitStatus::from_raw(wait_status),
            cause,
            last_lines: ["no memory".to_owned()].into(),
        }
    }

    #[test]
    fn only_a_power_off_or_an_announced_quit_is_a_success() {
        assert!(ending(0, Some(Cause::GuestShutdown)).judge(false).is_ok());
        assert!(ending(0, Some(Cause::HostQmpQuit)).judge(true).is_ok());
        assert!(matches!(ending(0, Some(Cause::HostQmpQuit)).judge(false), Err(Error::Quit)));
        assert!(matches!(ending(0, Some(Cause::HostSignal)).judge(true), Err(Error::Terminated)));
        assert!(matches!(ending(0, Some(Cause::GuestPanic)).judge(false), Err(Error::Panicked)));
        assert!(matches!(ending(0, None).judge(false), Err(Error::Quit)));
        assert!(matches!(ending(9, None).judge(true), Err(Error::Killed(9))));
        let failed = ending(1 << 8, None).judge(false).unwrap_err();
        assert_eq!(failed.to_string(), "QEMU exited with code 1: no memory");
    }
}
