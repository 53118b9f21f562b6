//! TCP sockets of an event loop. Only tasks of that loop may wait on them, so a readiness flag is never set
//! and cleared at the same time.

use std::future::poll_fn;
use std::io::{self, IoSlice, Write as _};
use std::net::TcpStream;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use bytes::BufMut;
use futures_util::task::AtomicWaker;
use rustc_hash::FxHashMap;
use rustix::event::epoll::{self, EventFlags};

use super::Reactor;

/// Consecutive commands of one socket at queue depth 1 after which no other work is expected.
const SERIAL_MIN: u32 = 4;

#[derive(Debug, Default)]
struct Readiness {
    is_readable: AtomicBool,
    is_writable: AtomicBool,
    /// The peer has closed its side, for which no further event comes.
    is_closed: AtomicBool,
    waker: AtomicWaker,
}

/// The sockets of one loop.
#[derive(Default)]
pub(super) struct Sockets {
    by_token: Mutex<FxHashMap<u64, Arc<Readiness>>>,
    last_token: AtomicU64,
    /// The socket that last had commands, and for how many of them it has been at queue depth 1.
    active: AtomicU64,
    serial: AtomicU32,
}

impl Sockets {
    fn lock(&self) -> MutexGuard<'_, FxHashMap<u64, Arc<Readiness>>> {
        self.by_token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn len(&self) -> usize {
        self.lock().len()
    }

    /// Whether the only active initiator waits for each response before it sends the next command.
    pub(super) fn is_serial(&self) -> bool {
        self.serial.load(Relaxed) >= SERIAL_MIN
    }

    pub(super) fn dispatch(&self, events: &[epoll::Event]) {
        let sockets = self.lock();
        for &epoll::Event { flags, data, .. } in events {
            let Some(socket) = sockets.get(&data.u64()) else { continue };
            let has_failed = flags.intersects(EventFlags::ERR | EventFlags::HUP);
            let is_closed = has_failed || flags.contains(EventFlags::RDHUP);
            socket.is_closed.fetch_or(is_closed, Relaxed);
            socket.is_readable.fetch_or(is_closed || flags.contains(EventFlags::IN), Relaxed);
            socket.is_writable.fetch_or(has_failed || flags.contains(EventFlags::OUT), Relaxed);
            socket.waker.wake();
        }
    }
}

/// A non-blocking socket. One task at a time may use it.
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
        let (token, readiness) = (shared.sockets.last_token.fetch_add(1, Relaxed) + 1, Arc::default());
        shared.sockets.lock().insert(token, Arc::clone(&readiness));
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

    /// Records that commands have arrived, and whether the initiator had no other command outstanding.
    pub(crate) fn record_commands(&self, is_serial: bool) {
        let Sockets { active, serial, .. } = &self.reactor.shared().sockets;
        let goes_on = active.swap(self.token, Relaxed) == self.token && is_serial;
        serial.store(if goes_on { serial.load(Relaxed).saturating_add(1) } else { 0 }, Relaxed);
    }

    /// Reads into `buffer`, and returns the count; zero at the end of the stream. Cancel safe.
    pub(crate) async fn read(&self, buffer: &mut impl BufMut) -> io::Result<usize> {
        let Readiness { is_readable, is_closed, waker, .. } = &*self.readiness;
        poll_fn(|context| {
            // A peer that never stops sending must not keep the loop from other work.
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
        self.reactor.shared().sockets.lock().remove(&self.token);
    }
}
