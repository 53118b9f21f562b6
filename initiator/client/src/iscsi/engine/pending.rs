//! Helpers for requests to a task, including a reply future that notifies the task when it is dropped.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

/// Closes and drains the channel of a task that is exiting. Dropping the receiver is not enough: a message
/// sent at that moment would stay in the channel while any sender exists, and its caller would hang.
pub(crate) async fn close_and_drain<T>(asked: &mut mpsc::Receiver<T>) {
    asked.close();
    while asked.recv().await.is_some() {}
}

/// Whether the runtime runs its tasks on one thread. Otherwise a task that yields may wake an idle thread,
/// which costs more than a whole command.
pub(crate) fn is_single_threaded() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.metrics().num_workers() == 1)
}

/// Yields to the callers whose requests have just completed. They usually submit their next requests
/// immediately, and those are then sent in one batch. A single caller is not worth waking a thread.
pub(crate) async fn yield_to_callers(completed: usize) {
    if completed > 1 || completed == 1 && is_single_threaded() {
        yield_to_ready().await;
    }
}

async fn yield_to_ready() {
    let mut passed = false;
    poll_fn(|context| {
        if std::mem::replace(&mut passed, true) {
            return Poll::Ready(());
        }
        // Wake this task directly, because `tokio::task::yield_now` would make the runtime poll for I/O
        // first.
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// A reply future that calls `abandon` if it is dropped before the reply arrives.
pub(crate) struct Pending<T, F: FnOnce()> {
    answer: oneshot::Receiver<T>,
    abandon: Option<F>,
}

impl<T, F: FnOnce()> Pending<T, F> {
    pub(crate) const fn new(answer: oneshot::Receiver<T>, abandon: F) -> Self {
        Self { answer, abandon: Some(abandon) }
    }
}

impl<T, F: FnOnce() + Unpin> Future for Pending<T, F> {
    type Output = Result<T, oneshot::error::RecvError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = ready!(Pin::new(&mut self.answer).poll(context));
        self.abandon = None;
        Poll::Ready(answer)
    }
}

impl<T, F: FnOnce()> Drop for Pending<T, F> {
    fn drop(&mut self) {
        if let Some(abandon) = self.abandon.take() {
            // Close the reply channel first, so that the task skips the request if it has not started it.
            self.answer.close();
            abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn yielding_lets_a_woken_task_run_first() {
        let (reply, answer) = oneshot::channel();
        let (asks, mut asked) = mpsc::channel(1);
        tokio::spawn(async move {
            answer.await.unwrap();
            asks.send(()).await.unwrap();
        });
        tokio::task::yield_now().await;
        reply.send(()).unwrap();
        assert!(asked.try_recv().is_err(), "the control");
        yield_to_callers(1).await;
        asked.try_recv().unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_a_batch_is_worth_a_yield_among_threads() {
        let mut context = Context::from_waker(std::task::Waker::noop());
        let yields = |completed| std::pin::pin!(yield_to_callers(completed)).poll(&mut context).is_pending();
        assert_eq!([0, 1, 2].map(yields), [false, false, true]);
    }

    #[tokio::test]
    async fn request_to_an_exiting_task_fails_instead_of_hanging() {
        for lets_go in [true, false] {
            let (asks, mut asked) = mpsc::channel(1);
            let place = asks.reserve().await.unwrap();
            let (reply, mut answer) = oneshot::channel::<()>();
            let ended = tokio::spawn(async move {
                if lets_go {
                    close_and_drain(&mut asked).await;
                }
            });
            tokio::task::yield_now().await;
            place.send(reply);
            ended.await.unwrap();
            // Without `close_and_drain`, the reply channel is expected to stay open. If a future tokio
            // version closes it anyway, this assertion fails and the workaround can be removed.
            assert_eq!(answer.try_recv() == Err(oneshot::error::TryRecvError::Closed), lets_go);
        }
    }
}
