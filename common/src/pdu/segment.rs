//! The data segment of an outgoing PDU: a buffer, or mapped file pages for a zero-copy send.

use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

// Aliases for the names in earlier releases.
#[doc(hidden)]
pub use self::MappedRange as Lent;

/// A data segment that can be sent.
pub trait Data: Clone {
    /// Its length in bytes.
    fn len(&self) -> usize;

    /// Whether it is empty.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The slice to pass to a vectored write.
    fn io_slice(&self) -> IoSlice<'_>;

    /// Returns the data, or `None` if it is in memory-mapped file pages.
    fn bytes(&self) -> Option<&[u8]>;
}

impl Data for Bytes {
    fn len(&self) -> usize {
        self.as_ref().len()
    }

    fn io_slice(&self) -> IoSlice<'_> {
        IoSlice::new(self)
    }

    fn bytes(&self) -> Option<&[u8]> {
        Some(self)
    }
}

/// Mapped file pages, which stay mapped until the last reference is dropped.
///
/// Their contents may change or become unavailable at any time, so only the kernel may access them directly.
pub trait Pages: Debug + Send + Sync {
    /// Returns a byte range of the mapping, which must only be passed to a system call. The system call fails
    /// with `EFAULT` if the pages have become unavailable.
    fn io_slice(&self, range: Range<usize>) -> IoSlice<'_>;

    /// Copies a range of the pages into memory.
    ///
    /// # Errors
    /// Fails if the underlying file cannot be read.
    fn read(&self, range: Range<usize>) -> io::Result<Bytes>;
}

/// A range of mapped pages.
#[derive(Clone, Debug)]
pub struct MappedRange {
    pages: Arc<dyn Pages>,
    range: Range<usize>,
}

/// The data segment of a PDU that a target sends.
#[derive(Clone, Debug)]
pub enum Segment {
    /// A buffer in memory.
    Bytes(Bytes),
    /// Mapped file pages.
    Lent(MappedRange),
}

impl Default for Segment {
    fn default() -> Self {
        Self::Bytes(Bytes::new())
    }
}

impl From<Bytes> for Segment {
    fn from(bytes: Bytes) -> Self {
        Self::Bytes(bytes)
    }
}

impl PartialEq for Segment {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Bytes(one), Self::Bytes(other)) => one == other,
            (Self::Lent(one), Self::Lent(other)) => {
                Arc::ptr_eq(&one.pages, &other.pages) && one.range == other.range
            }
            _ => false,
        }
    }
}

impl Eq for Segment {}

impl Segment {
    /// Creates a segment from the first `len` bytes of mapped pages.
    #[must_use]
    pub fn lent(pages: Arc<dyn Pages>, len: usize) -> Self {
        Self::Lent(MappedRange { pages, range: 0..len })
    }

    /// A subrange, which must be in bounds.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        match self {
            Self::Bytes(bytes) => Self::Bytes(bytes.slice(range)),
            Self::Lent(MappedRange { pages, range: all }) => {
                let range = all.start + range.start..all.start + range.end;
                debug_assert!(range.end <= all.end);
                Self::Lent(MappedRange { pages: pages.clone(), range })
            }
        }
    }

    /// Shortens the segment to at most `len` bytes.
    pub fn truncate(&mut self, len: usize) {
        match self {
            Self::Bytes(bytes) => bytes.truncate(len),
            Self::Lent(MappedRange { range, .. }) => {
                range.end = range.end.min(range.start.saturating_add(len))
            }
        }
    }

    /// Converts the segment into a buffer, copying and releasing any mapped pages.
    ///
    /// # Errors
    /// As [`Pages::read`].
    pub fn read(self) -> io::Result<Bytes> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            Self::Lent(MappedRange { pages, range }) => pages.read(range),
        }
    }
}

impl Data for Segment {
    fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Lent(lent) => lent.range.len(),
        }
    }

    fn io_slice(&self) -> IoSlice<'_> {
        match self {
            Self::Bytes(bytes) => IoSlice::new(bytes),
            Self::Lent(lent) => lent.pages.io_slice(lent.range.clone()),
        }
    }

    fn bytes(&self) -> Option<&[u8]> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Lent(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Letters;

    impl Pages for Letters {
        fn io_slice(&self, range: Range<usize>) -> IoSlice<'_> {
            IoSlice::new(&b"abcdefgh"[range])
        }

        fn read(&self, range: Range<usize>) -> io::Result<Bytes> {
            Ok(Bytes::from_static(&b"abcdefgh"[range]))
        }
    }

    #[test]
    fn slicing_works_the_same_for_mapped_pages_and_buffers() {
        let mut both = [Segment::lent(Arc::new(Letters), 8), Bytes::from_static(b"abcdefgh").into()];
        for segment in &mut both {
            segment.truncate(9);
            assert_eq!(segment.len(), 8);
            let mut part = segment.slice(2..7).slice(1..5);
            part.truncate(3);
            assert_eq!(&*part.io_slice(), b"def");
            assert_eq!(part.read().unwrap(), &b"def"[..]);
        }
        assert_ne!(both[0], both[1]);
        assert_eq!(both[0].slice(1..3), both[0].slice(1..4).slice(0..2));
    }
}
