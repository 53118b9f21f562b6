//! The event loops that run connections, their requests and short system calls on one thread.
//!
//! Waking another thread costs more than a write to the page cache. So a task can [`defer`] a blocking
//! [`Call`], which the loop makes itself between polls. Any call can hang, so each loop has a standby thread
//! that then takes it over (`watchdog`).
//!
//! The tasks run in the context of the server's tokio runtime, which provides their timers and runs what they
//! spawn.

mod event_loop;
mod socket;
mod sys;
#[cfg(test)]
mod tests;
mod watchdog;

use std::io;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::future::{AbortHandle, Abortable};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

pub(crate) use self::event_loop::{Call, defer};
use self::event_loop::{EventLoop, Shared};
pub(crate) use self::socket::Socket;
pub(crate) use self::watchdog::TICK;
use crate::limits::REACTORS_MAX;

/// A handle of an event loop.
#[derive(Clone, Debug)]
pub(crate) struct Reactor(Arc<Owner>);

/// Stops the loop when the last handle is dropped.
#[derive(Debug)]
struct Owner(Arc<Shared>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Reactor {
    fn start(runtime: Handle) -> io::Result<Self> {
        let shared = Shared::new(runtime)?;
        let reactor = Self(Arc::new(Owner(shared.clone())));
        watchdog::start(EventLoop::new(shared))?;
        Ok(reactor)
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.0.0
    }

    /// Starts `task` on the loop. The returned future ends with it, and cancels it when dropped.
    pub(crate) fn run<F>(&self, task: F) -> impl Future<Output = ()> + use<F>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        struct Cancel(AbortHandle);
        impl Drop for Cancel {
            fn drop(&mut self) {
                self.0.abort();
            }
        }
        let (abort, registration) = AbortHandle::new_pair();
        let (running, ended) = oneshot::channel::<()>();
        self.shared().spawn(Box::pin(async move {
            let _ = Abortable::new(task, registration).await;
            drop(running);
        }));
        let held = (self.clone(), Cancel(abort));
        async move {
            let _ = ended.await;
            drop(held);
        }
    }
}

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

    /// Adds a connection to the loop that has the fewest, or to a new one.
    pub(crate) fn register(&self, stream: std::net::TcpStream) -> io::Result<Socket> {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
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
