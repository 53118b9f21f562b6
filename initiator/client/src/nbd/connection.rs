//! Serves one NBD client: the handshake, then concurrent requests.

use std::io;
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadHalf, WriteHalf, split};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::errno;
use super::export::Export;
use super::fail_stop::FailStop;
use super::negotiation::{ALLOCATION_CONTEXT, Negotiated, Negotiation, Step};
use super::wire::{
    Chunk, Command, IHAVEOPT, NBDMAGIC, OPTION_LEN, REQUEST_LEN, Request, allocation, command, handshake,
    option_header, simple_reply,
};
use crate::block::{Extent, ExtentKind, Io, IoError};
use crate::limits::{
    NBD_BYTES_MAX, NBD_EXTENTS_MAX, NBD_HANDSHAKE_LIMIT, NBD_OPTION_LEN_MAX, NBD_OPTIONS_MAX,
    NBD_REFRESH_LIMIT, NBD_REPLY_LIMIT, NBD_REQUESTS_MAX, NBD_TRANSFER_LEN_MAX,
};
use crate::tasks;

/// Why a connection ended other than by NBD_CMD_DISC, NBD_OPT_ABORT or server shutdown.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The socket failed, or the client closed it without a disconnect request.
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    /// The peer violated the NBD protocol.
    #[error("NBD protocol error from the client: {0}")]
    Protocol(&'static str),
    /// The handshake took too long.
    #[error("the client did not finish the handshake in time")]
    Slow,
}

/// Timeouts for a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// Time to finish the handshake.
    pub(super) handshake: Duration,
    /// Time to read the remaining replies when the connection ends.
    pub(super) replies: Duration,
}

/// Bytes per permit of the semaphore that limits in-flight data.
const BYTES_UNIT: u32 = 512;

/// Serves one client until it disconnects or `end` is cancelled. Accepted requests complete before this
/// returns. Once the device has lost acknowledged writes, all requests of this client fail.
///
/// # Errors
/// Fails if the socket breaks, the client violates the protocol, or the handshake times out.
pub async fn serve_connection<S>(
    stream: S,
    export: &Export,
    end: &CancellationToken,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let device = Arc::new(FailStop::new(export.device.clone(), CancellationToken::new()));
    serve_one_of(stream, &[Export { device, ..export.clone() }], end).await
}

/// [`serve_connection`] for a client that chooses among several exports.
pub(super) async fn serve_one_of<S>(
    stream: S,
    exports: &[Export],
    end: &CancellationToken,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let timeouts = Timeouts { handshake: NBD_HANDSHAKE_LIMIT, replies: NBD_REPLY_LIMIT };
    serve_with_timeouts(stream, exports, end, timeouts).await
}

/// [`serve_one_of`] with custom timeouts.
pub(super) async fn serve_with_timeouts<S>(
    stream: S,
    exports: &[Export],
    end: &CancellationToken,
    timeouts: Timeouts,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (reader, mut writer) = split(stream);
    let mut reader = BufReader::new(reader);
    let negotiated = tokio::select! {
        negotiated = timeout(timeouts.handshake, negotiate(&mut reader, &mut writer, exports)) => negotiated,
        () = end.cancelled() => return Ok(()),
    };
    match negotiated.map_err(|_| ConnectionError::Slow)?? {
        Some((export, negotiated)) => {
            transmit(reader, writer, export, negotiated, end, timeouts.replies).await
        }
        None => Ok(()),
    }
}

