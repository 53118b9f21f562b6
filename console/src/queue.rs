//! A bounded queue that decouples callers from an output (the sink) whose writes may block.
//!
//! `tracing-appender` has a similar queue, but it cannot wait until the queue is empty, mark where items were
//! dropped, or carry anything but bytes.

use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use std::time::{Duration, Instant};

/// The writer thread exits after this long without work.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// [`Queue::flush`] gives up on a sink that takes this long for one item.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// [`Queue::flush`] gives up on a slow sink after this long.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The destination of a [`Queue`]'s items. Both methods run on the writer thread and may block.
pub trait Sink: Send + 'static {
    /// The type of the queued items.
    type Item: Send + 'static;

    /// Writes one item. Returns false if the write failed.
    fn write(&mut self, item: Self::Item) -> bool;

    /// Writes a notice that `count` items were dropped at this point in the output. If this method returns
    /// false, it is called again before the next item.
    fn report_dropped(&mut self, count: u64) -> bool;
}

/// Passes items to a [`Sink`] in order, on a thread of its own. Items that do not fit are dropped and
/// counted.
pub struct Queue<S: Sink>(Arc<Shared<S>>);

struct Shared<S: Sink> {
    state: Mutex<State<S::Item>>,
    /// The sink, and the number of dropped items that it has yet to report.
    sink: Mutex<(S, u64)>,
    pushed: Condvar,
    drained: Condvar,
    capacity: usize,
}

enum Entry<T> {
    Item(T, usize),
    Dropped(u64),
}

struct State<T> {
    entries: VecDeque<Entry<T>>,
    /// Total size of `entries`.
    size: usize,
    dropped: u64,
    has_writer: bool,
    /// When the current backlog began. `None` while the sink is idle.
    busy_since: Option<Instant>,
    /// The start time for stall detection: when the last write finished, or when an item was queued while the
    /// sink was idle.
    progress: Instant,
}

impl<S: Sink> Queue<S> {
    /// A queue for items whose sizes add up to at most `capacity`.
    pub fn new(sink: S, capacity: usize) -> Self {
        let state = Mutex::new(State {
            entries: VecDeque::new(),
            size: 0,
            dropped: 0,
            has_writer: false,
            busy_since: None,
            progress: Instant::now(),
        });
        let (pushed, drained) = (Condvar::new(), Condvar::new());
        Self(Arc::new(Shared { state, sink: Mutex::new((sink, 0)), pushed, drained, capacity }))
    }

    /// Queues `item`, or drops it if the queue is full. An empty queue takes an item of any size. Never waits
    /// for the sink.
    pub fn push(&self, item: S::Item, size: usize) {
        let mut state = self.0.state.lock();
        if state.size == 0 || state.size.saturating_add(size) <= self.0.capacity {
            state.size += size;
            state.entries.push_back(Entry::Item(item, size));
        } else {
            state.dropped += 1;
            match state.entries.back_mut() {
                Some(Entry::Dropped(count)) => *count += 1,
                _ => state.entries.push_back(Entry::Dropped(1)),
            }
        }
        if state.busy_since.is_none() {
            state.progress = Instant::now();
            state.busy_since = Some(state.progress);
            self.0.pushed.notify_one();
        }
        if !state.has_writer {
            // If no thread can be started, the next push tries again.
            let shared = self.0.clone();
            let writer = std::thread::Builder::new().name("log writer".into());
            state.has_writer = writer.spawn(move || shared.run()).is_ok();
        }
    }

    /// Waits until all queued items are written, or until the sink has been continuously busy for `limit`.
    /// Returns immediately if the sink has already been busy for that long, so that a stalled sink does not
    /// delay every call.
    pub fn settle(&self, limit: Duration) {
        self.wait(|busy_since, _| busy_since + limit);
    }

    /// Waits until everything is written, unless the sink has stalled. Call it before the process exits.
    pub fn flush(&self) {
        let end = Instant::now() + FLUSH_TIMEOUT;
        self.wait(|_, progress| end.min(progress + STALL_TIMEOUT));
    }

