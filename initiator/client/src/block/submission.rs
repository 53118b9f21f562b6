//! Sends an I/O request to the task that implements a block device.

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use super::{Answer, Cause, IoError, Outcome};
use crate::iscsi::engine::Pending;

/// Sends `message` to `queue`; `request` names the I/O operation in errors. If the queue has space, the
/// message is sent immediately, which preserves the order of calls. Otherwise it is sent when the returned
/// future is polled.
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
