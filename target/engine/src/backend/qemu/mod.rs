//! qcow2, VMDK and VDI images, each accessed through a dedicated `qemu-nbd` process.
//!
//! QEMU inherits our open files, and with them the image's lock. No other target can therefore open the image
//! or complete a fence until QEMU has exited. If our process dies, QEMU gets SIGHUP, writes out its cached
//! metadata and exits.

mod chain;
mod create;
mod process;
mod sys;

use std::io;
use std::num::NonZeroU128;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, StatxFlags, statx};
use rustix::process::{Resource, getrlimit};
use socket2::Socket;
use tempfile::TempDir;

pub use self::chain::Chain;
pub use self::create::{Qcow2Options, create_qcow2};
use self::process::Process;
pub use self::process::tasks_needed;
use super::file::HostFile;
use super::nbd::{CachedImage, Files, NbdBackend, Options, Server, connect_unix};
use crate::image::{Access, BlockFile as _, Disk, OpenError, OpenErrorKind, QemuFormat};
use crate::store::runtime;
use crate::store::write_cache::WriteCache;

/// Time allowed for QEMU to start. It is long because QEMU reads all tables of a dirty qcow2 image to rebuild
/// the reference counts.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_INTERVAL: Duration = Duration::from_millis(2);
/// How long to wait for QEMU to exit after its connection has failed, before killing it.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// File descriptors that QEMU needs for itself. It needs two more per image file, which it inherits and then
/// reopens.
const FILES_NEEDED: u64 = 16;
/// Leaves room for our own names in the 108 bytes of a socket's path (unix(7)).
const SOCKET_DIRECTORY_LEN_MAX: usize = 80;

impl Chain {
    /// Starts QEMU for the image. `options` may ask for less access than the chain was opened with. Blocks.
    pub fn serve(self, options: Options) -> Result<Arc<dyn Disk>, OpenError> {
        let graph = self.options()?;
        let format = self.format;
        let failed =
            |error: io::Error| OpenError::new(OpenErrorKind::Io, None, format.name(), error.to_string());
        let image =
            &self.own_files().next().cloned().ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
        if options.access == Access::ReadOnly {
            return self.start(image, &graph, options).map_err(failed);
        }
        self.own_files().try_for_each(|file| file.check_lock_inheritance()).map_err(failed)?;
        self.files().iter().skip(1).for_each(|other| image.compare_with_record(other));
        // Never reuse the cache identifier after an unclean shutdown, because QEMU's in-memory metadata is
        // lost if QEMU is killed.
        image.track_cache(|| None);
        image.renew_cache_record();
        // Truncate any data that an interrupted write left after the last block of a VDI image. QEMU maps a
        // new block before syncing it, so a power cut would expose that stale data.
        if let Some(len) = self.used_len.filter(|used| length(image) > Some(*used)) {
            image.set_len(len).map_err(failed)?;
        }
        // QEMU ignores flushes until its first write, so sync what an earlier process left in the page cache.
        self.own_files().try_for_each(|file| file.sync_data()).map_err(failed)?;
        self.start(image, &graph, options).inspect_err(|_| image.close_cache_record()).map_err(failed)
    }

    fn start(
        self,
        image: &Arc<HostFile>,
        graph: &serde_json::Value,
        options: Options,
    ) -> io::Result<Arc<dyn Disk>> {
        let (files, is_writable) = (self.files(), options.access == Access::ReadWrite);
        // QEMU inherits our limit of open files, and would retry forever if it had no descriptor left for the
        // connection.
        let needed = FILES_NEEDED + 2 * files.len() as u64;
        if getrlimit(Resource::Nofile).current.is_some_and(|limit| limit < needed) {
            return Err(io::Error::other(format!(
                "qemu-nbd needs {needed} open files; raise the limit (ulimit -n)"
            )));
        }
        let directory = socket_directory()?;
        let path = std::path::absolute(directory.path().join("nbd"))?;
        let mut command = Command::new(process::program()?);
        // Use thread-based AIO. With io_uring or native AIO, a write could land after QEMU has exited and the
        // image's lock is released.
        command.args(["--aio=threads", "--cache=writeback", "--socket"]).arg(&path);
        command.arg(if is_writable { "--discard=unmap" } else { "--read-only" }).arg(format!("json:{graph}"));
        let with_length = |file| (Arc::downgrade(file), AtomicU64::new(length(file).unwrap_or(0)));
        files.iter().try_for_each(|file| file.note_loaded())?;
        let mut server = Qemu {
            process: Process::spawn(command, files.clone(), image.path())?,
            format: self.format,
            written: is_writable.then(|| Arc::downgrade(image)),
            lengths: files.iter().map(with_length).collect(),
            stopped_for: OnceLock::new(),
            directory: Some(directory),
        };
        let connected = server
            .connect(&path)
            .and_then(|socket| Ok((NbdBackend::negotiate(&socket, "", START_TIMEOUT)?, socket)));
        let (mut export, socket) =
            connected.map_err(|error| match server.process.wait(Duration::from_secs(1)) {
                true => io::Error::other(server.process.describe_end()),
                false => error,
            })?;
        server.directory.take_if(|_| !is_writable);
        // Tolerate a difference of less than a sector, because QEMU drops a partial last sector in some
        // formats.
        if let Some(size) = self.size.filter(|size| size.abs_diff(export.size) >= 512) {
            return Err(io::Error::other(format!(
                "the image has {size} bytes, but QEMU reads {}",
                export.size
            )));
        }
        // Request each read as one chunk. Otherwise QEMU ends the connection, and exits, when one cluster
        // cannot be read.
        export.reads_whole = true;
        export.cluster = self.cluster;
        let backing = self.members.iter().skip(1).map(|(file, _)| file.clone()).collect();
        let image = self.tables.map(|tables| CachedImage::new(image, tables));
        let files = Files { image, backing, extents: self.extents.concat() };
        NbdBackend::start(socket, export, options, Box::new(server), files, self.allocated)
    }
}

