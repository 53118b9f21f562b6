//! A disk with a position, and the rules for its end that the blocking API shares.

use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::task::JoinHandle;

use super::error::require_runtime;
use super::{Disk, Error};

/// A [`Disk`] as a file of fixed size, with tokio's `AsyncRead`, `AsyncWrite` and `AsyncSeek`. [`Disk::file`]
/// creates it.
///
/// A write returns once the target has the data. `flush` and `shutdown` make it durable. Reads stop at the end of
/// the disk, and a write there fails with [`StorageFull`](io::ErrorKind::StorageFull). A write that is cancelled
/// may still reach the disk, but does not move the position.
#[derive(Debug)]
pub struct DiskFile {
    disk: Arc<Disk>,
    position: u64,
    running: Option<Running>,
}

/// A request runs in a task, because a caller that stops polling it must not hold up the disk's other handles.
#[derive(Debug)]
struct Running {
    request: Request<Bytes>,
    task: JoinHandle<Result<Bytes, Error>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request<Data> {
    Read { offset: u64, len: u64 },
    Write { offset: u64, data: Data },
    Flush,
}

impl Request<&[u8]> {
    fn copied(self) -> Request<Bytes> {
        match self {
            Self::Read { offset, len } => Request::Read { offset, len },
            Self::Write { offset, data } => Request::Write { offset, data: Bytes::copy_from_slice(data) },
            Self::Flush => Request::Flush,
        }
    }
}

impl Request<Bytes> {
    fn borrowed(&self) -> Request<&[u8]> {
        match *self {
            Self::Read { offset, len } => Request::Read { offset, len },
            Self::Write { offset, ref data } => Request::Write { offset, data },
            Self::Flush => Request::Flush,
        }
    }

    async fn run(self, disk: Arc<Disk>) -> Result<Bytes, Error> {
        match self {
            Self::Read { offset, len } => return disk.read(offset, len).await,
            Self::Write { offset, data } => disk.write(offset, data).await?,
            Self::Flush => disk.flush().await?,
        }
        Ok(Bytes::new())
    }
}

impl DiskFile {
    pub(super) fn new(disk: Disk) -> Self {
        Self { disk: Arc::new(disk), position: 0, running: None }
    }

    /// The disk, for requests at an offset.
    #[must_use]
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Runs `request`, after any other request that the caller has stopped waiting for.
    fn poll_request(
        &mut self,
        context: &mut Context<'_>,
        request: Request<&[u8]>,
    ) -> Poll<io::Result<Bytes>> {
        loop {
            let Some(running) = &mut self.running else {
                require_runtime()?;
                let request = request.copied();
                let task = tokio::spawn(request.clone().run(self.disk.clone()));
                self.running = Some(Running { request, task });
                continue;
            };
            let joined = ready!(Pin::new(&mut running.task).poll(context));
            let is_wanted = running.request.borrowed() == request;
            self.running = None;
            // Report the error of a cancelled request too: that of a flush can be the only news of lost writes.
            let data = joined??;
            if is_wanted {
                return Poll::Ready(Ok(data));
            }
        }
    }
}

impl AsyncRead for DiskFile {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let offset = self.position;
        let len = readable_len(&self.disk, offset, buffer.remaining()) as u64;
        if len > 0 {
            let data = ready!(self.poll_request(context, Request::Read { offset, len }))?;
            buffer.put_slice(&data);
            self.position += len;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for DiskFile {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let offset = self.position;
        let len = writable_len(&self.disk, offset, data.len())?;
        if len > 0 {
            ready!(self.poll_request(context, Request::Write { offset, data: &data[..len] }))?;
            self.position += len as u64;
        }
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_request(context, Request::Flush).map_ok(drop)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}

impl AsyncSeek for DiskFile {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        self.position = seek(&self.disk, self.position, to)?;
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}

/// How many of `len` bytes at `offset` lie within the disk.
pub(super) fn readable_len(disk: &Disk, offset: u64, len: usize) -> usize {
    let left = disk.size().saturating_sub(offset);
    usize::try_from(left).unwrap_or(usize::MAX).min(len)
}

/// As on a block device of Linux, a write across the end is short, and one at the end finds no space.
pub(super) fn writable_len(disk: &Disk, offset: u64, len: usize) -> io::Result<usize> {
    let writable = readable_len(disk, offset, len);
    if writable == 0 && len > 0 {
        let message = format!("cannot write at {offset}, because the disk has {} bytes", disk.size());
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(writable)
}

/// The position after a seek. As in a file, it may lie beyond the end.
pub(super) fn seek(disk: &Disk, position: u64, to: SeekFrom) -> io::Result<u64> {
    let position = match to {
        SeekFrom::Start(offset) => Some(offset),
        SeekFrom::Current(distance) => position.checked_add_signed(distance),
        SeekFrom::End(distance) => disk.size().checked_add_signed(distance),
    };
    position
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the position is negative or too large"))
}
