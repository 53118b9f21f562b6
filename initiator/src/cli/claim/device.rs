//! The block device of `claim --device`. Helper processes provide and flush the device, because this process
//! must remain able to serve the device's requests and to exit.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::task::{JoinHandle, spawn_blocking};

use super::super::failure::Failure;
use crate::nbd::local;
use crate::supervisor::{children, own_program};

pub(super) struct Device {
    link: PathBuf,
    socket: PathBuf,
    /// The helper that provides the device. `None` after it has exited or was killed.
    process: Option<Helper>,
    /// The `device abort` helper, started after `process` is killed.
    aborting: Option<Helper>,
}

/// Checks for common mistakes with `--device`. Call it before claiming the LUN, so that a mistake is found
/// before another node is fenced.
pub(super) fn check(link: &Path) -> Result<(), Failure> {
    local::check(link).map_err(|error| Failure::at(link, error))
}

impl Device {
    /// Starts to set the device up. It fails its I/O if this process does not respond for `silence` seconds.
    pub(super) fn start(link: &Path, socket: &Path, silence: u64) -> Result<Self, Failure> {
        let link = std::path::absolute(link).map_err(|error| Failure::at(link, error))?;
        let mut device = Self { link, socket: socket.to_owned(), process: None, aborting: None };
        device.process = Some(device.helper("run", &["--timeout", &silence.to_string()])?);
        Ok(device)
    }

    /// Waits until the device can be used. If this fails or is cancelled, the device must still be detached.
    pub(super) async fn ready(&mut self) -> Result<(), Failure> {
        let link = self.link.clone();
        let socket = self.socket.clone();
        // Poll without a timeout, because each step of the helper process has its own timeout.
        let ready = async {
            while local::status(&link, Some(&socket)).await.is_err() {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            () = ready => Ok(()),
            _ = self.failed() => Err(Failure::at(&link, "the block device could not be set up")),
        }
    }

    pub(super) fn link(&self) -> &Path {
        &self.link
    }

    /// Waits until the helper process that provides the block device exits unexpectedly. Completes at most
    /// once.
    pub(super) async fn failed(&mut self) -> Failure {
        let Some(process) = &mut self.process else { return std::future::pending().await };
        drop((&mut process.exit).await);
        self.abort();
        Failure::at(&self.link, "the block device has failed")
    }

    /// Fails all pending and later I/O.
    pub(super) fn abort(&mut self) {
        if let Some(process) = self.process.take() {
            let _ = kill_process_group(process.group, Signal::KILL);
            // Ignore a failure to start the `device abort` process, because `detach` then aborts the I/O
            // later.
            self.aborting = self.helper("abort", &[]).ok();
        }
    }

    /// Flushes the device, unless it was aborted, and removes it.
    pub(super) async fn detach(&mut self) -> Result<(), Failure> {
        if let Some(aborting) = self.aborting.take() {
            drop(aborting.exit.await);
        }
        let flags: &[&str] = if self.process.is_some() { &["--must-flush"] } else { &[] };
        if self.helper("stop", flags)?.exit.await.unwrap_or(false) {
            self.process = None;
            Ok(())
        } else {
            Err(Failure::at(&self.link, "the block device was not detached cleanly"))
        }
    }

    fn helper(&self, action: &str, flags: &[&str]) -> Result<Helper, Failure> {
        let mut command = own_program("device");
        // Use a separate process group, so that Ctrl-C does not end the helper before the flush.
        command.arg(action).arg(&self.link).args(flags).env("NBD_SOCKET", &self.socket).process_group(0);
        let mut child = children::spawn(&mut command).map_err(|error| Failure::at(&self.link, error))?;
        let group = Pid::from_child(&child);
        Ok(Helper { group, exit: spawn_blocking(move || child.wait().is_ok_and(|status| status.success())) })
    }
}

/// A child process that runs the `device` subcommand. Unlike COMMAND, it has no supervisor, because it must
/// be able to release the block device after this process has died.
struct Helper {
    group: Pid,
    /// Resolves to whether the process exited successfully.
    exit: JoinHandle<bool>,
}

impl Drop for Device {
    fn drop(&mut self) {
        self.abort();
    }
}
