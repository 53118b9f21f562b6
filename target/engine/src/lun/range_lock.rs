//! An asynchronous lock on byte ranges of a LUN.
//!
//! Reads lock a range shared, and writes exclusively. So a read never returns a partly written block or half
//! of a COMPARE AND WRITE, whatever the backend guarantees. Overlapping requests are served in order of
//! arrival, so neither kind can starve the other.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// Whether a range is locked shared or exclusively.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Read,
    Write,
}

#[derive(Debug)]
struct Entry {
    ticket: u64,
    range: Range<u64>,
    mode: Mode,
    /// Earlier entries that conflict with this one.
    blockers: usize,
    waker: Option<Waker>,
}

impl Entry {
    fn conflicts(&self, other: &Self) -> bool {
        (self.mode == Mode::Write || other.mode == Mode::Write)
            && self.range.start < other.range.end
            && other.range.start < self.range.end
    }
}

#[derive(Debug, Default)]
struct Entries {
    next_ticket: u64,
    /// Holders and waiters in order of arrival. The queue depth of the LUN keeps it short.
    queue: VecDeque<Entry>,
    waiting: usize,
}

impl Entries {
    fn position(&self, ticket: u64) -> Option<usize> {
        self.queue.binary_search_by_key(&ticket, |entry| entry.ticket).ok()
    }
}

#[derive(Debug, Default)]
pub(super) struct RangeLock(Mutex<Entries>);

/// A range that is held, or waited for, until this is dropped.
#[derive(Debug)]
pub(super) struct RangeGuard<'a> {
    lock: &'a RangeLock,
    ticket: u64,
}

impl RangeLock {
    /// Waits for earlier requests that conflict, and takes the range. Cancel safe.
    pub(super) async fn lock(&self, range: Range<u64>, mode: Mode) -> RangeGuard<'_> {
        let (guard, is_free) = self.enqueue(range, mode);
        if !is_free {
            poll_fn(|context| guard.poll_free(context.waker())).await;
        }
        guard
    }

    fn enqueue(&self, range: Range<u64>, mode: Mode) -> (RangeGuard<'_>, bool) {
        let mut entries = self.entries();
        let ticket = entries.next_ticket;
        entries.next_ticket += 1;
        let mut entry = Entry { ticket, range, mode, blockers: 0, waker: None };
        entry.blockers = entries.queue.iter().filter(|earlier| earlier.conflicts(&entry)).count();
        let is_free = entry.blockers == 0;
        entries.waiting += usize::from(!is_free);
        entries.queue.push_back(entry);
        (RangeGuard { lock: self, ticket }, is_free)
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RangeGuard<'_> {
    fn poll_free(&self, waker: &Waker) -> Poll<()> {
        let mut entries = self.lock.entries();
        match entries.position(self.ticket).map(|at| &mut entries.queue[at]) {
            Some(entry) if entry.blockers > 0 => {
                entry.waker = Some(waker.clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let mut guard = self.lock.entries();
        let entries = &mut *guard;
        let Some(at) = entries.position(self.ticket) else { return };
        let Some(gone) = entries.queue.remove(at) else { return };
        entries.waiting -= usize::from(gone.blockers > 0);
        if entries.waiting == 0 {
            return;
        }
        let mut wakers = Vec::new();
        for later in entries.queue.range_mut(at..).filter(|later| later.conflicts(&gone)) {
            later.blockers -= 1;
            if later.blockers == 0 {
                entries.waiting -= 1;
                wakers.extend(later.waker.take());
            }
        }
        drop(guard);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::Mode::{Read, Write};
    use super::*;

    fn free(guards: &[RangeGuard<'_>]) -> Vec<bool> {
        guards.iter().map(|guard| guard.poll_free(Waker::noop()).is_ready()).collect()
    }

    fn enqueue<'a>(lock: &'a RangeLock, requests: &[(Range<u64>, Mode)]) -> Vec<RangeGuard<'a>> {
        requests.iter().map(|(range, mode)| lock.enqueue(range.clone(), *mode).0).collect()
    }

    #[test]
    fn read_locks_are_shared_and_write_locks_are_exclusive() {
        let lock = RangeLock::default();
        assert_eq!(free(&enqueue(&lock, &[(0..8, Read), (4..12, Read)])), [true, true]);
        assert_eq!(free(&enqueue(&lock, &[(0..8, Read), (4..12, Write)])), [true, false]);
        assert_eq!(
            free(&enqueue(&lock, &[(0..8, Write), (4..12, Read), (8..12, Read)])),
            [true, false, true]
        );
        assert_eq!(
            free(&enqueue(&lock, &[(0..8, Write), (8..16, Write), (7..9, Write)])),
            [true, true, false]
        );
    }

    #[test]
    fn read_does_not_overtake_waiting_write() {
        let lock = RangeLock::default();
        let mut guards = enqueue(&lock, &[(0..8, Read), (0..8, Write), (0..8, Read)]);
        assert_eq!(free(&guards), [true, false, false]);
        guards.remove(0);
        assert_eq!(free(&guards), [true, false]);
    }

    #[test]
    fn cancelled_waiter_unblocks_later_requests() {
        let lock = RangeLock::default();
        let mut guards = enqueue(&lock, &[(0..8, Read), (0..8, Write), (0..8, Read)]);
        guards.remove(1);
        assert_eq!(free(&guards), [true, true]);
        drop(guards);
        assert!(lock.entries().queue.is_empty() && lock.entries().waiting == 0);
    }
}
