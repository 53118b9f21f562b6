//! An export of an NBD server as a [`Backend`].
//!
//! Comments quote the sections of `doc/proto.md` of the NetworkBlockDevice project. Not implemented: TLS,
//! extended headers, and the handshakes before NBD_OPT_GO.

mod cached;
mod coalescing;
mod connection;
mod external;
mod handshake;
mod job;
mod peer;
mod reply;
mod url;

use std::io;
use std::mem::MaybeUninit;
use std::num::NonZeroU128;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::nbd_wire::transmission;
use socket2::Socket;

pub(super) use self::cached::CachedImage;
use self::connection::Connection;
use self::external::External;
use self::handshake::Export;
use self::job::{Action, Done, Job};
pub use self::url::NbdUrl;
pub(super) use self::url::connect_unix;
use super::blocking::BlockingDisk;
use super::buffer::Buffer;
use super::file::{HostEnvironment, HostFile};
use super::interface::Backend;
use super::request::{Completer, Request};
use crate::image::qemu::AllocatedClusters;
use crate::image::{Access, BlockStatus, Disk, DiskError, Environment as _, Geometry};
use crate::store::nbd_writes::WriteRecord;
use crate::store::write_cache::WriteCache;

/// Limits the connection attempt, and each step of the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRIES: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often to ask whether a server has finished with unanswered writes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// After this long without writes, a power cut of this host is known to leave none in the server.
const WRITE_PAUSE: Duration = Duration::from_secs(1);

/// The NBD server process.
pub(super) trait Server: Send + Sync {
    /// See [`Backend::engine`].
    fn engine(&self) -> &'static str {
        "nbd"
    }

    /// The maximum number of requests in flight to the server.
    fn queue_depth(&self) -> usize {
        usize::MAX
    }

    /// Whether the server can still be used safely after a write has failed.
    fn survives_failed_write(&self) -> bool {
        true
    }

    /// See [`Backend::emulates_fua`].
    fn emulates_fua(&self) -> bool {
        false
    }

    /// See [`Backend::cache_id`].
    fn cache_id(&self) -> Option<NonZeroU128>;

    /// Where the server keeps unflushed writes, if a later process can tell whether it still has them. Blocks.
    fn write_cache(&self) -> Option<WriteCache>;

    /// Checks that the server's replies can still be trusted. Called before requests are sent and after
    /// replies have arrived. `writes` is true if the requests may make the server write to the image. May
    /// block.
    fn check(&self, _writes: bool) -> io::Result<()> {
        Ok(())
    }

    /// Called with the number of writes that are about to be sent, with -1 before an answer to one is passed on,
    /// and with 0 at least once per [`WRITE_PAUSE`]. May block.
    fn count_writes(&self, _change: isize) -> io::Result<()> {
        Ok(())
    }

    /// Whether [`Self::check`] has failed.
    fn is_overwritten(&self) -> bool {
        false
    }

    /// Called when the backend is dropped. Stops a server that this process started without letting it write
    /// anything more.
    fn kill(&self);

    /// Blocks until a server that this process started has exited. Called after the connection has ended.
    /// Returns an error if it exited abnormally.
    fn wait(&self, _is_orderly: bool) -> Result<(), String>;

    /// Succeeds if the server can no longer perform the `writes` that it has left unanswered, and otherwise says
    /// what the operator can do. Called after [`Self::wait`], until it succeeds. May block.
    fn finish(&self, _writes: isize) -> Result<(), String> {
        Ok(())
    }
}

/// How a LUN uses an export.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub access: Access,
    /// The logical block size. `None` selects 512, or 4096 if the server requires that.
    pub logical_block: Option<u32>,
}

/// The files used by a server that this process started. Backing files and extents stay locked and monitored
/// if the server dies.
#[derive(Default)]
pub(super) struct Files {
    pub(super) image: Option<Arc<CachedImage>>,
    pub(super) backing: Vec<Arc<HostFile>>,
    pub(super) extents: Vec<Arc<HostFile>>,
}

pub struct NbdBackend {
    connection: Arc<Connection>,
    files: Files,
    geometry: Geometry,
}

impl NbdBackend {
    /// Connects to the export at `url`, once no write of an earlier connection can land. The file `record` keeps
    /// track of that. Blocks.
    pub fn connect(url: &NbdUrl, options: Options, record: &Path) -> io::Result<Arc<dyn Disk>> {
        external::await_previous(url, record)?;
        let before = url.socket().and_then(|_| peer::sockets(url, &|_| true).ok()).unwrap_or_default();
        // Retry after a connection reset: a server that allows only one client may not have noticed yet that
        // its previous client has disconnected.
        let mut retries = 0..RETRIES;
        let (socket, process, export) = loop {
            let socket = Self::reach(url)?;
            let greeted = await_greeting(&socket);
            let process = greeted.as_ref().ok().and_then(|()| peer::server_of(url, &socket));
            match greeted.and_then(|()| Self::negotiate(&socket, &url.export, CONNECT_TIMEOUT)) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset && retries.next().is_some() => {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                export => break (socket, process, export?),
            }
        };
        let cache_id = HostEnvironment.random_guid().ok().and_then(|id| NonZeroU128::new(id.as_u128()));
        let begin = || WriteRecord::begin(record, peer::observe(url, &socket, process.is_some(), &before)?);
        let record = (options.access == Access::ReadWrite).then(begin).transpose()?;
        let server = Box::new(External::new(url, process.as_ref(), cache_id, record));
        Self::start(socket, export, options, server, Files::default(), AllocatedClusters::default())
    }

