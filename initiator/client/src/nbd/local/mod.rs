//! An NBD export as a block device of this machine, behind a symbolic link.
//!
//! ```text
//! link ──> /dev/nbdN  ──> relay in this process ──> server      where the kernel has NBD
//! link ──> /dev/loopN ──> nbdfuse, a child      ──> server      otherwise
//! ```
//!
//! [`run`] runs in a separate process from the server. All I/O passes through its process group, so SIGKILL
//! to that group, followed by [`abort`] or [`stop`], fails every pending and later request, even if the
//! server is frozen. For the same reason that process never waits for the device.
//!
//! The kernel device stays allocated until `abort` or `stop`, so a link that a killed process left never
//! leads to another disk. Each [`run`] gets a new device with an empty page cache.

mod fuse;
mod kernel;
mod link;
mod netlink;
mod session;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Socket;
use link::Link;
pub use link::check;
use session::Session;

use crate::tasks;

/// Timeout for setting up a device, and for the device's helper process to respond or exit.
const SETUP_LIMIT: Duration = Duration::from_secs(15);
/// How long a process that was just started may take to create its control socket.
const START_LIMIT: Duration = Duration::from_millis(300);
const POLL_PAUSE: Duration = Duration::from_millis(3);

/// Attaches the NBD export at socket `server` as the block device `path`, until [`stop`] is called or
/// `interrupted` completes. `silence` is an optional timeout in seconds, after which the device fails if the
/// server has not responded.
pub async fn run(
    path: &Path,
    server: &Path,
    silence: Option<u64>,
    interrupted: impl Future<Output = ()>,
) -> io::Result<()> {
    check(path)?;
    // Mark this process and its children as I/O flushers, so that memory reclaim never makes them wait for
    // the device that they serve. Needs CAP_SYS_RESOURCE and Linux 5.6.
    let _ = rustix::process::configure_io_flusher_behavior(true);
    let link = Link::create(path)?;
    let mut control = link.lock()?;
    let listener = control.take_listener()?;
    release(&link)?;
    let result = tokio::select! {
        result = provide(&link, server, silence, &listener) => result,
        () = interrupted => Ok(()),
    };
    // Dropping the `provide` future has stopped the I/O forwarding (socket relay or nbdfuse), so `release`
    // cannot block on a hung NBD server.
    result.and(release(&link))
}

async fn provide(link: &Link, server: &Path, silence: Option<u64>, control: &UnixListener) -> io::Result<()> {
    let session = Session::open(server).await?;
    let export = session.export;
    let device = async {
        if let Some(family) = kernel::family() {
            let (device, relay) = kernel::attach(&family, link.id(), Session::open(server).await?)?;
            link.publish(&device)?;
            return tokio::select! {
                error = relay => Err(error),
                result = answer(control, server) => result,
            };
        }
        let (device, mut nbdfuse) = fuse::attach(link, server, export).await?;
        link.publish(&device)?;
        tokio::select! {
            error = nbdfuse.exited() => Err(error),
            result = answer(control, server) => result,
        }
    };
    tokio::select! {
        biased;
        error = session.watch(silence) => Err(error),
        result = device => result,
    }
}

/// Serves the control socket. Sends each client the NBD server's socket path, to signal that the device is
/// ready. Returns when a client sends a byte, which is the request to exit.
async fn answer(control: &UnixListener, server: &Path) -> io::Result<()> {
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            accepted = control.accept() => {
                let (mut client, greeting) = (accepted?.0, greeting(server));
                clients.spawn(tasks::boxed(async move {
                    client.write_all(&greeting).await?;
                    client.read_u8().await
                }));
            }
            Some(asked) = clients.join_next() => if matches!(asked, Ok(Ok(_))) {
                return Ok(());
            },
        }
    }
}

fn greeting(server: &Path) -> Vec<u8> {
    [server.as_os_str().as_bytes(), b"\0"].concat()
}

/// The state of the process that provides a device.
enum Provider {
    Nobody,
    /// The device is connected to an NBD server other than the expected one.
    Other,
    Ready(BufReader<UnixStream>),
}

/// Connects to the block device's control socket, and returns the state of the process that serves the
/// device. Waits if the device is still being set up. Connection errors for which `is_early` returns true are
/// retried for up to `START_LIMIT`.
async fn provider(
    link: &Link,
    server: Option<&Path>,
    is_early: impl Fn(&io::Error) -> bool,
) -> io::Result<Provider> {
    let until = Instant::now() + START_LIMIT;
    let mut control = loop {
        match UnixStream::connect(link.control()).await {
            Ok(control) => break BufReader::new(control),
            Err(error) if is_early(&error) && Instant::now() < until => sleep(POLL_PAUSE).await,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            Err(_) => return Ok(Provider::Nobody),
        }
    };
    let mut said = Vec::new();
    let read = timeout(SETUP_LIMIT, control.read_until(0, &mut said)).await;
    Ok(match read.map_err(|_| io::Error::other("the device's process does not respond"))? {
        Ok(0) | Err(_) => Provider::Nobody,
        Ok(_) if server.is_some_and(|server| said != greeting(server)) => Provider::Other,
        Ok(_) => Provider::Ready(control),
    })
}

