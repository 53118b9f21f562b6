//! Starts tasks and threads with their types erased. Tokio and `std` would otherwise compile their task code
//! again for every call site.

use std::any::Any;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::thread;

use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

/// Like tokio's `JoinHandle`: dropping it lets the task run on.
pub(crate) struct Task<T>(JoinHandle<Output>, PhantomData<fn() -> T>);

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(|output| match output.downcast() {
            Ok(output) => *output,
            Err(_) => unreachable!("a task's output has the type that it was spawned with"),
        })
    }
}

pub(crate) fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Task<T> {
    // Boxed first, because an async block would hold two copies of a future that it captures and awaits.
    let future = Box::pin(future);
    let erased: Pin<Box<dyn Future<Output = Output> + Send>> =
        Box::pin(async move { Box::new(future.await) as Output });
    Task(tokio::spawn(erased), PhantomData)
}

pub(super) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    let erased: Box<dyn FnOnce() -> Output + Send> = Box::new(move || Box::new(work()));
    Task(tokio::task::spawn_blocking(erased), PhantomData)
}

pub(super) fn spawn_thread(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<thread::JoinHandle<()>> {
    let erased: Box<dyn FnOnce() + Send> = Box::new(work);
    thread::Builder::new().name(name.into()).spawn(erased)
}
