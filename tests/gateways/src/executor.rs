//! Runs tasks in the order of a simulated clock. Times are in microseconds.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

pub(crate) const MS: u64 = 1000;
pub(crate) const SECOND: u64 = 1000 * MS;

/// The tasks of a process stop while it is paused, and end when it is killed.
#[derive(Default)]
pub(crate) struct Process {
    pub(crate) killed: Cell<bool>,
    pub(crate) paused_until: Cell<u64>,
}

struct Task {
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    process: Option<Rc<Process>>,
    /// Identifies the task's current entry in the queue. Entries with another ticket are stale.
    ticket: u64,
    /// The task waits for a request that has already left its process, so it continues even if the process is
    /// paused or killed.
    is_remote: bool,
}

/// Wakes one task. A wake-up that comes before the wait is not lost.
#[derive(Default)]
pub(crate) struct Wakeup {
    is_woken: Cell<bool>,
    waiter: Cell<Option<usize>>,
}

#[derive(Default)]
pub(crate) struct Executor {
    now: Cell<u64>,
    tasks: RefCell<Vec<Task>>,
    /// The scheduled wake-ups as (time, ticket, task index), earliest first.
    queue: RefCell<BinaryHeap<Reverse<(u64, u64, usize)>>>,
    tickets: Cell<u64>,
    current: Cell<usize>,
    is_stopped: Cell<bool>,
}

impl Executor {
    pub(crate) fn now(&self) -> u64 {
        self.now.get()
    }

    pub(crate) fn spawn(&self, process: Option<&Rc<Process>>, future: impl Future<Output = ()> + 'static) {
        let task =
            Task { future: Some(Box::pin(future)), process: process.cloned(), ticket: 0, is_remote: false };
        self.tasks.borrow_mut().push(task);
        let number = self.tasks.borrow().len() - 1;
        self.schedule(number, self.now(), false);
    }

    fn schedule(&self, number: usize, time: u64, is_remote: bool) {
        self.tickets.set(self.tickets.get() + 1);
        let task = &mut self.tasks.borrow_mut()[number];
        (task.ticket, task.is_remote) = (self.tickets.get(), is_remote);
        self.queue.borrow_mut().push(Reverse((time, task.ticket, number)));
    }

    async fn suspend(&self, time: u64, is_remote: bool) {
        self.schedule(self.current.get(), self.now() + time, is_remote);
        let mut has_slept = false;
        std::future::poll_fn(|_| {
            if std::mem::replace(&mut has_slept, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    pub(crate) async fn sleep(&self, time: u64) {
        self.suspend(time, false).await;
    }

    /// Waits for `time` spent in the network or in Ceph. The wait ends even if the process is paused or
    /// killed.
    pub(crate) async fn travel(&self, time: u64) {
        self.suspend(time, true).await;
    }

    /// Polls at growing intervals.
    pub(crate) async fn until(&self, holds: impl Fn() -> bool) {
        let mut pause = MS;
        while !holds() {
            self.sleep(pause).await;
            pause = (pause * 2).min(200 * MS);
        }
    }

    pub(crate) async fn wait(&self, wakeup: &Wakeup, limit: u64) {
        wakeup.waiter.set(Some(self.current.get()));
        self.sleep(if wakeup.is_woken.get() { 0 } else { limit }).await;
        wakeup.waiter.set(None);
        wakeup.is_woken.set(false);
    }

    pub(crate) fn wake(&self, wakeup: &Wakeup) {
        wakeup.is_woken.set(true);
        if let Some(number) = wakeup.waiter.take() {
            self.schedule(number, self.now(), false);
        }
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// Runs until [`Executor::stop`], and drops all tasks.
    pub(crate) fn run(&self) {
        while !self.is_stopped.get() {
            let Some(Reverse((time, ticket, number))) = self.queue.borrow_mut().pop() else { break };
            let mut tasks = self.tasks.borrow_mut();
            let task = &mut tasks[number];
            let process = task.process.as_ref().filter(|_| !task.is_remote);
            if task.ticket != ticket || process.is_some_and(|process| process.killed.get()) {
                continue;
            }
            if let Some(until) =
                process.map(|process| process.paused_until.get()).filter(|until| *until > time)
            {
                // Requeue the task for the end of the pause. Add jitter, because the threads of a process
                // resume in any order.
                self.queue.borrow_mut().push(Reverse((until + ticket * 7919 % MS, ticket, number)));
                continue;
            }
            let Some(mut future) = task.future.take() else { continue };
            drop(tasks);
            self.now.set(time);
            self.current.set(number);
            if future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                self.tasks.borrow_mut()[number].future = Some(future);
            }
        }
        drop(self.tasks.take());
    }
}