    /// Connects to the server of `url`, without a handshake. Blocks.
    pub fn reach(url: &NbdUrl) -> io::Result<Socket> {
        url.connect(CONNECT_TIMEOUT)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot connect: {error}")))
    }

    pub(super) fn negotiate(mut socket: &Socket, name: &str, timeout: Duration) -> io::Result<Export> {
        let limit =
            |timeout| socket.set_read_timeout(timeout).and_then(|()| socket.set_write_timeout(timeout));
        limit(Some(timeout))?;
        let export =
            handshake::negotiate(&mut socket, name).map_err(|error| explain_handshake(error, timeout))?;
        socket.set_read_timeout(None).and_then(|()| socket.set_write_timeout(None)).map(|()| export)
    }

    pub(super) fn start(
        socket: Socket,
        export: Export,
        options: Options,
        server: Box<dyn Server>,
        files: Files,
        allocated: AllocatedClusters,
    ) -> io::Result<Arc<dyn Disk>> {
        let geometry = geometry(&export, options).map_err(io::Error::other)?;
        let connection = Connection::start(socket, export, server, allocated)?;
        Ok(Arc::new(BlockingDisk(Arc::new(Self { connection, files, geometry }))))
    }

    /// The backend behind `disk`, if that is an NBD export.
    pub(super) fn of(disk: &dyn Disk) -> Option<&Self> {
        disk.as_any()?.downcast_ref::<BlockingDisk<Self>>().map(|disk| &*disk.0)
    }

    pub(super) fn write_cache(&self) -> Option<WriteCache> {
        self.connection.server.write_cache()
    }

    /// Why the backend has stopped serving requests, if it has.
    pub fn failure(&self) -> Option<String> {
        self.connection.failure()
    }

    /// Whether another process has destroyed some of the image's data.
    pub fn is_overwritten(&self) -> bool {
        self.connection.server.is_overwritten()
    }

    /// Checks whether another process has damaged the image's files, and if so stops the server. Blocks.
    pub fn check_files(&self) -> io::Result<()> {
        self.connection.server.check(false)
    }

    /// Whether writes are rejected, because an earlier write or flush has failed.
    pub fn is_poisoned(&self) -> bool {
        self.connection.is_poisoned()
    }

    /// Whether all requests are rejected, including reads.
    pub fn is_unusable(&self) -> bool {
        self.failure().is_some() || (self.is_poisoned() && !self.connection.server.survives_failed_write())
    }

    /// Whether all completed writes are known to be in the server's cache or storage.
    pub fn is_intact(&self) -> bool {
        self.connection.is_intact()
    }

    /// The image's backing files, starting with its direct parent.
    pub fn backing(&self) -> &[Arc<HostFile>] {
        &self.files.backing
    }

    /// The VMDK extent files of the image and of its backing files.
    pub fn extents(&self) -> Vec<Arc<HostFile>> {
        self.files.extents.clone()
    }

    fn submit<T>(&self, offset: u64, len: u64, action: impl FnOnce(Completer<T>) -> Action) -> Request<T> {
        let (done, request) = Request::pending();
        let job = Job::new(offset, len, action(done));
        match job.action {
            Action::Read { .. } => match &self.files.image {
                Some(image) => image.submit(&self.connection, offset, job),
                None => self.connection.submit(job),
            },
            Action::Status { .. } => self.connection.submit(job),
            // Complete the flush locally, because a server may reject flushes on a read-only export.
            Action::Flush { .. } if self.geometry.read_only => job.skip(),
            _ if self.geometry.read_only => job.fail_with(DiskError::ReadOnly),
            _ => self.connection.submit(job),
        }
        request
    }

    /// Like [`Self::submit`], but completes a zero-length request locally, because NBD leaves its behaviour
    /// unspecified.
    fn change(&self, offset: u64, len: u64, action: impl FnOnce(Done) -> Action) -> Request<()> {
        if len == 0 {
            return Request::ready(Ok(()));
        }
        self.submit(offset, len, |done| action(Done::Complete(done)))
    }
}

/// Waits until the server has sent its first byte, and leaves that unread.
fn await_greeting(socket: &Socket) -> io::Result<()> {
    socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    let peeked = socket.peek(&mut [MaybeUninit::uninit()]);
    peeked.map(drop).map_err(|error| explain_handshake(error, CONNECT_TIMEOUT))
}

