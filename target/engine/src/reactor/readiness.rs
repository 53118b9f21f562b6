//! The readiness flags of an event loop's sockets. Only the loop's own tasks wait on these sockets, so a flag
//! is never set and cleared concurrently.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use rustix::event::epoll::{self, EventFlags};

/// After this many consecutive commands at queue depth 1 from one socket, the loop expects no concurrent
/// work.
const SERIAL_MIN: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Readiness {
    pub(super) is_readable: AtomicBool,
    pub(super) is_writable: AtomicBool,
    /// The peer has closed its side. This is remembered because no further event will report it.
    pub(super) is_closed: AtomicBool,
    pub(super) waker: AtomicWaker,
}

/// The sockets of one loop.
#[derive(Default)]
pub(super) struct Sockets {
    by_token: Mutex<FxHashMap<u64, Arc<Readiness>>>,
    last_token: AtomicU64,
    /// `active` is the token of the socket that last received commands. `serial` counts that socket's
    /// consecutive commands at queue depth 1.
    active: AtomicU64,
    serial: AtomicU32,
}

impl Sockets {
    /// Allocates the epoll token and the readiness flags for a new socket. Tokens start at 1.
    pub(super) fn add(&self) -> (u64, Arc<Readiness>) {
        let (token, readiness) = (self.last_token.fetch_add(1, Relaxed) + 1, Arc::default());
        self.by_token.lock().insert(token, Arc::clone(&readiness));
        (token, readiness)
    }

    pub(super) fn remove(&self, token: u64) {
        self.by_token.lock().remove(&token);
    }

    pub(super) fn record_commands(&self, token: u64, is_serial: bool) {
        let goes_on = self.active.swap(token, Relaxed) == token && is_serial;
        self.serial.store(if goes_on { self.serial.load(Relaxed).saturating_add(1) } else { 0 }, Relaxed);
    }

    pub(super) fn len(&self) -> usize {
        self.by_token.lock().len()
    }

    /// Whether the only active initiator waits for each response before it sends the next command.
    pub(super) fn is_serial(&self) -> bool {
        self.serial.load(Relaxed) >= SERIAL_MIN
    }

    pub(super) fn dispatch(&self, events: &[epoll::Event]) {
        let sockets = self.by_token.lock();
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
