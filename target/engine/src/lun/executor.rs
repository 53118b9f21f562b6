//! Runs the requests of one session.
//!
//! All requests run in one async task on the event loop of the session's first connection, and start in order
//! of arrival. The task handles all ready completions before the connection sends the responses. The task
//! outlives the connections, so a request always runs to completion.

use std::pin::Pin;
use std::sync::OnceLock;
use std::task::Poll;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::backend::batch::Batch;
use crate::reactor::Reactor;
use crate::tasks;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A session's request executor. Its queue is bounded by the command window.
#[derive(Debug)]
pub(crate) struct Executor {
    reactor: Reactor,
    queue: OnceLock<UnboundedSender<Task>>,
}

impl Executor {
    pub(crate) const fn new(reactor: Reactor) -> Self {
        Self { reactor, queue: OnceLock::new() }
    }

    /// Starts `request`. Call it inside the runtime.
    pub(crate) fn start(&self, request: impl Future<Output = ()> + Send + 'static) {
        let sender = self.queue.get_or_init(|| {
            let (sender, receiver) = unbounded_channel();
            tasks::spawn(self.reactor.run(run(receiver)));
            sender
        });
        // Sending fails only when the runtime shuts down.
        drop(sender.send(Box::pin(request)));
    }
}

/// Polls the requests until the `Executor` is dropped and its last request has completed.
async fn run(mut incoming: UnboundedReceiver<Task>) {
    let mut tasks = FuturesUnordered::new();
    std::future::poll_fn(|context| {
        let _batch = Batch::begin();
        let is_closed = loop {
            match incoming.poll_recv(context) {
                Poll::Ready(Some(task)) => tasks.push(task),
                Poll::Ready(None) => break true,
                Poll::Pending => break false,
            }
        };
        while let Poll::Ready(Some(())) = tasks.poll_next_unpin(context) {}
        if is_closed && tasks.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