/// Runs the handshake. Returns `None` if it ends cleanly without entering the transmission phase.
async fn negotiate<'a, R, W>(
    reader: &mut R,
    writer: &mut W,
    exports: &'a [Export],
) -> Result<Option<(&'a Export, Negotiated)>, ConnectionError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    writer.write_u64(NBDMAGIC).await?;
    writer.write_u64(IHAVEOPT).await?;
    writer.write_u16(handshake::FIXED_NEWSTYLE | handshake::NO_ZEROES).await?;
    writer.flush().await?;
    let flags = reader.read_u32().await?;
    let mut negotiation =
        Negotiation::new(exports, flags).ok_or(ConnectionError::Protocol("unknown client flag"))?;
    let mut out = BytesMut::new();
    for _ in 0..NBD_OPTIONS_MAX {
        let mut header = [0; OPTION_LEN];
        reader.read_exact(&mut header).await?;
        let (option, len) =
            option_header(&header).ok_or(ConnectionError::Protocol("bad magic number in an option"))?;
        let step = if len > NBD_OPTION_LEN_MAX {
            skip(reader, len).await?;
            negotiation.too_big(option, &mut out)
        } else {
            let mut data = vec![0; len as usize];
            reader.read_exact(&mut data).await?;
            if let Some(export) = negotiation.reports_size_of(option, &data) {
                // On timeout, report the last known size.
                drop(timeout(NBD_REFRESH_LIMIT, export.device.refresh()).await);
            }
            negotiation.handle(option, &data, &mut out)
        };
        writer.write_all(&out).await?;
        writer.flush().await?;
        out.clear();
        match step {
            Step::Option => {}
            Step::Transmit(export, negotiated) => return Ok(Some((export, negotiated))),
            Step::Close => return Ok(None),
        }
    }
    Err(ConnectionError::Protocol("too many options"))
}

/// A reply. It holds its request's permits until it has been written.
struct Reply {
    head: Bytes,
    data: Bytes,
    _permits: Permits,
}

struct Permits {
    _request: OwnedSemaphorePermit,
    _bytes: OwnedSemaphorePermit,
}

/// A request and its payload.
struct Job {
    export: Export,
    negotiated: Negotiated,
    request: Request,
    data: Bytes,
}

async fn transmit<S>(
    mut reader: BufReader<ReadHalf<S>>,
    writer: WriteHalf<S>,
    export: &Export,
    negotiated: Negotiated,
    end: &CancellationToken,
    reply_timeout: Duration,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (reply, replies) = mpsc::channel(NBD_REQUESTS_MAX as usize);
    let writing = tasks::spawn(write_replies(writer, replies));
    let requests = Arc::new(Semaphore::new(NBD_REQUESTS_MAX as usize));
    let bytes = Arc::new(Semaphore::new((NBD_BYTES_MAX / BYTES_UNIT) as usize));
    let mut jobs = JoinSet::new();
    let result = loop {
        let taken = tokio::select! {
            // `take` is not cancel-safe: a shutdown discards a partly received request.
            taken = take(&mut reader, export, &requests, &bytes) => taken,
            () = end.cancelled() => break Ok(()),
        };
        let (request, data, permits) = match taken {
            Ok(Some(taken)) => taken,
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        };
        // Stop executing requests once replies cannot be sent. Writes left in a dead client's socket could
        // overwrite the next client's newer data.
        if reply.is_closed() {
            break Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
        }
        while jobs.try_join_next().is_some() {}
        let job = Job { export: export.clone(), negotiated, request, data };
        let reply = reply.clone();
        jobs.spawn(async move {
            let (head, data) = job.run().await;
            // This fails only if the client has disconnected.
            drop(reply.send(Reply { head, data, _permits: permits }).await);
        });
    };
    drop(reply);
    while jobs.join_next().await.is_some() {}
    // Limit the wait, so that a client that does not read its replies cannot block shutdown.
    let stop = writing.abort_handle();
    if timeout(reply_timeout, writing).await.is_err() {
        stop.abort();
    }
    result
}

async fn write_replies<W: AsyncWrite + Unpin>(mut writer: W, mut replies: mpsc::Receiver<Reply>) {
    while let Some(reply) = replies.recv().await {
        let written = async {
            writer.write_all(&reply.head).await?;
            writer.write_all(&reply.data).await?;
            if replies.is_empty() { writer.flush().await } else { Ok(()) }
        };
        if let Err(error) = written.await {
            debug!(%error, "an NBD client is not reading its replies");
            // Close the channel before dropping `reply`. Dropping it releases semaphore permits, which would
            // otherwise let the reader accept another request.
            replies.close();
            return;
        }
    }
    drop(writer.shutdown().await);
}