/// Succeeds if the device is ready and, if `server` is given, connected to it.
pub async fn status(path: &Path, server: Option<&Path>) -> io::Result<()> {
    match provider(&Link::create(path)?, server, |_| true).await? {
        Provider::Ready(_) => fs::metadata(path).map(drop),
        Provider::Other => Err(io::Error::other("the device belongs to another process")),
        Provider::Nobody => Err(io::Error::other("the device is not attached")),
    }
}

/// Flushes and detaches the device, or cleans up after its process was killed. Does nothing if the device is
/// connected to a server other than `server`. The inner result is that of the flush.
pub async fn stop(path: &Path, server: Option<&Path>) -> io::Result<io::Result<()>> {
    let Some(link) = Link::open(path)? else { return Ok(Ok(())) };
    let mut flushed = Ok(());
    match provider(&link, server, |error| error.kind() == io::ErrorKind::NotFound).await? {
        Provider::Other => return Ok(flushed),
        Provider::Nobody => {}
        Provider::Ready(mut control) => {
            flushed = flush(path);
            // Ask the process to exit. Ignore errors, since it may have exited already.
            drop(control.write_u8(0).await);
        }
    }
    let _lock = lock_after_exit(&link).await?;
    release(&link).map(|()| flushed)
}

/// Writes back the device, and a file system that is still mounted on it.
fn flush(path: &Path) -> io::Result<()> {
    let device = File::open(path)?;
    // Use both syncfs(2) and BLKFLSBUF: only syncfs reports the file system's errors, and only BLKFLSBUF
    // reaches mounts in other namespaces.
    let mount = program("findmnt").args(["-nfo", "TARGET", "--source"]).arg(path.canonicalize()?).output();
    let mount =
        mount.ok().and_then(|found| File::open(OsStr::from_bytes(found.stdout.strip_suffix(b"\n")?)).ok());
    let synced = mount.map_or(Ok(()), rustix::fs::syncfs);
    drop(program("blockdev").arg("--flushbufs").arg(path).output());
    device.sync_all().and(synced.map_err(io::Error::from))
}

/// Fails the requests that were in flight when the device's process was killed, and keeps the symbolic link.
/// Only kernel NBD needs this: without a timeout it waits for their replies until it is disconnected
/// (`recv_work` and `nbd_xmit_timeout` in `nbd.c`).
pub async fn abort(path: &Path) -> io::Result<()> {
    let Some(link) = Link::open(path)? else { return Ok(()) };
    let indices: Vec<u32> = devices(&link)?.iter().filter_map(|name| nbd_index(name)).collect();
    if indices.is_empty() || !matches!(provider(&link, None, |_| false).await?, Provider::Nobody) {
        return Ok(());
    }
    let _lock = lock_after_exit(&link).await?;
    indices.into_iter().try_for_each(|index| kernel::detach(index, link.id()))
}

async fn lock_after_exit(link: &Link) -> io::Result<Socket> {
    let until = Instant::now() + SETUP_LIMIT;
    loop {
        match link.lock() {
            Err(_) if Instant::now() < until => sleep(POLL_PAUSE).await,
            locked => return locked,
        }
    }
}

/// Removes the symbolic link, and detaches the NBD or loop devices that were created for it. A device that is
/// still open, for example because it is mounted, is freed when it is closed.
fn release(link: &Link) -> io::Result<()> {
    link.remove()?;
    for name in devices(link)? {
        if let Some(index) = nbd_index(&name) {
            kernel::detach(index, link.id())?;
            continue;
        }
        // Keep the loop device open, so that the kernel cannot reassign it between the check and the detach.
        let device = PathBuf::from("/dev").join(&name);
        let pinned = File::open(&device);
        if is_made_for(&name, link) {
            let _pinned = pinned?;
            fuse::detach(&device)?;
        }
    }
    fuse::unmount(link)
}

/// The names in `/sys/block` of the NBD or loop devices that were created for this symbolic link.
fn devices(link: &Link) -> io::Result<Vec<String>> {
    let names = fs::read_dir("/sys/block")?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.filter(|name| is_made_for(name, link)).collect())
}

fn is_made_for(name: &str, link: &Link) -> bool {
    let attribute = if nbd_index(name).is_some() { "backend" } else { "loop/backing_file" };
    fs::read_to_string(format!("/sys/block/{name}/{attribute}")).is_ok_and(|owner| owner.contains(link.id()))
}

fn nbd_index(name: &str) -> Option<u32> {
    name.strip_prefix("nbd")?.parse().ok()
}

/// Builds a `Command` for the program `name`, with the `sbin` directories added to `PATH`.
fn program(name: &str) -> std::process::Command {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = std::process::Command::new(name);
    command.env("PATH", path).stdin(std::process::Stdio::null());
    command
}
