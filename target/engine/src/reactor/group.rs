//! Distributes a server's connections over its event loops.

use std::io;
use std::num::NonZeroUsize;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::handle::Reactor;
use super::socket::Socket;
use crate::limits::REACTORS_MAX;

/// The event loops of a server: up to one per core.
#[derive(Debug)]
pub(crate) struct Reactors {
    first: Reactor,
    others: Mutex<Vec<Reactor>>,
    most: usize,
}

impl Reactors {
    /// Starts the first loop, so that logins never depend on starting a thread.
    pub(crate) fn start() -> io::Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let first = Reactor::start(Handle::current())?;
        Ok(Self { first, others: Mutex::default(), most: cores.min(REACTORS_MAX) })
    }

    pub(crate) const fn most(&self) -> usize {
        self.most
    }

    /// Adds a connection to the event loop with the fewest connections. If every loop has a connection,
    /// starts a new loop for it where possible.
    pub(crate) fn register(&self, stream: std::net::TcpStream) -> io::Result<Socket> {
        let mut others = self.others.lock();
        let least = others.iter().fold(&self.first, |least, other| {
            if other.shared().sockets.len() < least.shared().sockets.len() { other } else { least }
        });
        let mut chosen = least.clone();
        if chosen.shared().sockets.len() > 0
            && others.len() + 1 < self.most
            && let Ok(new) = Reactor::start(self.first.shared().runtime.clone())
        {
            others.push(new.clone());
            chosen = new;
        }
        Socket::new(stream, chosen)
    }
}
