//! An NBD client that presents the export of a Lunkeep [server](super::serve_connection) as a block device.
//!
//! It uses simple replies and negotiates no features, which is enough between Lunkeep nodes. Dropping the
//! last handle disconnects cleanly.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};
use parking_lot::Mutex;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf, join, split,
};
use tokio::sync::{broadcast, mpsc, oneshot};

use super::errno;
use super::transmission::ConnectionError;
use super::wire::client::{Export, Handshake, Step};
use super::wire::{Command, REPLY_LEN, Request, command, read_simple_reply, transmission};
use crate::block::{Answer, BlockDevice, Cause, Event, Geometry, Io, IoError, Outcome};
use crate::iscsi::engine::close_and_drain;
use crate::limits::{EVENTS_MAX, NBD_REQUESTS_MAX, NBD_TRANSFER_LEN_MAX};
use crate::tasks;

/// A block device served over an NBD connection. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Remote {
    queue: mpsc::Sender<Submission>,
    geometry: Geometry,
    events: broadcast::Sender<Event>,
}

#[derive(Debug)]
struct Submission {
    request: Request,
    data: Bytes,
    reply: oneshot::Sender<Result<Bytes, Cause>>,
}

struct Waiting {
    read_len: usize,
    reply: oneshot::Sender<Result<Bytes, Cause>>,
}

/// Outstanding requests by cookie. `None` once the reader has stopped.
type Table = Arc<Mutex<Option<HashMap<u64, Waiting>>>>;

impl Remote {
    /// Connects to the default export. The export may be larger than `geometry` says, but not smaller.
    ///
    /// # Errors
    /// Fails if the connection breaks, the server violates the protocol, or the export is smaller than
    /// expected.
    pub async fn connect<S>(stream: S, geometry: Geometry) -> Result<Self, ConnectionError>
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let (mut reader, mut writer) = split(stream);
        let size = negotiate(join(&mut reader, &mut writer)).await?.size;
        if size < geometry.size {
            return Err(ConnectionError::Protocol("the server's device is smaller than expected"));
        }
        Ok(Self::start(reader, writer, Geometry { size, ..geometry }))
    }

    /// Connects to the default export, with the geometry that the server reports. NBD has no identifier for a
    /// disk, so the caller supplies `identity`.
    pub(crate) async fn open<S>(stream: S, identity: String) -> std::io::Result<Self>
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let (mut reader, mut writer) = split(stream);
        let export = negotiate(join(&mut reader, &mut writer)).await?;
        let geometry = Geometry {
            size: export.size,
            block_len: export.min_block,
            physical_block_len: export.preferred_block,
            transfer_len_max: export.max_payload.into(),
            read_only: export.flags & transmission::READ_ONLY != 0,
            unmap: export.flags & transmission::SEND_TRIM != 0,
            unmapped_reads_zero: false,
            compare_and_write_len_max: 0,
            volatile_cache: true,
            identity,
        };
        Ok(Self::start(reader, writer, geometry))
    }

    fn start<S>(reader: ReadHalf<S>, writer: WriteHalf<S>, geometry: Geometry) -> Self
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let (queue, mut submissions) = mpsc::channel(NBD_REQUESTS_MAX as usize);
        let table: Table = Arc::new(Mutex::new(Some(HashMap::new())));
        let replies = tasks::spawn(read_replies(reader, table.clone()));
        tasks::spawn(async move {
            // Once the writer and the reader have both stopped, drain the queue so that waiting callers fail.
            drop(write_requests(writer, &mut submissions, &table).await);
            drop(replies.await);
            close_and_drain(&mut submissions).await;
        });
        Self { queue, geometry, events: broadcast::channel(EVENTS_MAX).0 }
    }
}