/// Reads the next request and its payload. Returns `None` on NBD_CMD_DISC.
async fn take<R: AsyncRead + Unpin>(
    reader: &mut R,
    export: &Export,
    requests: &Arc<Semaphore>,
    bytes: &Arc<Semaphore>,
) -> Result<Option<(Request, Bytes, Permits)>, ConnectionError> {
    const CLOSED: ConnectionError = ConnectionError::Protocol("the server is shutting down");
    let mut header = [0; REQUEST_LEN];
    reader.read_exact(&mut header).await?;
    let request =
        Request::decode(&header).ok_or(ConnectionError::Protocol("bad magic number in a request"))?;
    if request.command == Command::Disconnect {
        return Ok(None);
    }
    let carries = matches!(request.command, Command::Read | Command::Write);
    let fits = request.len <= NBD_TRANSFER_LEN_MAX;
    let count = if carries && fits { request.len.div_ceil(BYTES_UNIT) } else { 0 };
    let permits = Permits {
        _request: requests.clone().acquire_owned().await.map_err(|_| CLOSED)?,
        _bytes: bytes.clone().acquire_many_owned(count).await.map_err(|_| CLOSED)?,
    };
    let mut data = Bytes::new();
    if request.command == Command::Write {
        if fits && !export.is_read_only(&export.device.geometry()) {
            data = read_data(reader, request.len as usize).await?;
        } else {
            skip(reader, request.len).await?;
        }
    }
    Ok(Some((request, data, permits)))
}

