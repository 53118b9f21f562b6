//! Event loops with calls that hang or panic.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::runtime::Handle;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A call that reports whether it ran on the event loop, and then runs `work`.
struct Probe {
    storage: u64,
    made: mpsc::Sender<bool>,
    work: Box<dyn FnOnce() + Send>,
}

impl Call for Probe {
    fn storage(&self) -> u64 {
        self.storage
    }

    fn run(self: Box<Self>, _: bool) {
        self.made.send(true).unwrap();
        (self.work)();
    }

    fn hand_over(self: Box<Self>) {
        self.made.send(false).unwrap();
    }
}

/// Defers a call from a task of the loop, and returns whether the call ran on the loop.
async fn makes(reactor: &Reactor, storage: u64, work: impl FnOnce() + Send + 'static) -> bool {
    let (made, result) = mpsc::channel();
    let task = reactor.run(async move { defer(Box::new(Probe { storage, made, work: Box::new(work) })) });
    tokio::time::timeout(TIMEOUT, task).await.expect("the loop is stuck");
    result.recv_timeout(TIMEOUT).unwrap()
}

async fn eventually_makes(reactor: &Reactor, storage: u64) -> bool {
    for _ in 0..3000 {
        if makes(reactor, storage, || ()).await {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    false
}

#[tokio::test]
async fn event_loop_serves_other_disks_while_one_disk_hangs() {
    let reactor = Reactor::start(Handle::current()).unwrap();
    let (release, released) = mpsc::channel::<()>();
    assert!(makes(&reactor, 1, move || assert!(released.recv().is_err())).await);
    assert!(eventually_makes(&reactor, 2).await);
    assert!(!makes(&reactor, 1, || ()).await);
    drop(release);
    assert!(eventually_makes(&reactor, 1).await);
}

#[tokio::test]
async fn panics_leave_the_loop_running() {
    let reactor = Reactor::start(Handle::current()).unwrap();
    assert!(makes(&reactor, 1, || panic!("a defect")).await);
    reactor.run(async { panic!("a defect") }).await;
    assert!(eventually_makes(&reactor, 1).await);
}

#[tokio::test]
async fn drop_cancels_task_and_stops_reactor_threads() {
    let reactor = Reactor::start(Handle::current()).unwrap();
    let (shared, (held, dropped)) = (Arc::downgrade(reactor.shared()), mpsc::channel::<()>());
    drop(reactor.run(async move {
        std::future::pending::<()>().await;
        drop(held);
    }));
    assert_eq!(dropped.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
    drop(reactor);
    assert!((0..30_000).any(|_| {
        std::thread::sleep(Duration::from_millis(1));
        shared.strong_count() == 0
    }));
}

#[test]
fn blocking_call_is_offloaded_when_there_is_no_event_loop() {
    let (made, result) = mpsc::channel();
    defer(Box::new(Probe { storage: 1, made, work: Box::new(|| ()) }));
    assert_eq!(result.try_recv(), Ok(false));
}
