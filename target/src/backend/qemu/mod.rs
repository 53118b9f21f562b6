//! qcow2, VMDK and VDI images, read and written by a `qemu-nbd` process of their own.
//!
//! The process inherits our open files, and with them the image's lock. So no other target can open the image,
//! let alone answer a fence, before the process has exited. If this process dies, QEMU gets SIGTERM, writes
//! out its cached metadata and exits.

mod chain;
mod process;
mod sys;

use std::io;
use std::num::NonZeroU128;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::Socket;

pub(crate) use self::chain::Chain;
use self::process::Process;
use super::file::HostFile;
use super::nbd::{NbdBackend, Options, Server, connect_unix};
use crate::image::{Access, BlockFile as _, Disk, OpenError, OpenErrorKind, QemuFormat};

/// Opening a dirty qcow2 image rebuilds its reference counts, which reads all its tables.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_INTERVAL: Duration = Duration::from_millis(2);
/// How long a process whose connection has failed gets to exit before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

impl Chain {
    /// Starts QEMU for the image. `options` may ask for less access than the chain was opened with. Blocks.
    pub(crate) fn serve(self, options: Options) -> Result<Arc<dyn Disk>, OpenError> {
        let graph = self.options()?;
        let name = self.format.name();
        self.start(&graph, options)
            .map_err(|error| OpenError::new(OpenErrorKind::Io, None, name, error.to_string()))
    }

    fn start(self, graph: &serde_json::Value, options: Options) -> io::Result<Arc<dyn Disk>> {
        let image = self.own_files().next().cloned().ok_or(io::ErrorKind::NotFound)?;
        let is_writable = options.access == Access::ReadWrite;
        if is_writable {
            self.own_files().try_for_each(|file| file.check_lock_inheritance())?;
            // What a killed QEMU had only in memory is gone.
            image.track_cache(|| false);
            image.renew_cache_record();
            // QEMU skips a flush until it has written, but the page cache may hold its predecessor's writes.
            self.own_files().try_for_each(|file| file.sync_data())?;
        }
        let private = std::fs::Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix("lunkeep-").permissions(private).tempdir();
        let directory = directory
            .map_err(|error| io::Error::other(format!("cannot create a socket; set TMPDIR: {error}")))?;
        let path = std::path::absolute(directory.path().join("nbd"))?;
        let mut command = Command::new(process::program()?);
        // With io_uring or native AIO a write could outlive the process, and so the lock.
        command.args(["--aio=threads", "--cache=writeback", "--socket"]).arg(&path);
        command.arg(if is_writable { "--discard=unmap" } else { "--read-only" }).arg(format!("json:{graph}"));
        let server = Qemu {
            process: Process::spawn(command, self.files(), image.path())?,
            format: self.format,
            written: is_writable.then(|| Arc::downgrade(&image)),
            extents: self.extents.iter().flatten().map(Arc::downgrade).collect(),
            depth: self.members.len(),
        };
        let connected = server.connect(&path).and_then(|socket| {
            // The socket has no name from here on, so it stays private.
            drop(directory);
            Ok((NbdBackend::negotiate(&socket, "", START_TIMEOUT)?, socket))
        });
        let (export, socket) =
            connected.map_err(|error| match server.process.wait(Duration::from_secs(1)) {
                true => io::Error::other(server.process.describe_end()),
                false => error,
            })?;
        // QEMU drops the partial last sector of some formats.
        if let Some(size) = self.size.filter(|size| size.abs_diff(export.size) >= 512) {
            return Err(io::Error::other(format!(
                "the image has {size} bytes, but QEMU reads {}",
                export.size
            )));
        }
        NbdBackend::start(socket, export, options, Box::new(server))
    }
}

/// A running `qemu-nbd`. Its supervisor holds the files.
struct Qemu {
    process: Arc<Process>,
    format: QemuFormat,
    written: Option<std::sync::Weak<HostFile>>,
    extents: Vec<std::sync::Weak<HostFile>>,
    depth: usize,
}

impl Qemu {
    fn connect(&self, path: &std::path::Path) -> io::Result<Socket> {
        let until = Instant::now() + START_TIMEOUT;
        loop {
            match connect_unix(path, START_TIMEOUT) {
                Err(_) if Instant::now() < until && !self.process.wait(START_INTERVAL) => {}
                connected => return connected,
            }
        }
    }

    fn written(&self) -> Option<Arc<HostFile>> {
        self.written.as_ref()?.upgrade()
    }
}

impl Server for Qemu {
    fn engine(&self) -> &'static str {
        "qemu"
    }

    /// QEMU's VDI driver writes the header and the block map outside its lock. After a kill among concurrent
    /// allocations the map could name blocks that the header does not count.
    fn queue_depth(&self) -> usize {
        if self.format == QemuFormat::Vdi && self.written.is_some() { 1 } else { usize::MAX }
    }

    /// After a failed allocation the VDI driver takes the block for allocated, and never stores its map entry.
    fn survives_failed_write(&self) -> bool {
        self.format != QemuFormat::Vdi
    }

    fn emulates_fua(&self) -> bool {
        true
    }

    fn cache_id(&self) -> Option<NonZeroU128> {
        self.written()?.cache_id()
    }

    fn chain_depth(&self) -> usize {
        self.depth
    }

    fn extents(&self) -> Vec<Arc<HostFile>> {
        self.extents.iter().filter_map(std::sync::Weak::upgrade).collect()
    }

    fn prepare_write(&self) {
        self.written().inspect(|image| image.renew_cache_record());
    }

    fn kill(&self) {
        self.process.kill();
    }

    fn wait(&self, is_orderly: bool) -> Result<(), String> {
        let image = self.written();
        if !is_orderly && !self.process.wait(EXIT_TIMEOUT) {
            self.process.kill();
        }
        while !self.process.wait(EXIT_TIMEOUT) {}
        if is_orderly && self.process.has_succeeded() {
            image.inspect(|image| image.close_cache_record());
            return Ok(());
        }
        image.inspect(|image| image.revoke_cache_id());
        Err(self.process.describe_end())
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        self.process.kill();
        self.process.wait(EXIT_TIMEOUT);
    }
}
