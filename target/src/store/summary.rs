//! Keeps a summary of a LUN's reservation record outside its state directory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;
use std::{fmt, thread};

use super::revisions::Revision;

/// How long the first registration waits for the copy, whose file system may hang while the state's works.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for other changes, which include a claim's defence against a challenger.
const TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) revision: Revision,
    /// Also true if the record is lost.
    pub(crate) has_registrations: bool,
    /// The record has lost its registrations, or is invalid.
    pub(crate) is_lost: bool,
}

/// Where a copy of the summary is stored. Copies are written in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    Image,
    UserIndex,
}

/// Stores the summary. It may block.
type Writer = Box<dyn Fn(Summary) + Send>;

#[derive(Default)]
pub(super) struct SummaryCopy {
    value: Mutex<Summary>,
    /// Whether a thread is waiting for the writer. It will store the newest value, so one is enough.
    is_queued: AtomicBool,
    writers: Mutex<BTreeMap<Destination, Writer>>,
}

impl fmt::Debug for SummaryCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SummaryCopy {
    /// Sets the value before there is a writer.
    pub(super) fn initialize(&self, value: Summary) {
        *lock(&self.value) = value;
    }

    pub(super) fn get(&self) -> Summary {
        *lock(&self.value)
    }

    /// Stores the summary with `writer`, now and after each change. `recorded` is the revision stored so far.
    pub(super) fn attach(&self, destination: Destination, recorded: Option<Revision>, writer: Writer) {
        // A lost record must not make the stored revision go back.
        if let Some(recorded) = recorded.filter(|_| self.get().is_lost) {
            lock(&self.value).revision = recorded;
        }
        lock(&self.writers).entry(destination).insert_entry(writer).get()(self.get());
    }

    /// Changes the summary, and waits a limited time for it to be stored.
    pub(super) fn set(self: &Arc<Self>, value: Summary) {
        let old = std::mem::replace(&mut *lock(&self.value), value);
        if old == value || self.is_queued.swap(true, Ordering::SeqCst) {
            return;
        }
        let (copy, (running, finished)) = (Arc::clone(self), mpsc::channel::<()>());
        let write = move || {
            copy.write();
            drop(running);
        };
        let timeout = if value.has_registrations && !old.has_registrations { FIRST_TIMEOUT } else { TIMEOUT };
        match thread::Builder::new().name("image-attribute".into()).spawn(write) {
            Ok(_) => drop(finished.recv_timeout(timeout)),
            Err(_) => self.write(),
        }
    }

    /// Stores the summary now. Blocks.
    pub(super) fn write(&self) {
        let writers = lock(&self.writers);
        self.is_queued.store(false, Ordering::SeqCst);
        for write in writers.values() {
            write(self.get());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_writer_does_not_block_changes_and_gets_the_last_value() {
        let copy = Arc::new(SummaryCopy::default());
        let ((resume, hang), (written, values)) = (mpsc::channel(), mpsc::channel());
        resume.send(()).unwrap();
        copy.attach(
            Destination::Image,
            None,
            Box::new(move |value| {
                hang.recv().unwrap_or_default();
                written.send(value.revision.sequence).unwrap();
            }),
        );
        for sequence in 1..=200 {
            copy.set(Summary {
                revision: Revision { sequence, digest: 1 },
                has_registrations: true,
                is_lost: false,
            });
        }
        drop((resume, copy));
        let values: Vec<u64> = values.iter().collect();
        assert!(values.len() <= 3 && values.last() == Some(&200), "{values:?}");
    }
}
