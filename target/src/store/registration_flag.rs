//! Keeps a copy, outside the state directory, of whether a LUN has registrations.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;
use std::{fmt, thread};

/// How long a reservation command waits for the copy, whose file system may hang while the state's works.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Stores the flag. It may block.
type Writer = Box<dyn Fn(bool) + Send>;

#[derive(Default)]
pub(super) struct RegistrationFlag {
    is_set: AtomicBool,
    /// Whether a thread is waiting for the writer. It will store the newest value, so one is enough.
    is_queued: AtomicBool,
    writer: Mutex<Option<Writer>>,
}

impl fmt::Debug for RegistrationFlag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.is_set.fmt(f)
    }
}

impl RegistrationFlag {
    /// Sets the value before there is a writer.
    pub(super) fn initialize(&self, value: bool) {
        self.is_set.store(value, Ordering::SeqCst);
    }

    /// Stores the flag with `writer`, now and after each change.
    pub(super) fn attach(&self, writer: Writer) {
        self.writer().insert(writer)(self.is_set.load(Ordering::SeqCst));
    }

    /// Changes the flag, and waits at most [`WRITE_TIMEOUT`] for it to be stored.
    pub(super) fn set(self: &Arc<Self>, value: bool) {
        if self.is_set.swap(value, Ordering::SeqCst) == value || self.is_queued.swap(true, Ordering::SeqCst) {
            return;
        }
        let (flag, (running, finished)) = (Arc::clone(self), mpsc::channel::<()>());
        let write = move || {
            flag.write();
            drop(running);
        };
        match thread::Builder::new().name("image-attribute".into()).spawn(write) {
            Ok(_) => drop(finished.recv_timeout(WRITE_TIMEOUT)),
            Err(_) => self.write(),
        }
    }

    fn write(&self) {
        let writer = self.writer();
        self.is_queued.store(false, Ordering::SeqCst);
        if let Some(write) = &*writer {
            write(self.is_set.load(Ordering::SeqCst));
        }
    }

    fn writer(&self) -> MutexGuard<'_, Option<Writer>> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_writer_does_not_block_changes_and_gets_the_last_value() {
        let flag = Arc::new(RegistrationFlag::default());
        let ((resume, hang), (written, values)) = (mpsc::channel(), mpsc::channel());
        resume.send(()).unwrap();
        flag.attach(Box::new(move |value| {
            hang.recv().unwrap_or_default();
            written.send(value).unwrap();
        }));
        for value in [true, false].repeat(100) {
            flag.set(value);
        }
        drop((resume, flag));
        let values: Vec<bool> = values.iter().collect();
        assert!(values.len() <= 3 && values.last() == Some(&false), "{values:?}");
    }
}
