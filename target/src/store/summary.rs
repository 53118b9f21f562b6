//! Keeps a summary of a LUN's reservation record outside its state directory.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::time::Duration;
use std::{fmt, thread};

use super::revisions::Revision;

/// How long the first registration waits for the copy, whose file system may hang while the state's works.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for other changes, which include a claim's defence against a challenger.
const TIMEOUT: Duration = Duration::from_millis(100);
/// How long opening or closing a LUN waits for the user's index, or for a file that it does not have open.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) revision: Revision,
    /// Also true if the record is lost.
    pub(crate) has_registrations: bool,
    /// The record has lost its registrations, or is invalid.
    pub(crate) is_lost: bool,
}

impl Summary {
    /// Whether `other` is known to include a change that this does not. A lost record permits no write, so it
    /// lacks no fence.
    pub(crate) fn lacks(self, other: Revision) -> bool {
        !self.is_lost && other != self.revision && other.sequence >= self.revision.sequence
    }
}

/// Stores the summary. It may block.
type Writer = Box<dyn Fn(Summary) + Send>;

#[derive(Default)]
pub(crate) struct SummaryCopy {
    value: Mutex<Summary>,
    /// The stored revision that this process has last tried to replace, and its replacement.
    attempted: Mutex<[Revision; 2]>,
    image: Arc<Destination>,
    index: OnceLock<Arc<Destination>>,
}

/// A place that stores the summary. Each has its own queue, so that one that hangs does not delay the other.
#[derive(Default)]
struct Destination {
    /// Whether a thread is waiting for the writer. It will store the newest value, so one is enough.
    is_queued: AtomicBool,
    writer: Mutex<Option<Writer>>,
    /// Replaces `writer` at the next write, so that the caller need not wait for a hung one.
    next_writer: Mutex<Option<Writer>>,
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

    pub(crate) fn get(&self) -> Summary {
        *lock(&self.value)
    }

    /// Call before replacing the revision `old` with `new`. The record changes before the summary does, and may
    /// have either revision after an error.
    pub(super) fn attempt(&self, old: Option<Revision>, new: Revision) {
        let mut attempted = lock(&self.attempted);
        *attempted = [old.unwrap_or(attempted[1]), new];
    }

    /// Whether the `stored` record may have a fence that another process has made.
    pub(super) fn is_foreign(&self, stored: Summary) -> bool {
        stored.has_registrations
            && !stored.is_lost
            && !lock(&self.attempted).contains(&stored.revision)
            && self.get().lacks(stored.revision)
    }

    /// A lost record must not make the `recorded` revision go back.
    fn continue_from(&self, recorded: Option<Revision>) {
        if let Some(recorded) = recorded.filter(|_| self.get().is_lost) {
            lock(&self.value).revision = recorded;
        }
    }

    /// Stores the summary in the image with `writer`, now and after each change. `recorded` is the revision
    /// stored so far.
    pub(super) fn attach(&self, recorded: Option<Revision>, writer: Writer) {
        self.continue_from(recorded);
        lock(&self.image.writer).insert(writer)(self.get());
    }

    /// The same for the user's index. Only the first call uses `recorded`.
    pub(super) fn attach_index(self: &Arc<Self>, recorded: Option<Revision>, writer: Writer) {
        let is_first = !self.is_indexed();
        *lock(&self.index.get_or_init(Arc::default).next_writer) = Some(writer);
        if is_first {
            self.continue_from(recorded);
        }
        self.flush_index();
    }

    pub(crate) fn is_indexed(&self) -> bool {
        self.index.get().is_some()
    }

    /// Changes the summary, and waits a limited time for it to be stored.
    pub(super) fn set(self: &Arc<Self>, value: Summary) {
        let old = std::mem::replace(&mut *lock(&self.value), value);
        if old == value {
            return;
        }
        let timeout = if value.has_registrations && !old.has_registrations { FIRST_TIMEOUT } else { TIMEOUT };
        let all = [&self.image].into_iter().chain(self.index.get());
        self.write_within(timeout, all.filter(|it| !it.is_queued.swap(true, Ordering::SeqCst)));
    }

    /// Stores the summary in the image now. Blocks while the image does.
    pub(crate) fn flush_image(&self) {
        self.write(&self.image);
    }

    /// Like [`Self::flush_image`], but returns false if that takes too long.
    pub(crate) fn try_flush_image(self: &Arc<Self>) -> bool {
        self.write_within(FLUSH_TIMEOUT, [&self.image])
    }

    pub(crate) fn flush_index(self: &Arc<Self>) {
        if !self.write_within(FLUSH_TIMEOUT, self.index.get()) {
            tracing::warn!("the index of disks (LUNKEEP_TGTD_STATE) does not respond, and may lack a fence");
        }
    }

    /// Writes to each destination in its own thread. Returns whether all have finished in time.
    fn write_within<'a>(
        self: &Arc<Self>,
        timeout: Duration,
        destinations: impl IntoIterator<Item = &'a Arc<Destination>>,
    ) -> bool {
        let (running, finished) = mpsc::channel::<()>();
        for destination in destinations {
            let (copy, own, running) = (Arc::clone(self), Arc::clone(destination), running.clone());
            let write = move || {
                copy.write(&own);
                drop(running);
            };
            if thread::Builder::new().name("summary-copy".into()).spawn(write).is_err() {
                self.write(destination);
            }
        }
        drop(running);
        finished.recv_timeout(timeout) != Err(mpsc::RecvTimeoutError::Timeout)
    }

    fn write(&self, destination: &Destination) {
        let mut writer = lock(&destination.writer);
        if let Some(next) = lock(&destination.next_writer).take() {
            *writer = Some(next);
        }
        destination.is_queued.store(false, Ordering::SeqCst);
        if let Some(write) = &*writer {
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
