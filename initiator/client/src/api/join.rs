//! Awaits one future for each disk. A crate for this would add several to the library's few dependencies.

use std::convert::Infallible;
use std::future::poll_fn;
use std::task::Poll;

/// Runs the futures concurrently, and returns their outputs in order.
pub(super) fn join_all<F: Future>(
    futures: impl IntoIterator<Item = F>,
) -> impl Future<Output = Vec<F::Output>> {
    let futures: Vec<_> = futures.into_iter().map(infallible).collect();
    async {
        let Ok(outputs) = try_join_all(futures).await;
        outputs
    }
}

async fn infallible<F: Future>(future: F) -> Result<F::Output, Infallible> {
    Ok(future.await)
}

/// Like [`join_all`], but drops the other futures at the first error.
pub(super) fn try_join_all<T, E, F>(
    futures: impl IntoIterator<Item = F>,
) -> impl Future<Output = Result<Vec<T>, E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut slots: Vec<_> = futures.into_iter().map(|future| (Box::pin(future), None)).collect();
    poll_fn(move |context| {
        for (future, output) in slots.iter_mut().filter(|(_, output)| output.is_none()) {
            if let Poll::Ready(value) = future.as_mut().poll(context)? {
                *output = Some(value);
            }
        }
        if slots.iter().any(|(_, output)| output.is_none()) {
            return Poll::Pending;
        }
        Poll::Ready(Ok(slots.drain(..).filter_map(|(_, output)| output).collect()))
    })
}
