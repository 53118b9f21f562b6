//! Tasks, threads and channels with their types erased. Tokio and `std` would otherwise compile tens of
//! kilobytes for every call site. Each costs an allocation or two, so they are not for every command.

use std::any::Any;
use std::cell::Cell;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

fn restore<T: 'static>(output: Output) -> T {
    match output.downcast() {
        Ok(output) => *output,
        Err(_) => unreachable!("a task or channel is created with the type of its values"),
    }
}

/// For the `spawn` methods of tokio's other types.
pub fn boxed(future: impl Future<Output = ()> + Send + 'static) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(future)
}

/// Like tokio's `JoinHandle`: dropping it lets the task run on.
pub struct Task<T>(JoinHandle<Output>, PhantomData<fn() -> T>);

impl<T> Task<T> {
    pub fn abort(&self) {
        self.0.abort();
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(restore)
    }
}

pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Task<T> {
    // Boxed first, because an async block would hold two copies of a future that it captures and awaits.
    let future = Box::pin(future);
    let erased: Pin<Box<dyn Future<Output = Output> + Send>> =
        Box::pin(async move { Box::new(future.await) as Output });
    Task(tokio::spawn(erased), PhantomData)
}

pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    let erased: Box<dyn FnOnce() -> Output + Send> = Box::new(move || Box::new(work()));
    Task(tokio::task::spawn_blocking(erased), PhantomData)
}

pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<thread::JoinHandle<()>> {
    let erased: Box<dyn FnOnce() + Send> = Box::new(work);
    thread::Builder::new().name(name.into()).spawn(erased)
}

thread_local! {
    static IS_TRANSIENT: Cell<bool> = const { Cell::new(false) };
}

/// Declares the calling thread one of many that end with one operation. The program's allocator gives those no
/// heap of their own.
pub fn mark_transient() {
    IS_TRANSIENT.set(true);
}

#[inline]
pub fn is_transient() -> bool {
    IS_TRANSIENT.get()
}

/// Like [`spawn_blocking`], whose threads never end, but on a transient thread if one can be started. The result
/// is an error if `work` has panicked.
pub fn spawn_transient<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    let (done, result) = oneshot::channel();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(done.send(work())));
    // A failed spawn drops its closure, so the work is passed afterwards.
    let (runtime, (sender, receiver)) = (Handle::current(), mpsc::channel::<Box<dyn FnOnce() + Send>>());
    let run = move || {
        mark_transient();
        let _entered = runtime.enter();
        receiver.into_iter().for_each(|work| work());
    };
    match spawn_thread("change", run) {
        Ok(_) => drop(sender.send(work)),
        Err(_) => drop(spawn_blocking(work)),
    }
    result
}

/// An unbounded channel between threads, for results that the receiver awaits with a timeout.
pub fn channel<T: Send + 'static>() -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    (Sender(sender, PhantomData), Receiver(receiver, PhantomData))
}

pub struct Sender<T>(mpsc::Sender<Output>, PhantomData<fn(T)>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

impl<T: Send + 'static> Sender<T> {
    /// Drops `value` if the receiver has given up.
    pub fn send(&self, value: T) {
        drop(self.0.send(Box::new(value)));
    }
}

pub struct Receiver<T>(mpsc::Receiver<Output>, PhantomData<fn() -> T>);

impl<T: 'static> Receiver<T> {
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        self.0.recv_timeout(timeout).map(restore)
    }
}
