//! Starts and supervises a `qemu-nbd` process.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, LazyLock, mpsc};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::sync::watch;

use super::sys;
use crate::backend::file::HostFile;
use crate::backend::file::lock_holder::QEMU_NAME;
use crate::tasks;

const PROGRAM: &str = "qemu-nbd";
/// The maximum length of a line of QEMU's output, and the maximum number of lines that are logged.
const LINE_LEN_MAX: u64 = 256 << 10;
const LOGGED_LINES_MAX: usize = 100;

/// The most tasks that one process needs: QEMU's pool of up to 64 I/O threads (`THREAD_POOL_MAX_THREADS_DEFAULT`),
/// its main and RCU threads, and our supervisor, sender and receiver.
const TASKS_MAX: u64 = 64 + 2 + 3;

static TASKS_NEEDED: LazyLock<watch::Sender<u64>> = LazyLock::new(watch::Sender::default);

/// Follows the number of tasks that the running `qemu-nbd` processes may need. QEMU aborts if it cannot start a
/// thread.
#[doc(hidden)]
pub fn tasks_needed() -> watch::Receiver<u64> {
    TASKS_NEEDED.subscribe()
}

/// Finds `qemu-nbd` in `PATH`.
pub(super) fn program() -> io::Result<PathBuf> {
    which::which(PROGRAM).map_err(|_| {
        io::Error::other(
            "this image needs qemu-nbd, which is not in PATH. Install the package qemu-utils (Debian, Ubuntu) or \
             qemu-img (Fedora, RHEL)",
        )
    })
}

#[derive(Debug, Default)]
pub(super) struct Process {
    state: Mutex<State>,
    has_ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The child's PID. Cleared before the child is reaped, so that no signal is sent to a reused PID.
    pid: Option<Pid>,
    last_line: String,
    end: Option<io::Result<ExitStatus>>,
}

impl Process {
    /// Runs `command` for `image`. The process shares the locks on `files`, so they last until it has exited,
    /// even if this process is killed.
    pub(super) fn spawn(
        mut command: Command,
        files: Vec<Arc<HostFile>>,
        image: &Path,
    ) -> io::Result<Arc<Self>> {
        sys::bind_to_parent(
            &mut command,
            files.iter().filter_map(|file| file.descriptor().upgrade()).collect(),
        );
        // A separate process group keeps Ctrl-C from stopping QEMU before our last flush.
        command.arg0(QEMU_NAME).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let (process, image) = (Arc::<Self>::default(), image.to_owned());
        let (supervised, (report, started)) = (process.clone(), mpsc::channel());
        // Spawn from a thread that outlives the child: the parent-death signal is sent when the spawning
        // thread exits (PR_SET_PDEATHSIG(2const)).
        tasks::spawn_thread("qemu", move || {
            let spawned = command.spawn();
            drop(command);
            match spawned {
                Ok(child) => {
                    supervised.state.lock().pid = Some(Pid::from_child(&child));
                    TASKS_NEEDED.send_modify(|tasks| *tasks += TASKS_MAX);
                    drop(report.send(Ok(())));
                    let end = supervised.supervise(child, &image);
                    TASKS_NEEDED.send_modify(|tasks| *tasks -= TASKS_MAX);
                    // Drop the files only after the child has exited, because that releases the child's locks
                    // too.
                    drop(files);
                    supervised.state.lock().end = Some(end);
                    supervised.has_ended.notify_all();
                }
                Err(error) => drop(report.send(Err(error))),
            }
        })?;
        let started = started.recv().map_err(io::Error::other)?;
        started.map_err(|error| io::Error::new(error.kind(), format!("cannot start {PROGRAM}: {error}")))?;
        Ok(process)
    }

    fn supervise(&self, mut child: Child, image: &Path) -> io::Result<ExitStatus> {
        if let Some(mut output) = child.stderr.take().map(BufReader::new) {
            let (mut line, mut count) = (Vec::new(), 0);
            while (&mut output).take(LINE_LEN_MAX).read_until(b'\n', &mut line).is_ok_and(|len| len > 0) {
                let text = String::from_utf8_lossy(line.trim_ascii()).replace(char::is_control, " ");
                let text =
                    text.strip_prefix(QEMU_NAME).map_or(&*text, |rest| rest.trim_start_matches([':', ' ']));
                // QEMU's messages name the image by its whole JSON node graph. Replace that with the path.
                let text = match text.split_once("json:{").zip(text.rsplit_once('}')) {
                    Some(((before, _), (_, after))) => &format!("{before}{}{after}", image.display()),
                    None => text,
                };
                count += 1;
                if count <= LOGGED_LINES_MAX {
                    tracing::warn!(image = %image.display(), "{PROGRAM}: {text}");
                }
                text.clone_into(&mut self.state.lock().last_line);
                line.clear();
            }
        }
        let exited = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        while matches!(waitid(WaitId::Pid(Pid::from_child(&child)), exited), Err(Errno::INTR)) {}
        self.state.lock().pid = None;
        child.wait()
    }

    pub(super) fn kill(&self) {
        if let Some(pid) = self.state.lock().pid {
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    /// Waits up to `timeout` for the process to exit, and returns whether it has.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        self.has_ended.wait_while_for(&mut state, |state| state.end.is_none(), timeout);
        state.end.is_some()
    }

    /// Whether the process has exited with status 0.
    pub(super) fn has_succeeded(&self) -> bool {
        matches!(self.state.lock().end, Some(Ok(status)) if status.success())
    }

    /// Describes how the process ended.
    pub(super) fn describe_end(&self) -> String {
        let state = self.state.lock();
        let status = state.end.as_ref().and_then(|end| end.as_ref().ok());
        match (status.and_then(ExitStatus::signal), state.last_line.as_str()) {
            (Some(signal), _) => format!("{PROGRAM} was killed by signal {signal}"),
            (None, "") => format!("{PROGRAM} has exited"),
            (None, line) => format!("{PROGRAM} has exited: {line}"),
        }
    }
}
