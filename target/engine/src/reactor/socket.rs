//! A TCP socket on an event loop.

use std::future::poll_fn;
use std::io::{self, IoSlice, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

use bytes::BufMut;
use rustix::event::epoll::{self, EventFlags};

use super::handle::Reactor;
use super::readiness::Readiness;

/// A non-blocking socket. Only tasks on its event loop may use it, one at a time.
#[derive(Debug)]
pub(crate) struct Socket {
    stream: TcpStream,
    reactor: Reactor,
    token: u64,
    readiness: Arc<Readiness>,
    /// The last poll of a read succeeded.
    has_read: AtomicBool,
}

impl Socket {
    pub(super) fn new(stream: TcpStream, reactor: Reactor) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let shared = reactor.shared().clone();
        let (token, readiness) = shared.sockets.add();
        let socket = Self { stream, reactor, token, readiness, has_read: AtomicBool::new(false) };
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&shared.epoll, &socket.stream, epoll::EventData::new_u64(token), flags)?;
        Ok(socket)
    }

    pub(crate) const fn stream(&self) -> &TcpStream {
        &self.stream
    }

    pub(crate) const fn reactor(&self) -> &Reactor {
        &self.reactor
    }

    /// Whether the peer has closed its side, even if data is left to read.
    pub(crate) fn has_hung_up(&self) -> bool {
        self.readiness.is_closed.load(Relaxed)
    }

    /// Records that commands have arrived, and whether the initiator had no other command outstanding.
    pub(crate) fn record_commands(&self, is_serial: bool) {
        self.reactor.shared().sockets.record_commands(self.token, is_serial);
    }

    /// Reads into `buffer`, and returns the count; zero at the end of the stream. Cancel safe.
    pub(crate) async fn read(&self, buffer: &mut impl BufMut) -> io::Result<usize> {
        let Readiness { is_readable, is_closed, waker, .. } = &*self.readiness;
        poll_fn(|context| {
            // Yield between reads, so that a peer that never stops sending cannot starve the loop's other
            // tasks.
            if self.has_read.swap(false, Relaxed) && is_readable.load(Relaxed) {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            while is_readable.load(Relaxed) {
                let room = buffer.chunk_mut().len();
                match super::sys::receive(&self.stream, buffer) {
                    Ok(count) => {
                        // A short read has emptied the socket (epoll(7), "Questions and answers").
                        is_readable.store(count == room || count == 0 || is_closed.load(Relaxed), Relaxed);
                        self.has_read.store(true, Relaxed);
                        return Poll::Ready(Ok(count));
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        is_readable.store(false, Relaxed)
                    }
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Poll::Ready(Err(error)),
                }
            }
            waker.register(context.waker());
            Poll::Pending
        })
        .await
    }

    /// Writes as much as the socket takes. After `WouldBlock`, wait for [`Socket::writable`].
    pub(crate) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let is_writable = &self.readiness.is_writable;
        if !is_writable.load(Relaxed) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let written = (&self.stream).write_vectored(slices);
        written.inspect_err(|error| is_writable.store(error.kind() != io::ErrorKind::WouldBlock, Relaxed))
    }

    pub(crate) async fn writable(&self) {
        poll_fn(|context| {
            if self.readiness.is_writable.load(Relaxed) {
                return Poll::Ready(());
            }
            self.readiness.waker.register(context.waker());
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.reactor.shared().sockets.remove(self.token);
    }
}