/// Selects the default export, with simple replies.
///
/// # Errors
/// Fails if the connection does, or if the server refuses the export.
pub async fn negotiate(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<Export> {
    let mut handshake = Handshake::new("", false);
    loop {
        let mut input = vec![0; handshake.wanted()];
        stream.read_exact(&mut input).await?;
        match handshake.receive(&input)? {
            Step::Send(output) => stream.write_all(&output).await?,
            Step::Done(export) => return Ok(export),
        }
        stream.flush().await?;
    }
}

async fn write_requests<S: AsyncWrite>(
    mut writer: WriteHalf<S>,
    submissions: &mut mpsc::Receiver<Submission>,
    table: &Table,
) -> std::io::Result<()> {
    let mut cookie = 0;
    while let Some(Submission { request, data, reply }) = submissions.recv().await {
        cookie += 1;
        let request = Request { cookie, ..request };
        let read_len = if request.command == Command::Read { request.len as usize } else { 0 };
        match table.lock().as_mut() {
            Some(waiting) => drop(waiting.insert(cookie, Waiting { read_len, reply })),
            None => break,
        }
        writer.write_all(&request.encode()).await?;
        writer.write_all(&data).await?;
        if submissions.is_empty() {
            writer.flush().await?;
        }
    }
    let goodbye = Request { flags: 0, command: Command::Disconnect, cookie: 0, offset: 0, len: 0 };
    writer.write_all(&goodbye.encode()).await?;
    writer.shutdown().await
}

async fn read_replies<S: AsyncRead>(mut reader: ReadHalf<S>, table: Table) {
    while let Ok(true) = read_reply(&mut reader, &table).await {}
    table.lock().take();
}

/// Reads and dispatches one reply. Returns false on a protocol violation.
async fn read_reply<S: AsyncRead>(reader: &mut ReadHalf<S>, table: &Table) -> std::io::Result<bool> {
    let mut header = [0; REPLY_LEN];
    reader.read_exact(&mut header).await?;
    let Some((errno, cookie)) = read_simple_reply(&header) else { return Ok(false) };
    let waiting = table.lock().as_mut().and_then(|waiting| waiting.remove(&cookie));
    let Some(Waiting { read_len, reply }) = waiting else { return Ok(false) };
    let result = if errno == 0 {
        let mut data = vec![0; read_len];
        reader.read_exact(&mut data).await?;
        Ok(data.into())
    } else {
        Err(cause(errno))
    };
    // The requester may have been dropped.
    drop(reply.send(result));
    Ok(true)
}

/// Converts an NBD error code: the inverse of [`errno::of`], as far as the code allows.
fn cause(errno: u32) -> Cause {
    let device = |sense| Cause::Device { status: Status::CheckCondition, sense };
    match errno {
        errno::EINVAL => Cause::Request("the device refuses the request".into()),
        errno::EPERM => Cause::ReadOnly,
        errno::ENOTSUP => Cause::NotSupported,
        errno::ESHUTDOWN => Cause::ClaimLost("the node that served the device has lost it".into()),
        errno::ENOSPC => device(Some(Sense::new(SenseKey::DataProtect, Asc::SPACE_ALLOCATION_FAILED))),
        _ => device(None),
    }
}

/// An NBD request with its payload.
type Part = (Request, Bytes);

fn parts(io: Io) -> Result<Vec<Part>, Cause> {
    let part = |kind, flags, offset, len: u64, data| {
        let most =
            if matches!(kind, Command::Read | Command::Write) { NBD_TRANSFER_LEN_MAX } else { u32::MAX };
        let len = u32::try_from(len).ok().filter(|len| *len <= most);
        let len = len.ok_or_else(|| Cause::Request("too long for one NBD request".into()))?;
        Ok((Request { flags, command: kind, cookie: 0, offset, len }, data))
    };
    let fua = |force| if force { command::FUA } else { 0 };
    let one = match io {
        Io::Read { offset, len } => part(Command::Read, 0, offset, len, Bytes::new()),
        Io::Write { offset, data, force_unit_access } => {
            part(Command::Write, fua(force_unit_access), offset, data.len() as u64, data)
        }
        Io::Flush => part(Command::Flush, 0, 0, 0, Bytes::new()),
        Io::WriteZeroes { offset, len, may_unmap, force_unit_access } => {
            let hole = if may_unmap { 0 } else { command::NO_HOLE };
            part(Command::WriteZeroes, fua(force_unit_access) | hole, offset, len, Bytes::new())
        }
        Io::Unmap { ranges } => {
            let trim = |range: std::ops::Range<u64>| {
                part(Command::Trim, 0, range.start, range.end.saturating_sub(range.start), Bytes::new())
            };
            return ranges.into_iter().map(trim).collect();
        }
        Io::CompareAndWrite { .. } => Err(Cause::NotSupported),
    };
    one.map(|part| vec![part])
}

impl BlockDevice for Remote {
    fn geometry(&self) -> Geometry {
        self.geometry.clone()
    }

    fn submit(&self, io: Io) -> Answer {
        let (request, queue) = (io.name(), self.queue.clone());
        Box::pin(async move {
            let error = |outcome, cause| IoError { request, outcome, cause };
            let gone = || {
                let reason = std::io::Error::from(std::io::ErrorKind::ConnectionAborted);
                error(Outcome::Unknown, Cause::Lost(Arc::new(reason)))
            };
            let mut data = Bytes::new();
            for (request, written) in parts(io).map_err(|cause| error(Outcome::NotDone, cause))? {
                let (reply, answer) = oneshot::channel();
                queue.send(Submission { request, data: written, reply }).await.map_err(|_| gone())?;
                data = answer.await.map_err(|_| gone())?.map_err(|cause| error(Outcome::Unknown, cause))?;
            }
            Ok(data)
        })
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }
}
