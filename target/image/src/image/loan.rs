//! Pin counts ([`PinCounts`]) for ranges that must not move in the file while I/O accesses them directly.
//!
//! [`Loan`] exists only for callers of `Disk::lend`, and holds a copy of the data.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use lunkeep_common::pdu::Pages;

// Aliases for the names in earlier releases.
#[doc(hidden)]
pub use self::PinCounts as Loans;

/// A borrowed range of a file's pages, released on drop.
#[derive(Debug)]
pub struct Loan {
    pages: Arc<dyn Pages>,
    start: usize,
    /// Up to two pins, which keep the data in place: one on the image block, and one on the whole disk.
    held: [Option<PinGuard>; 2],
}

impl Loan {
    /// Creates a `Loan` for the data that begins `start` bytes into `pages`.
    #[must_use]
    pub fn new(pages: Arc<dyn Pages>, start: usize) -> Self {
        Self { pages, start, held: [None, None] }
    }

    /// Creates a `Loan` that owns `len` bytes filled by the non-blocking `read`. Returns `None` if `read`
    /// fails.
    pub(super) fn copied(len: usize, read: impl FnOnce(&mut [u8]) -> bool) -> Option<Self> {
        let mut bytes = vec![0; len];
        read(&mut bytes).then(|| Self::new(Arc::new(Copied(bytes.into())), 0))
    }

    /// Increments pin counter `place` of `loans` until the loan is dropped.
    #[must_use]
    pub fn within(mut self, loans: &PinCounts, place: usize) -> Self {
        let [inner, outer] = &mut self.held;
        *(if inner.is_none() { inner } else { outer }) = Some(loans.hold(place));
        self
    }

    fn moved(&self, range: Range<usize>) -> Range<usize> {
        self.start + range.start..self.start + range.end
    }

    /// Like [`Pages::io_slice`], with `range` relative to the start of the loan.
    #[must_use]
    pub fn io_slice(&self, range: Range<usize>) -> IoSlice<'_> {
        self.pages.io_slice(self.moved(range))
    }

    /// Like [`Pages::read`], with `range` relative to the start of the loan.
    ///
    /// # Errors
    /// Fails if the pages cannot be read.
    pub fn read(&self, range: Range<usize>) -> io::Result<Bytes> {
        self.pages.read(self.moved(range))
    }
}

#[derive(Debug)]
struct Copied(Bytes);

impl Pages for Copied {
    fn io_slice(&self, range: Range<usize>) -> IoSlice<'_> {
        IoSlice::new(&self.0[range])
    }

    fn read(&self, range: Range<usize>) -> io::Result<Bytes> {
        Ok(self.0.slice(range))
    }
}

/// A shared array of pin counts.
#[derive(Clone, Debug)]
pub struct PinCounts(Arc<[AtomicUsize]>);

impl PinCounts {
    /// Creates `places` counters, all zero.
    #[must_use]
    pub fn new(places: usize) -> Self {
        Self((0..places).map(|_| AtomicUsize::new(0)).collect())
    }

    /// Whether the pin counter at index `place` is non-zero. Pins can be dropped at any time, so a `true`
    /// result may be stale. A `false` result stays valid only while the caller prevents new pins.
    #[must_use]
    pub fn any(&self, place: usize) -> bool {
        self.0.get(place).is_some_and(|count| count.load(Ordering::Acquire) > 0)
    }

    pub(super) fn hold(&self, place: usize) -> PinGuard {
        if let Some(count) = self.0.get(place) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        PinGuard { loans: self.clone(), place }
    }
}

/// A pin, which decrements its counter on drop.
#[derive(Debug)]
pub(super) struct PinGuard {
    loans: PinCounts,
    place: usize,
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        if let Some(count) = self.loans.0.get(self.place) {
            count.fetch_sub(1, Ordering::Release);
        }
    }
}