async fn read_data<R: AsyncRead + Unpin>(reader: &mut R, len: usize) -> io::Result<Bytes> {
    let mut data = BytesMut::with_capacity(len);
    let mut limited = reader.take(len as u64);
    while data.len() < len {
        if limited.read_buf(&mut data).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(data.freeze())
}

/// Reads and discards `len` bytes.
async fn skip<R: AsyncRead + Unpin>(reader: &mut R, len: u32) -> io::Result<()> {
    let mut limited = reader.take(len.into());
    let skipped = tokio::io::copy(&mut limited, &mut tokio::io::sink()).await?;
    if skipped == u64::from(len) { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// A request's NBD error code and message.
struct RequestError(u32, String);

impl RequestError {
    fn invalid(why: impl Into<String>) -> Self {
        Self(errno::EINVAL, why.into())
    }
}

impl From<IoError> for RequestError {
    fn from(error: IoError) -> Self {
        debug!(%error, "an NBD request failed");
        Self(errno::of(&error), error.to_string())
    }
}

impl Job {
    /// Executes the request, and returns the reply's header and data.
    async fn run(self) -> (Bytes, Bytes) {
        let Request { cookie, offset, len, command, .. } = self.request;
        let done = match command {
            Command::BlockStatus => return (self.block_status().await, Bytes::new()),
            _ => self.execute().await,
        };
        match done {
            Err(refusal) => (self.refused(&refusal), Bytes::new()),
            Ok(data) if !self.negotiated.structured => (simple_reply(cookie, 0), data),
            Ok(data) if command == Command::Read => (Chunk::Data { offset, len }.encode(cookie), data),
            Ok(_) => (Chunk::None.encode(cookie), Bytes::new()),
        }
    }

    fn refused(&self, RequestError(errno, message): &RequestError) -> Bytes {
        let cookie = self.request.cookie;
        if self.negotiated.structured {
            Chunk::Error { errno: *errno, message }.encode(cookie)
        } else {
            simple_reply(cookie, *errno)
        }
    }

    /// Executes any command except NBD_CMD_BLOCK_STATUS. Returns the data of a read.
    async fn execute(&self) -> Result<Bytes, RequestError> {
        let Request { offset, len, flags, command, .. } = self.request;
        self.check()?;
        let (force_unit_access, len) = (flags & command::FUA != 0, u64::from(len));
        let device = &self.export.device;
        let io = match command {
            Command::Read => Io::Read { offset, len },
            Command::Write => Io::Write { offset, data: self.data.clone(), force_unit_access },
            Command::Flush => Io::Flush,
            Command::WriteZeroes => {
                let may_unmap = flags & command::NO_HOLE == 0;
                Io::WriteZeroes { offset, len, may_unmap, force_unit_access }
            }
            Command::Trim => Io::Unmap { ranges: iter::once(offset..offset.saturating_add(len)).collect() },
            Command::Disconnect | Command::BlockStatus | Command::Unknown(_) => {
                return Err(RequestError::invalid("unsupported command"));
            }
        };
        let data = device.submit(io).await?;
        if command == Command::Trim && force_unit_access {
            device.submit(Io::Flush).await?;
        }
        if command == Command::Read && data.len() as u64 != len {
            return Err(RequestError(errno::EIO, "the device returned the wrong number of bytes".into()));
        }
        Ok(data)
    }

    /// Validates flags, range and permissions ("Request message", "Block size constraints").
    fn check(&self) -> Result<(), RequestError> {
        let Request { offset, len, flags, command: kind, .. } = self.request;
        let geometry = self.export.device.geometry();
        let allowed = match kind {
            Command::Read => command::FUA | if self.negotiated.structured { command::DF } else { 0 },
            Command::WriteZeroes => command::FUA | command::NO_HOLE,
            Command::BlockStatus => command::FUA | command::REQ_ONE,
            _ => command::FUA,
        };
        if flags & !allowed != 0 {
            return Err(RequestError::invalid(format!("flags {flags:#x} are invalid for this command")));
        }
        let writes = matches!(kind, Command::Write | Command::Trim | Command::WriteZeroes);
        if writes && self.export.is_read_only(&geometry) {
            return Err(RequestError(errno::EPERM, "the export is read-only".into()));
        }
        if kind == Command::Trim && !geometry.unmap {
            return Err(RequestError::invalid("the LUN cannot unmap"));
        }
        if kind == Command::Flush {
            let zero = offset == 0 && len == 0;
            return if zero {
                Ok(())
            } else {
                Err(RequestError::invalid("a flush must have zero offset and length"))
            };
        }
        if matches!(kind, Command::Read | Command::Write) && len > NBD_TRANSFER_LEN_MAX {
            return Err(RequestError::invalid(format!("{len} bytes are more than {NBD_TRANSFER_LEN_MAX}")));
        }
        let (len, block_len) = (u64::from(len), u64::from(geometry.block_len));
        if len == 0 || !offset.is_multiple_of(block_len) || !len.is_multiple_of(block_len) {
            return Err(RequestError::invalid(format!(
                "{len} bytes at {offset} are not aligned to blocks of {block_len}"
            )));
        }
        if offset.checked_add(len).is_none_or(|end| end > geometry.size) {
            // The NBD specification ("Error values") prescribes ENOSPC for writes, and EINVAL for reads and
            // trims.
            let errno = if writes && kind != Command::Trim { errno::ENOSPC } else { errno::EINVAL };
            return Err(RequestError(errno, format!("the LUN ends at {}", geometry.size)));
        }
        Ok(())
    }

    async fn block_status(&self) -> Bytes {
        match self.extents().await {
            Ok(extents) => Chunk::BlockStatus { context: ALLOCATION_CONTEXT, extents: &extents }
                .encode(self.request.cookie),
            Err(refusal) => self.refused(&refusal),
        }
    }

    async fn extents(&self) -> Result<Vec<(u32, u32)>, RequestError> {
        if !self.negotiated.allocation {
            return Err(RequestError::invalid("no metadata context was selected"));
        }
        self.check()?;
        let Request { offset, len, flags, .. } = self.request;
        let extents = match self.export.device.extents(offset..offset + u64::from(len)) {
            Some(answer) => answer.await?,
            // The device has stopped reporting extents since the negotiation, so everything counts as data.
            None => vec![Extent { len: len.into(), kind: ExtentKind::Data }],
        };
        let most = if flags & command::REQ_ONE != 0 { 1 } else { NBD_EXTENTS_MAX };
        let cut = states(&extents, len, most);
        if cut.is_empty() {
            return Err(RequestError(errno::EIO, "the device reported no status for these blocks".into()));
        }
        Ok(cut)
    }
}

/// Converts extents to at most `most` (length, state) pairs within the requested `left` bytes, merging
/// neighbours of equal state.
fn states(extents: &[Extent], mut left: u32, most: usize) -> Vec<(u32, u32)> {
    let mut found: Vec<(u32, u32)> = Vec::new();
    for extent in extents {
        let len = u32::try_from(extent.len).unwrap_or(u32::MAX).min(left);
        let state = match extent.kind {
            ExtentKind::Data => 0,
            ExtentKind::Hole => allocation::HOLE | allocation::ZERO,
            ExtentKind::Zero => allocation::ZERO,
        };
        if len == 0 {
            break;
        }
        let full = found.len() == most;
        match found.last_mut() {
            Some((before, same)) if *same == state => *before += len,
            _ if full => break,
            _ => found.push((len, state)),
        }
        left -= len;
    }
    found
}
