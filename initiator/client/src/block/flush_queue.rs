//! Serialises flushes when several callers share a device.
//!
//! A device reports lost writes to one flush only. This queue therefore lets no flush succeed while an
//! earlier flush may still report a loss. A flush continues even if its caller drops the future, so that its
//! result is never lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::Mutex;

use super::{Answer, IoError};

#[derive(Default)]
pub(crate) struct FlushQueue {
    started: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    running: Option<Answer>,
    /// The error of the last flush that completed.
    error: Option<IoError>,
}

impl FlushQueue {
    /// Waits for a device flush that begins after this call, and returns its result. Calls `start` to submit
    /// that flush, unless a concurrent caller has already submitted one.
    pub(crate) fn flush(self: &Arc<Self>, start: impl FnOnce() -> Answer + Send + 'static) -> Answer {
        let (queue, before) = (self.clone(), self.started.load(Ordering::SeqCst));
        Box::pin(async move {
            let mut state = queue.state.lock().await;
            state.finish().await;
            if queue.started.load(Ordering::SeqCst) == before {
                queue.started.fetch_add(1, Ordering::SeqCst);
                state.running = Some(start());
                state.finish().await;
            }
            state.error.clone().map_or_else(|| Ok(Bytes::new()), Err)
        })
    }
}

impl State {
    async fn finish(&mut self) {
        if let Some(flush) = &mut self.running {
            self.error = flush.await.err();
            self.running = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use tokio::sync::oneshot;

    use super::*;

    /// Requests a flush. Returns its future, and a sender with which the test completes the simulated device
    /// flush, if the queue issues one for this request.
    fn flush(queue: &Arc<FlushQueue>) -> (Answer, oneshot::Sender<()>) {
        let (complete, completed) = oneshot::channel();
        (queue.flush(|| Box::pin(async { Ok(completed.await.map(|()| Bytes::new()).unwrap()) })), complete)
    }

    async fn is_pending(flush: &mut Answer) -> bool {
        poll_fn(|context| Poll::Ready(flush.as_mut().poll(context).is_pending())).await
    }

    #[tokio::test]
    async fn flushes_requested_during_a_flush_are_merged_into_one() {
        let queue = Arc::default();
        let (mut first, complete_first) = flush(&queue);
        assert!(is_pending(&mut first).await);
        let ((mut second, complete_second), (third, _unused)) = (flush(&queue), flush(&queue));
        complete_first.send(()).unwrap();
        first.await.unwrap();
        assert!(is_pending(&mut second).await);
        let (mut late, _never) = flush(&queue);
        complete_second.send(()).unwrap();
        second.await.unwrap();
        third.await.unwrap();
        assert!(is_pending(&mut late).await);
    }

    #[tokio::test]
    async fn flush_continues_after_its_future_is_dropped() {
        let queue = Arc::default();
        let (mut first, complete_first) = flush(&queue);
        assert!(is_pending(&mut first).await);
        drop(first);
        let (mut second, complete_second) = flush(&queue);
        complete_second.send(()).unwrap();
        assert!(is_pending(&mut second).await);
        complete_first.send(()).unwrap();
        second.await.unwrap();
    }
}
