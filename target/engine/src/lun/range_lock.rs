//! An asynchronous lock on byte ranges of a LUN.
//!
//! Reads lock a range shared, and writes exclusively. So a read never returns a partly written block or half
//! of a COMPARE AND WRITE, whatever the backend guarantees. Overlapping requests are served in order of
//! arrival, so neither kind can starve the other.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::ops::Range;

use parking_lot::Mutex;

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
    /// Holders and waiters in order of arrival. The queue depth of the LUN bounds it.
    queue: VecDeque<Entry>,
    waiting: usize,
    writes: usize,
}

impl Entries {
    /// The entry for a request that arrives now.
    fn next(&self, range: Range<u64>, mode: Mode) -> Entry {
        let mut entry = Entry { ticket: self.next_ticket, range, mode, blockers: 0, waker: None };
        if mode == Mode::Write || self.writes > 0 {
            entry.blockers = self.queue.iter().filter(|earlier| earlier.conflicts(&entry)).count();
        }
        entry
    }

    /// Appends the result of [`Entries::next`], and returns its ticket.
    fn push(&mut self, entry: Entry) -> u64 {
        let ticket = entry.ticket;
        self.next_ticket += 1;
        self.waiting += usize::from(entry.blockers > 0);
        self.writes += usize::from(entry.mode == Mode::Write);
        self.queue.push_back(entry);
        ticket
    }

    fn position(&self, ticket: u64) -> Option<usize> {
        if self.queue.front()?.ticket == ticket {
            return Some(0);
        }
        self.queue.binary_search_by_key(&ticket, |entry| entry.ticket).ok()
    }

    /// Removes an entry, and collects the wakers of the requests that only waited for it.
    fn remove(&mut self, ticket: u64, wakers: &mut Vec<Waker>) {
        let Some(at) = self.position(ticket) else { return };
        let Some(gone) = self.queue.remove(at) else { return };
        self.waiting -= usize::from(gone.blockers > 0);
        self.writes -= usize::from(gone.mode == Mode::Write);
        if self.waiting == 0 {
            return;
        }
        for later in self.queue.range_mut(at..).filter(|later| later.conflicts(&gone)) {
            later.blockers -= 1;
            if later.blockers == 0 {
                self.waiting -= 1;
                wakers.extend(later.waker.take());
            }
        }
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
        let mut entries = self.0.lock();
        let entry = entries.next(range, mode);
        let is_free = entry.blockers == 0;
        (RangeGuard { lock: self, ticket: entries.push(entry) }, is_free)
    }

    /// Takes the ranges in order, up to the first that would have to wait.
    pub(super) fn lock_while_free(
        &self,
        ranges: impl ExactSizeIterator<Item = Option<(Range<u64>, Mode)>>,
    ) -> Vec<RangeGuard<'_>> {
        let mut guards = Vec::with_capacity(ranges.len());
        let mut entries = self.0.lock();
        for (range, mode) in ranges.map_while(|range| range) {
            let entry = entries.next(range, mode);
            if entry.blockers > 0 {
                break;
            }
            guards.push(RangeGuard { lock: self, ticket: entries.push(entry) });
        }
        guards
    }

    /// Drops guards of this lock, locking it only once.
    pub(super) fn release(&self, guards: Vec<RangeGuard<'_>>) {
        let mut wakers = Vec::new();
        let mut entries = self.0.lock();
        for guard in guards.into_iter().map(ManuallyDrop::new) {
            entries.remove(guard.ticket, &mut wakers);
        }
        drop(entries);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl RangeGuard<'_> {
    fn poll_free(&self, waker: &Waker) -> Poll<()> {
        let mut entries = self.lock.0.lock();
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
        let mut wakers = Vec::new();
        self.lock.0.lock().remove(self.ticket, &mut wakers);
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
    fn batch_takes_ranges_up_to_the_first_conflict() {
        let lock = RangeLock::default();
        let ranges = [(0..8, Read), (0..8, Read), (8..16, Write), (15..17, Read), (32..40, Read)];
        let batch = lock.lock_while_free(ranges.into_iter().map(Some));
        assert_eq!(batch.len(), 3);
        let later = enqueue(&lock, &[(8..9, Read), (0..1, Write), (32..40, Write)]);
        assert_eq!(free(&later), [false, false, true]);
        lock.release(batch);
        assert_eq!(free(&later), [true; 3]);
    }

    #[test]
    fn cancelled_waiter_unblocks_later_requests() {
        let lock = RangeLock::default();
        let mut guards = enqueue(&lock, &[(0..8, Read), (0..8, Write), (0..8, Read)]);
        guards.remove(1);
        assert_eq!(free(&guards), [true, true]);
        drop(guards);
        assert!(lock.0.lock().queue.is_empty() && lock.0.lock().waiting == 0);
    }
}
