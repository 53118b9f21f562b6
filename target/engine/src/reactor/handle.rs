//! Starts an event loop, and runs tasks on it.

use std::io;
use std::sync::Arc;

use futures_util::future::{AbortHandle, Abortable};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::event_loop::{EventLoop, Shared};
use super::watchdog;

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
    pub(super) fn start(runtime: Handle) -> io::Result<Self> {
        let shared = Shared::new(runtime)?;
        let reactor = Self(Arc::new(Owner(shared.clone())));
        watchdog::start(EventLoop::new(shared))?;
        Ok(reactor)
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.0.0
    }

    /// Starts `task` on the event loop. The returned future completes when the task does, and dropping the
    /// future cancels the task.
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
