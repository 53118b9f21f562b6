//! A loop device backed by a file that nbdfuse serves, for kernels without NBD.
//!
//! The loop driver turns a flush into `fsync` (`lo_req_flush` in Linux), and FUA into a write and a flush.
//! nbdfuse then turns `fsync` into NBD_CMD_FLUSH.

use std::fs::{self, DirBuilder};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout};

use super::link::Link;
use super::{POLL_PAUSE, SETUP_LIMIT, program};
use crate::nbd::wire::client::Export;
use crate::nbd::zeroing;

/// Bytes of nbdfuse's error output that are kept. nbdfuse prints a line for each failed request.
const MESSAGES_LEN_MAX: u64 = 300;

/// A running nbdfuse process. It is killed on drop, which fails all I/O of the loop device.
pub(super) struct Nbdfuse {
    child: Child,
    /// Yields nbdfuse's error output once the process has exited.
    messages: JoinHandle<String>,
}

impl Nbdfuse {
    fn start(file: &Path, server: &Path) -> io::Result<Self> {
        let socket = percent_encode(server.as_os_str().as_bytes(), NON_ALPHANUMERIC);
        let mut command = program("nbdfuse");
        // Use a single connection: with several, each would report the same loss of the write cache.
        command
            .args(["--connections", "1"])
            .arg(file)
            .arg(format!("nbd+unix:///{}?socket={socket}", zeroing::NAME));
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().map_err(|error| {
            let advice = "install it (libnbd-bin in Debian), or the kernel module nbd";
            io::Error::other(format!("cannot run nbdfuse: {error}; {advice}"))
        })?;
        let mut stderr = child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let messages = spawn_blocking(move || {
            let mut first = Vec::new();
            drop(stderr.by_ref().take(MESSAGES_LEN_MAX).read_to_end(&mut first));
            drop(io::copy(&mut stderr, &mut io::sink()));
            String::from_utf8_lossy(&first).trim().replace('\n', "; ")
        });
        Ok(Self { child, messages })
    }

    pub(super) async fn exited(&mut self) -> io::Error {
        let messages = (&mut self.messages).await.unwrap_or_default();
        let status = self.child.wait().map_or_else(|error| error.to_string(), |status| status.to_string());
        io::Error::other(format!("nbdfuse has exited ({status}) {messages}").trim_end().to_owned())
    }
}

impl Drop for Nbdfuse {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

pub(super) async fn attach(link: &Link, server: &Path, export: Export) -> io::Result<(PathBuf, Nbdfuse)> {
    let point = link.mount_point();
    DirBuilder::new().mode(0o700).create(&point)?;
    let file = point.join(link.id());
    let mut nbdfuse = Nbdfuse::start(&file, server)?;
    let until = Instant::now() + SETUP_LIMIT;
    while !file.exists() {
        if let Ok(error) = timeout(POLL_PAUSE, nbdfuse.exited()).await {
            return Err(error);
        }
        if Instant::now() >= until {
            return Err(io::Error::other("nbdfuse did not mount its file in time"));
        }
    }
    // Enable direct I/O. Otherwise the backing file would have its own page cache, which O_DIRECT on the loop
    // device does not bypass.
    let mut losetup = program("losetup");
    losetup.args(["--find", "--show", "--direct-io=on", "--sector-size", &export.min_block.to_string()]);
    if export.flags & crate::nbd::wire::transmission::READ_ONLY != 0 {
        losetup.arg("--read-only");
    }
    let device = PathBuf::from(output(losetup.arg(&file))?);
    let direct = Path::new("/sys/block").join(device.file_name().unwrap_or_default()).join("loop/dio");
    if fs::read_to_string(direct)?.trim() != "1" {
        return Err(io::Error::other("the loop driver cannot use direct I/O on a FUSE file"));
    }
    // Unmount lazily now, so that no mount is left behind if this process is killed. The loop device keeps
    // the file system alive.
    unmount(link)?;
    Ok((device, nbdfuse))
}

/// Removes the mount point, if it exists.
pub(super) fn unmount(link: &Link) -> io::Result<()> {
    let point = link.mount_point();
    match fs::remove_dir(&point) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            output(program("umount").args(["--lazy", "--no-canonicalize", "--internal-only"]).arg(&point))?;
            fs::remove_dir(&point)
        }
        removed => removed,
    }
}

pub(super) fn detach(device: &Path) -> io::Result<()> {
    output(program("losetup").arg("--detach").arg(device)).map(drop)
}

fn output(command: &mut Command) -> io::Result<String> {
    let name = command.get_program().display().to_string();
    let output = command.output().map_err(|error| io::Error::other(format!("cannot run {name}: {error}")))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{name} failed ({}): {}", output.status, message.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
