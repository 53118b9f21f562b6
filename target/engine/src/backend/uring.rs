//! A safe interface to one io_uring.
//!
//! The kernel uses a request's memory and descriptor until it posts the completion. [`Uring`] therefore owns
//! both for that time, and does not go away before all requests have completed.

#![expect(unsafe_code, reason = "queuing an io_uring request lends memory to the kernel")]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};
use rustix::io::Errno;

use super::buffer::Buffer;
use crate::image::Extent;

/// Size of the submission queue. The completion queue has twice as many entries, and the kernel buffers any
/// completions that overflow it.
const ENTRIES: u32 = 512;

/// The `user_data` value of the request that polls the wake-up eventfd.
const DOORBELL: u64 = u64::MAX;

/// The direction and data buffer of an I/O request.
#[derive(Debug)]
pub(super) enum Transfer {
    Read(Buffer),
    Write(Buffer),
}

/// A request that the kernel has finished.
pub(super) struct Finished<T> {
    /// The buffer of a read.
    pub(super) read: Option<Buffer>,
    /// Bytes transferred.
    pub(super) result: io::Result<usize>,
    pub(super) context: T,
}

struct InFlight<T> {
    transfer: Transfer,
    /// Keeps the descriptor open.
    extent: Extent,
    context: T,
}

/// A ring that belongs to the thread that created it.
pub(super) struct Uring<T> {
    ring: IoUring,
    /// An eventfd that other threads write to in order to interrupt [`Uring::wait`].
    doorbell: Arc<OwnedFd>,
    polls_doorbell: bool,
    /// Indexed by `user_data`.
    slots: Vec<Option<InFlight<T>>>,
    free_slots: Vec<usize>,
}

/// Creates a ring with the features that [`Uring`] needs.
pub(super) fn setup() -> io::Result<IoUring> {
    // From Linux 6.1, completions can be deferred and processed in batches.
    let deferred = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(ENTRIES);
    let ring = deferred.or_else(|_| IoUring::new(ENTRIES))?;
    // Multishot poll has no feature flag, so test for resource tagging, which came in the same release.
    if ring.params().is_feature_resource_tagging() {
        Ok(ring)
    } else {
        Err(io::Error::new(io::ErrorKind::Unsupported, "Linux 5.13 or later is needed"))
    }
}

impl<T> Uring<T> {
    pub(super) fn new(doorbell: Arc<OwnedFd>) -> io::Result<Self> {
        Ok(Self {
            ring: setup()?,
            doorbell,
            polls_doorbell: false,
            slots: Vec::new(),
            free_slots: Vec::new(),
        })
    }

    pub(super) fn in_flight(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    /// Whether [`Uring::push`] can accept another request. One entry is reserved for polling the wake-up
    /// eventfd.
    pub(super) fn has_room(&self) -> bool {
        self.in_flight() + 1 < ENTRIES as usize
    }

    /// Queues a request; [`Uring::wait`] submits it.
    ///
    /// # Errors
    /// Returns `context` if the queue is full.
    pub(super) fn push(&mut self, extent: Extent, mut transfer: Transfer, context: T) -> Result<(), T> {
        let (fd, offset) = (Fd(extent.file().as_raw_fd()), extent.offset());
        // Clamp the length to 32 bits. A longer buffer then causes a short transfer, which the caller
        // detects.
        let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX);
        let entry = match &mut transfer {
            Transfer::Read(buffer) => {
                opcode::Read::new(fd, buffer.as_mut_ptr(), count(buffer.len())).offset(offset).build()
            }
            Transfer::Write(buffer) => {
                opcode::Write::new(fd, buffer.as_ptr(), count(buffer.len())).offset(offset).build()
            }
        };
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        // SAFETY: the entry points into heap memory of `transfer`, which does not move with it, and names the
        // descriptor of `extent`. Both stay untouched in their slot until `reap` has seen the completion, and
        // `drop` waits for that or leaks them.
        if unsafe { self.ring.submission().push(&entry.user_data(slot as u64)) }.is_err() {
            self.free_slots.push(slot);
            return Err(context);
        }
        self.slots[slot] = Some(InFlight { transfer, extent, context });
        Ok(())
    }

    /// Submits the queued requests with one system call, and waits for a completion or the doorbell. Returns
    /// false on timeout.
    ///
    /// # Errors
    /// Fails if `io_uring_enter` does. Queued requests stay queued.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) -> io::Result<bool> {
        if !self.polls_doorbell {
            let events = libc::POLLIN.cast_unsigned().into();
            let poll: squeue::Entry =
                opcode::PollAdd::new(Fd(self.doorbell.as_raw_fd()), events).multi(true).build();
            // SAFETY: a poll refers to no memory, and `self` keeps the descriptor open.
            self.polls_doorbell = unsafe { self.ring.submission().push(&poll.user_data(DOORBELL)) }.is_ok();
        }
        let waited = match timeout.map(Timespec::from) {
            Some(timeout) => self.ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&timeout)),
            None => self.ring.submit_and_wait(1),
        };
        match waited {
            Ok(_) => Ok(true),
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::TIME) => Ok(false),
                Some(Errno::INTR | Errno::BUSY) => Ok(true),
                _ => Err(error),
            },
        }
    }

    /// Appends the completed requests to `finished`, and drops the `Extent` that kept each request's file
    /// open.
    pub(super) fn reap(&mut self, finished: &mut Vec<Finished<T>>) {
        for completion in self.ring.completion() {
            if completion.user_data() == DOORBELL {
                self.polls_doorbell = cqueue::more(completion.flags());
                if !self.polls_doorbell {
                    // Reset the counter, so that the next poll does not fire for old events. It may already
                    // be zero.
                    let _ = rustix::io::read(&*self.doorbell, &mut [0; 8]);
                }
                continue;
            }
            let slot = usize::try_from(completion.user_data()).unwrap_or(usize::MAX);
            let Some(InFlight { transfer, context, extent: _extent }) =
                self.slots.get_mut(slot).and_then(Option::take)
            else {
                continue;
            };
            self.free_slots.push(slot);
            let result = usize::try_from(completion.result())
                .map_err(|_| io::Error::from_raw_os_error(-completion.result()));
            let read = if let Transfer::Read(buffer) = transfer { Some(buffer) } else { None };
            finished.push(Finished { read, result, context });
        }
    }
}

impl<T> Drop for Uring<T> {
    fn drop(&mut self) {
        while self.in_flight() > 0 {
            if self.wait(None).is_err() {
                // Leak the requests. The kernel may still use their memory and perform their writes, so they
                // must never be reported as complete.
                return std::mem::forget(std::mem::take(&mut self.slots));
            }
            self.reap(&mut Vec::new());
        }
    }
}
