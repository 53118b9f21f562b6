//! Runs file system calls with a timeout, for files that an operation must inspect but does not own.
//!
//! A call that times out keeps its thread. Until it returns, further calls for its path fail at once, so
//! retries take no more threads.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use crate::backend::pool::Pool;
use crate::image::Storage;
use crate::limits::OTHER_STORAGE_TIMEOUT;
use crate::tasks;

/// The paths of the calls that have timed out, each with a token that lives until its call returns.
static OVERDUE: Mutex<Vec<(PathBuf, Weak<()>)>> = Mutex::new(Vec::new());

fn overdue() -> MutexGuard<'static, Vec<(PathBuf, Weak<()>)>> {
    let mut calls = OVERDUE.lock();
    calls.retain(|(_, running)| running.strong_count() > 0);
    calls
}

/// A file system call that runs in the background with a deadline. Several calls can be pending at once.
pub struct Call<T> {
    path: PathBuf,
    deadline: Instant,
    /// `None` if the call was not started, because an earlier call for the same path has timed out and is
    /// still blocked.
    running: Option<(tasks::Receiver<T>, Weak<()>)>,
}

impl<T: Send + 'static> Call<T> {
    /// Runs `work` on `path` in the background. `work` may continue after the caller has timed out, so any
    /// late side effects must be harmless.
    pub fn start(path: &Path, storage: Storage, work: impl FnOnce(&Path) -> T + Send + 'static) -> Self {
        let is_overdue = overdue().iter().any(|(other, _)| other == path);
        let running = (!is_overdue).then(|| {
            let ((sender, result), token, path) = (tasks::channel(), Arc::new(()), path.to_owned());
            let running = Arc::downgrade(&token);
            Pool::for_status(storage).spawn(move || {
                sender.send(work(&path));
                drop(token);
            });
            (result, running)
        });
        Self { path: path.into(), deadline: Instant::now() + OTHER_STORAGE_TIMEOUT, running }
    }

    /// Blocks until the call returns. Fails with `TimedOut`, naming the path, if it takes too long.
    pub fn wait(self) -> io::Result<T> {
        let error = |kind, what| io::Error::new(kind, format!("{}: {what}", self.path.display()));
        if let Some((result, running)) = self.running {
            match result.recv_timeout(self.deadline.saturating_duration_since(Instant::now())) {
                Ok(value) => return Ok(value),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(error(ErrorKind::Other, "cannot be examined"));
                }
                Err(RecvTimeoutError::Timeout) => overdue().push((self.path.clone(), running)),
            }
        }
        Err(error(ErrorKind::TimedOut, "its file system does not respond"))
    }
}

/// Starts a [`Call`] and waits for it.
pub fn call<T: Send + 'static>(path: &Path, work: impl FnOnce(&Path) -> T + Send + 'static) -> io::Result<T> {
    Call::start(path, Storage::default(), work).wait()
}

/// Blocks while the file system of `path` hangs. Network file systems never answer statfs(2) from a cache.
pub fn ping(path: &Path) {
    let _ = rustix::fs::statfs(path);
}
