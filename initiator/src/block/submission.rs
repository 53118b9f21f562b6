//! Passes a request to a provider's task.

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use super::{Answer, Cause, IoError, Outcome};
use crate::iscsi::engine::Pending;

/// Sends `message` for the request named `request`. It is sent immediately if the queue has space, to
/// keep the order of the calls, and otherwise when the future is polled.
pub(crate) fn submit<A, F>(
    queue: &mpsc::Sender<A>,
    request: &'static str,
    message: A,
    pending: Pending<Result<Bytes, IoError>, F>,
) -> Answer
where
    A: Send + 'static,
    F: FnOnce() + Unpin + Send + 'static,
{
    let late = match queue.try_send(message) {
        Ok(()) => None,
        Err(TrySendError::Full(message) | TrySendError::Closed(message)) => Some((queue.clone(), message)),
    };
    Box::pin(async move {
        let closed = || Err(IoError { request, outcome: Outcome::NotDone, cause: Cause::Closed });
        if let Some((queue, message)) = late
            && queue.send(message).await.is_err()
        {
            return closed();
        }
        pending.await.unwrap_or_else(|_| closed())
    })
}