/// A running `qemu-nbd`. The thread that supervises it keeps the image's files open.
struct Qemu {
    process: Arc<Process>,
    format: QemuFormat,
    written: Option<Weak<HostFile>>,
    /// The largest size seen for each file, used to detect truncation by another process.
    lengths: Vec<(Weak<HostFile>, AtomicU64)>,
    /// Why this process killed QEMU, if it did.
    stopped_for: OnceLock<String>,
    /// Holds the socket of a writable image; see [`WriteCache::qemu`].
    directory: Option<TempDir>,
}

/// Creates a private directory for QEMU's socket. The runtime directory is preferred because it outlasts a
/// restart of the service, unlike its private `/tmp`.
fn socket_directory() -> io::Result<TempDir> {
    let private = std::fs::Permissions::from_mode(0o700);
    let create = |at| tempfile::Builder::new().prefix("lunkeep-").permissions(private.clone()).tempdir_in(at);
    let short = runtime::socket_directories().filter(|at| at.as_os_str().len() <= SOCKET_DIRECTORY_LEN_MAX);
    let preferred = short.flat_map(runtime::create_private).find_map(|at| create(at).ok());
    preferred
        .map_or_else(|| create(std::env::temp_dir()), Ok)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot create a socket; set TMPDIR: {error}")))
}

/// The file's length. Only the size is queried, because a query for timestamps makes NFS write back all dirty
/// pages.
fn length(file: &HostFile) -> Option<u64> {
    let found = statx(&*file.descriptor().upgrade()?, "", AtFlags::EMPTY_PATH, StatxFlags::SIZE);
    found.ok().map(|found| found.stx_size)
}

impl Qemu {
    fn stop_for(&self, reason: String) -> io::Error {
        self.process.kill();
        io::Error::other(self.stopped_for.get_or_init(|| reason).clone())
    }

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

    /// Limits a writable VDI image to one request at a time. QEMU's VDI driver writes the header and the
    /// block map outside its lock, so a kill during concurrent allocations could leave blocks in the map that
    /// the header does not count.
    fn queue_depth(&self) -> usize {
        if self.format == QemuFormat::Vdi && self.written.is_some() { 1 } else { usize::MAX }
    }

    /// True only for qcow2. After a failed allocation, the in-memory tables of QEMU's VDI and VMDK drivers no
    /// longer match the file.
    fn survives_failed_write(&self) -> bool {
        self.format == QemuFormat::Qcow2
    }

    fn emulates_fua(&self) -> bool {
        true
    }

    fn cache_id(&self) -> Option<NonZeroU128> {
        self.written()?.cache_id()
    }

    fn write_cache(&self) -> Option<WriteCache> {
        let qemu = self.directory.as_ref().map(|directory| directory.path().to_owned());
        Some(WriteCache { qemu, ..self.written()?.write_cache()? })
    }

    /// Stops QEMU if another process has truncated an image file. QEMU would read the truncated part as zeros,
    /// and its next allocation would hide the truncation from the health monitor.
    fn check(&self, writes: bool) -> io::Result<()> {
        if let Some(reason) = self.stopped_for.get() {
            return Err(io::Error::other(reason.clone()));
        }
        for (file, longest) in &self.lengths {
            let Some(file) = file.upgrade() else { continue };
            let before = longest.load(Ordering::Acquire);
            let Some(len) = length(&file) else { continue };
            if len < before {
                return Err(
                    self.stop_for(format!("{} was truncated by another process", file.path().display()))
                );
            }
            longest.fetch_max(len, Ordering::AcqRel);
        }
        self.written().filter(|_| writes).inspect(|image| image.renew_cache_record());
        Ok(())
    }

    fn is_overwritten(&self) -> bool {
        self.stopped_for.get().is_some()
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
        Err(self.stopped_for.get().cloned().unwrap_or_else(|| self.process.describe_end()))
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        self.process.kill();
        self.process.wait(EXIT_TIMEOUT);
    }
}