    /// The number of items dropped so far, because the queue was full or the write failed.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.0.state.lock().dropped
    }

    fn wait(&self, deadline: impl Fn(Instant, Instant) -> Instant) {
        let mut state = self.0.state.lock();
        while let Some(busy_since) = state.busy_since {
            let left = deadline(busy_since, state.progress).saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            self.0.drained.wait_for(&mut state, left);
        }
    }
}

impl<S: Sink> fmt::Debug for Queue<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("capacity", &self.0.capacity).finish_non_exhaustive()
    }
}

impl<S: Sink> Shared<S> {
    fn run(&self) {
        let mut state = self.state.lock();
        loop {
            let Some(entry) = state.entries.pop_front() else {
                state.busy_since = None;
                self.drained.notify_all();
                self.pushed.wait_while_for(&mut state, |state| state.entries.is_empty(), IDLE_TIMEOUT);
                if state.entries.is_empty() {
                    state.has_writer = false;
                    return;
                }
                continue;
            };
            if let Entry::Item(_, size) = entry {
                state.size -= size;
            }
            drop(state);
            let written = catch_unwind(AssertUnwindSafe(|| self.write(entry))).unwrap_or(false);
            state = self.state.lock();
            state.dropped += u64::from(!written);
            state.progress = Instant::now();
        }
    }

    fn write(&self, entry: Entry<S::Item>) -> bool {
        let (sink, unreported) = &mut *self.sink.lock();
        if let Entry::Dropped(count) = entry {
            *unreported += count;
        }
        if *unreported > 0 && sink.report_dropped(*unreported) {
            *unreported = 0;
        }
        let Entry::Item(item, _) = entry else { return true };
        let written = sink.write(item);
        *unreported += u64::from(!written);
        written
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    /// A sink that sends each item to the test, then blocks until the test supplies the result of the write.
    struct Gated(Sender<String>, Receiver<bool>);

    impl Sink for Gated {
        type Item = u32;

        fn write(&mut self, item: u32) -> bool {
            self.0.send(item.to_string()).unwrap();
            self.1.recv().unwrap_or(true)
        }

        fn report_dropped(&mut self, count: u64) -> bool {
            self.0.send(format!("{count} dropped")).is_ok()
        }
    }

    fn gated(capacity: usize) -> (Queue<Gated>, Receiver<String>, Sender<bool>) {
        let ((seen, written), (gate, results)) = (channel(), channel());
        (Queue::new(Gated(seen, results), capacity), written, gate)
    }

    #[test]
    fn queue_drops_items_instead_of_blocking_when_sink_stalls() {
        let (queue, written, gate) = gated(2);
        queue.push(0, 1);
        assert_eq!(written.recv().unwrap(), "0");
        (1..=5).for_each(|item| queue.push(item, 1));
        queue.settle(Duration::from_millis(1));
        queue.flush();
        assert_eq!(queue.dropped(), 3);
        drop(gate);
        assert_eq!(written.iter().take(3).collect::<Vec<_>>(), ["1", "2", "3 dropped"]);
        queue.push(6, 100);
        assert_eq!(written.recv().unwrap(), "6");
    }

    #[test]
    fn flush_waits_until_all_queued_items_are_written() {
        let (queue, written, _) = gated(1000);
        (0..1000).for_each(|item| queue.push(item, 1));
        queue.flush();
        assert!(written.try_iter().eq((0..1000).map(|item| item.to_string())));
    }

    #[test]
    fn item_that_sink_fails_to_write_is_reported_as_dropped() {
        let (queue, written, gate) = gated(10);
        gate.send(false).unwrap();
        drop(gate);
        (0..2).for_each(|item| queue.push(item, 1));
        assert_eq!(written.iter().take(3).collect::<Vec<_>>(), ["0", "1 dropped", "1"]);
        assert_eq!(queue.dropped(), 1);
    }
}
