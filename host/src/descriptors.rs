//! Spare file descriptors, so that reservations can be saved even when the process has run out of
//! descriptors.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// Number of spare descriptors. Each writer needs one at a time, and keeps it while its file system hangs.
const SPARES: usize = 8;

/// Number of descriptors that optional features, such as io_uring, must leave free for logins.
const KEPT_FOR_LOGINS: u64 = 128;

/// Number of retries, [`RETRY_PAUSE`] apart, while all spare descriptors are in use.
const RETRIES: usize = 500;
const RETRY_PAUSE: Duration = Duration::from_millis(4);

static POOL: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// Fills the pool as far as descriptors are available.
pub fn reserve() {
    let mut pool = POOL.lock();
    let missing = SPARES - pool.len();
    pool.extend((0..missing).map_while(|_| eventfd(0, EventfdFlags::CLOEXEC).ok()));
}

/// Whether the remaining free descriptors must be kept for logins. The number of the newly opened
/// `descriptor` indicates how many are left, since the kernel assigns the lowest free number (open(2)).
pub fn is_scarce(descriptor: &impl AsRawFd) -> bool {
    let number = u64::from(descriptor.as_raw_fd().unsigned_abs());
    getrlimit(Resource::Nofile).current.is_some_and(|limit| number + KEPT_FOR_LOGINS > limit)
}

/// The number of open descriptors and their limit, if there is one.
pub fn usage() -> Option<(u64, u64)> {
    let limit = getrlimit(Resource::Nofile).current?;
    // Since Linux 6.2, the directory's size is the number of its entries.
    if let Some(open) = std::fs::metadata("/proc/self/fd").ok().map(|it| it.len()).filter(|len| *len > 0) {
        return Some((open, limit));
    }
    let open = match std::fs::read_dir("/proc/self/fd") {
        Ok(entries) => entries.count() as u64,
        Err(error) if exhausted(&error) => limit,
        Err(_) => 0,
    };
    Some((open, limit))
}

/// Whether the process or the host is out of descriptors.
fn exhausted(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Runs `work` on the file that `open` returns, closing a spare descriptor first if none is free.
pub fn with_file<T>(
    open: impl Fn() -> io::Result<File>,
    work: impl FnOnce(File) -> io::Result<T>,
) -> io::Result<T> {
    let mut opened = open();
    let mut retries = 0;
    while opened.as_ref().is_err_and(exhausted) && retries < RETRIES {
        if POOL.lock().pop().is_none() {
            std::thread::sleep(RETRY_PAUSE);
        }
        retries += 1;
        opened = open();
    }
    let result = opened.and_then(work);
    if retries > 0 {
        reserve();
    }
    result
}