fn explain_handshake(error: io::Error, timeout: Duration) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::other(format!(
            "the server has not answered within {} seconds; it may be busy with another client",
            timeout.as_secs()
        )),
        io::ErrorKind::UnexpectedEof => {
            io::Error::new(io::ErrorKind::ConnectionReset, "the server has closed the connection")
        }
        _ => error,
    }
}

fn geometry(export: &Export, Options { access, logical_block }: Options) -> Result<Geometry, String> {
    let read_only = access == Access::ReadOnly;
    if !read_only && export.has(transmission::READ_ONLY) {
        return Err("the export is read-only; add the option ro (read_only = true)".into());
    }
    if !read_only && !export.has(transmission::SEND_FLUSH) {
        return Err(
            "the export cannot flush, so writes could be lost; add the option ro (read_only = true)".into()
        );
    }
    let block = logical_block.unwrap_or(if export.min_block > 512 { 4096 } else { 512 });
    if export.min_block > block {
        return Err(format!(
            "the export needs blocks of {} bytes, and the LUN has {block}",
            export.min_block
        ));
    }
    if export.size < block.into() || i64::try_from(export.size).is_err() {
        return Err(format!("the export has an unusable size of {} bytes", export.size));
    }
    Ok(Geometry {
        size: export.size - export.size % u64::from(block),
        logical_block: block,
        physical_block: if export.preferred_block < 4096 { block } else { 4096 },
        allocation_unit: export.preferred_block.clamp(block, 1 << 21),
        thin: export.has(transmission::SEND_TRIM) || (read_only && export.allocation.is_some()),
        read_only,
    })
}

fn total(data: &[Bytes]) -> u64 {
    data.iter().map(|part| part.len() as u64).sum()
}

impl Backend for NbdBackend {
    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn engine(&self) -> &'static str {
        self.connection.server.engine()
    }

    fn read(&self, offset: u64, len: usize) -> Request<Buffer> {
        if len == 0 {
            return Request::ready(Ok(Buffer::new(0)));
        }
        self.submit(offset, len as u64, |done| Action::Read { buffer: Buffer::new(len), done })
    }

    fn write(&self, offset: u64, data: Vec<Bytes>, fua: bool) -> Request<()> {
        self.change(offset, total(&data), |done| Action::Write { data: data.into(), fua, done })
    }

    fn emulates_fua(&self) -> bool {
        self.connection.server.emulates_fua() || !self.connection.export.has(transmission::SEND_FUA)
    }

    fn flush(&self) -> Request<()> {
        self.submit(0, 0, |done| Action::Flush { covers: 0, done: Done::Complete(done) })
    }

    fn unmap(&self, offset: u64, len: u64) -> Request<()> {
        let len = if self.connection.export.has(transmission::SEND_TRIM) { len } else { 0 };
        self.change(offset, len, |done| Action::Trim { done })
    }

    /// Always false, because NBD_CMD_TRIM leaves the content undefined.
    fn unmap_zeroes(&self) -> bool {
        false
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_unmap: bool) -> Request<()> {
        self.change(offset, len, |done| Action::Zero { may_unmap, done })
    }

    fn compare_and_write(
        &self,
        offset: u64,
        expected: Vec<Bytes>,
        data: Vec<Bytes>,
        fua: bool,
    ) -> Request<Option<u64>> {
        let len = expected.iter().map(Bytes::len).sum();
        if len == 0 {
            return Request::ready(Ok(None));
        }
        let buffer = Buffer::new(len);
        self.submit(offset, len as u64, |done| Action::Compare {
            buffer,
            expected,
            data,
            fua,
            done: Done::Matched(done),
        })
    }

    fn block_status(&self, offset: u64, len: u64) -> Request<(BlockStatus, u64)> {
        if self.connection.export.allocation.is_none() {
            return Request::ready(Ok((BlockStatus::Mapped, len)));
        }
        let block = self.geometry.logical_block.into();
        self.submit(offset, len, |done| Action::Status { block, extent: None, done })
    }

    fn resize(&self, _size: u64) -> Request<()> {
        let error =
            io::Error::new(io::ErrorKind::Unsupported, "an NBD export cannot be resized by its client");
        Request::ready(Err(DiskError::Write(error)))
    }

    /// Returns true if a background flush is due. The NBD server may be killed together with this process,
    /// and would then lose any unflushed changes in its memory.
    fn is_volatile(&self) -> Request<bool> {
        Request::ready(Ok(self.connection.needs_flush() && self.is_intact()))
    }

    fn cache_id(&self) -> Option<NonZeroU128> {
        self.connection.server.cache_id().filter(|_| self.is_intact())
    }

    fn chain_depth(&self) -> usize {
        1 + self.files.backing.len()
    }

    fn close(&self) -> Request<()> {
        if self.geometry.read_only {
            let (done, request) = Request::pending();
            self.connection.disconnect(done);
            return request;
        }
        self.submit(0, 0, |done| Action::Flush { covers: 0, done: Done::Disconnect(done) })
    }
}

impl Drop for NbdBackend {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl std::fmt::Debug for NbdBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NbdBackend").field("export", &self.connection.export).finish_non_exhaustive()
    }
}
