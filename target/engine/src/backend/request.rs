//! A handle for awaiting a submitted request, and its counterpart with which the backend completes it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::sync::oneshot;

use crate::image::DiskError;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackendError {
    /// The storage reported an error.
    #[error(transparent)]
    Storage(#[from] DiskError),
    /// The backend dropped the request's [`Completer`], for example in a panic. The state of the storage is
    /// unknown.
    #[error("the backend abandoned the request")]
    Abandoned,
}

/// A submitted request. Await it for the result; dropping it does not cancel the request.
#[derive(Debug)]
#[must_use = "the request runs anyway, but its errors would go unnoticed"]
pub struct Request<T>(State<T>, Option<Arc<()>>);

#[derive(Debug)]
enum State<T> {
    Ready(Option<Result<T, DiskError>>),
    Pending(oneshot::Receiver<Result<T, DiskError>>),
}

/// Completes a [`Request`], from any thread.
#[derive(Debug)]
pub struct Completer<T>(oneshot::Sender<Result<T, DiskError>>);

impl<T> Request<T> {
    /// Creates a request that has already completed with `result`.
    pub const fn ready(result: Result<T, DiskError>) -> Self {
        Self(State::Ready(Some(result)), None)
    }

    /// A request that completes later.
    pub fn pending() -> (Completer<T>, Self) {
        let (sender, receiver) = oneshot::channel();
        (Completer(sender), Self(State::Pending(receiver), None))
    }

    /// Makes the request hold a clone of `counter`, whose reference count thus tracks the live requests.
    pub(super) fn counted_in(mut self, counter: &Arc<()>) -> Self {
        self.1 = Some(counter.clone());
        self
    }

    /// Blocks until the request completes.
    ///
    /// # Errors
    /// Fails if the storage reports an error or the backend drops the request.
    ///
    /// # Panics
    /// When called from an asynchronous task.
    pub fn wait(self) -> Result<T, BackendError> {
        flatten(match self.0 {
            State::Ready(result) => result,
            State::Pending(receiver) => receiver.blocking_recv().ok(),
        })
    }
}

fn flatten<T>(result: Option<Result<T, DiskError>>) -> Result<T, BackendError> {
    Ok(result.ok_or(BackendError::Abandoned)??)
}

impl<T> Completer<T> {
    /// Delivers the result.
    pub fn complete(self, result: Result<T, DiskError>) {
        // The submitter may have dropped the request.
        drop(self.0.send(result));
    }
}

impl<T: Unpin> Future for Request<T> {
    type Output = Result<T, BackendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            State::Ready(result) => Poll::Ready(flatten(result.take())),
            State::Pending(receiver) => Pin::new(receiver).poll(context).map(|result| flatten(result.ok())),
        }
    }
}
