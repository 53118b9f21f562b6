//! Starts tasks with their futures boxed. Tokio would otherwise compile its task code again for every call
//! site. That costs an allocation, so it is not for every request.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// For `JoinSet::spawn`.
pub fn boxed<T>(future: impl Future<Output = T> + Send + 'static) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(future)
}

pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}
