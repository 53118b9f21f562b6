//! The transmission phase of one client, in batches.
//!
//! One task receives the requests, waits for all of them, and sends the replies. It submits every request that
//! a receive call has returned before the device's task runs, and sends all replies that are ready in one call.

use std::collections::VecDeque;
use std::future::pending;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::time::Duration;

use bytes::buf::Chain;
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use smallvec::SmallVec;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::export::Export;
use super::job::Job;
use super::negotiation::Negotiated;
use super::wire::{Command, REQUEST_LEN, Request};
use crate::iscsi::engine::{BusyPoll, is_single_threaded};
use crate::limits::{NBD_BYTES_MAX, NBD_REQUESTS_MAX, NBD_TRANSFER_LEN_MAX};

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

/// Serves requests until the client disconnects or `end` is cancelled, and completes those that it has accepted.
pub(super) async fn transmit(
    reader: impl AsyncBufRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    export: &Export,
    negotiated: Negotiated,
    end: &CancellationToken,
    reply_timeout: Duration,
) -> Result<(), ConnectionError> {
    let mut requests = Requests { reader, header: [0; REQUEST_LEN], received: 0, payload: Vec::new() };
    let mut replies = Replies::default();
    let mut jobs = FuturesUnordered::new();
    let mut ended = pin!(end.cancelled());
    let mut result = None;
    let mut busy_poll = BusyPoll::default();
    let mut was_alone = false;
    while result.is_none() || !jobs.is_empty() {
        let accepts = result.is_none() && replies.owed < NBD_REQUESTS_MAX;
        let room = NBD_BYTES_MAX - replies.owed_bytes;
        // A client that waits for each reply sends its next request sooner than this thread could wake.
        let polls = was_alone && replies.owed == 0 && is_single_threaded() && busy_poll.is_due();
        let next = async {
            if polls && let Some(next) = busy_poll.run(|| requests.next(room).now_or_never()).await {
                return next;
            }
            requests.next(room).await
        };
        // Send before accepting more, and accept nothing once that fails. Writes left in a dead client's socket
        // could overwrite the next client's newer data.
        tokio::select! {
            biased;
            Some(reply) = jobs.next() => replies.queue.push_back(reply),
            () = replies.send(&mut writer), if replies.has_output() => {}
            () = &mut ended, if result.is_none() => result = Some(Ok(())),
            next = next, if accepts => match next {
                Ok((request, _)) if request.command == Command::Disconnect => result = Some(Ok(())),
                Ok(_) if replies.has_failed => result = Some(Err(io::Error::from(io::ErrorKind::BrokenPipe).into())),
                Ok((request, data)) => {
                    let cost = cost(&request);
                    was_alone = replies.owed == 0;
                    replies.owed += 1;
                    replies.owed_bytes += cost;
                    jobs.push(async move {
                        let (head, data) = Job { export, negotiated, request, data }.run().await;
                        Reply { bytes: head.chain(data), cost }
                    });
                }
                Err(error) => result = Some(Err(error)),
            },
        }
    }
    let rest = async {
        while replies.has_output() {
            replies.send(&mut writer).await;
        }
        writer.shutdown().await
    };
    // Limit the wait, so that a client that does not read its replies cannot block shutdown.
    drop(timeout(reply_timeout, rest).await);
    result.unwrap_or(Ok(()))
}

/// The bytes that a request or its reply keeps in memory. An oversized request is refused, and keeps none.
fn cost(request: &Request) -> u32 {
    let has_data = matches!(request.command, Command::Read | Command::Write);
    if has_data && request.len <= NBD_TRANSFER_LEN_MAX { request.len } else { 0 }
}

/// The receiving half, with the request that is partly received.
struct Requests<R> {
    reader: R,
    header: [u8; REQUEST_LEN],
    /// Bytes of the header and payload so far.
    received: usize,
    /// Has an allocation of its own, because a claim keeps it until the next flush.
    payload: Vec<u8>,
}

impl<R: AsyncBufRead + Unpin> Requests<R> {
    /// Receives the next request and its payload. Never returns if it costs more than `room`. Cancel-safe.
    async fn next(&mut self, room: u32) -> Result<(Request, Bytes), ConnectionError> {
        while self.received < REQUEST_LEN {
            self.received += before_end(self.reader.read(&mut self.header[self.received..]).await?)?;
        }
        let request = Request::decode(&self.header)
            .ok_or(ConnectionError::Protocol("bad magic number in a request"))?;
        if cost(&request) > room {
            return pending().await;
        }
        let len = if request.command == Command::Write { request.len as usize } else { 0 };
        while let missing @ 1.. = len - (self.received - REQUEST_LEN) {
            self.received += before_end(if request.len > NBD_TRANSFER_LEN_MAX {
                let skipped = self.reader.fill_buf().await?.len().min(missing);
                self.reader.consume(skipped);
                skipped
            } else {
                self.payload.reserve_exact(missing);
                self.reader.read_buf(&mut (&mut self.payload).limit(missing)).await?
            })?;
        }
        self.received = 0;
        Ok((request, std::mem::take(&mut self.payload).into()))
    }
}

/// Fails if a read has returned no bytes.
fn before_end(received: usize) -> io::Result<usize> {
    if received == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(received) }
}

/// The part of a reply's header and data that has not been sent.
struct Reply {
    bytes: Chain<Bytes, Bytes>,
    cost: u32,
}

/// The sending half.
#[derive(Default)]
struct Replies {
    queue: VecDeque<Reply>,
    /// The accepted requests whose replies have not been sent, and their cost.
    owed: u32,
    owed_bytes: u32,
    needs_flush: bool,
    has_failed: bool,
}

impl Replies {
    fn has_output(&self) -> bool {
        self.needs_flush || !self.queue.is_empty()
    }

    /// Sends as much as the socket accepts in one call, or discards the replies if it fails. Cancel-safe.
    async fn send(&mut self, writer: &mut (impl AsyncWrite + Unpin)) {
        let sent = async {
            if !self.queue.is_empty() {
                let parts =
                    self.queue.iter().flat_map(|reply| [reply.bytes.first_ref(), reply.bytes.last_ref()]);
                let slices: SmallVec<_, 8> =
                    parts.filter(|part| !part.is_empty()).map(|part| IoSlice::new(part)).collect();
                let written = writer.write_vectored(&slices).await?;
                drop(slices);
                if written == 0 {
                    return Err(io::Error::from(io::ErrorKind::WriteZero));
                }
                self.advance(written);
            }
            if self.queue.is_empty() {
                writer.flush().await?;
                self.needs_flush = false;
            }
            Ok(())
        };
        if let Err(error) = sent.await {
            debug!(%error, "an NBD client is not reading its replies");
            self.advance(usize::MAX);
            self.needs_flush = false;
            self.has_failed = true;
        }
    }

    fn advance(&mut self, mut written: usize) {
        self.needs_flush = true;
        while let Some(reply) = self.queue.front_mut() {
            let len = reply.bytes.remaining();
            if written < len {
                return reply.bytes.advance(written);
            }
            written -= len;
            self.owed -= 1;
            self.owed_bytes -= reply.cost;
            self.queue.pop_front();
        }
    }
}
