//! Owned, aligned buffers. Large ones are reused, because fresh memory costs a page fault per page, which is
//! slower than copying data into it.

use std::ops::{Deref, DerefMut, Range, RangeInclusive};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::limits::BUFFERS_KEPT_MAX;

/// Buffers with a length in this range are pooled. The allocator already caches smaller allocations.
const REUSED: RangeInclusive<usize> = 64 << 10..=1 << 20;

/// Alignment of reused buffers; enough for direct I/O on any device.
const PAGE: usize = 4096;

static FREE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Memory that a buffer of `len` bytes occupies.
pub(crate) fn allocated_len(len: usize) -> usize {
    if REUSED.contains(&len) { len.next_power_of_two() } else { len }
}

/// The data of a read. Its address is stable, also when the buffer is moved.
pub struct Buffer {
    memory: Vec<u8>,
    used: Range<usize>,
    reuse: bool,
}

impl Buffer {
    /// A buffer of `len` bytes with unspecified content. It may hold the data of an earlier request, so fill
    /// all of it.
    #[must_use]
    pub fn new(len: usize) -> Self {
        Self::aligned(len, 1)
    }

    /// Like [`Buffer::new`], at an address that is a multiple of `alignment`, a power of two.
    #[must_use]
    pub fn aligned(len: usize, alignment: usize) -> Self {
        let reuse = REUSED.contains(&len) && alignment <= PAGE;
        let alignment = if reuse { PAGE } else { alignment };
        let size = allocated_len(len) + alignment - 1;
        let reused = reuse.then(|| {
            let mut free = FREE.lock();
            free.iter().rposition(|memory| memory.len() == size).map(|at| free.remove(at))
        });
        let memory = reused.flatten().unwrap_or_else(|| vec![0; size]);
        let start = memory.as_ptr().addr().wrapping_neg() % alignment;
        Self { memory, used: start..start + len, reuse }
    }

    /// Concatenates `parts` into an aligned buffer.
    pub(crate) fn gather(parts: &[impl Deref<Target = [u8]>], alignment: usize) -> Self {
        let mut buffer = Self::aligned(parts.iter().map(|part| part.len()).sum(), alignment);
        let mut at = 0;
        for part in parts {
            buffer[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        buffer
    }

    /// Shares the buffer. `guard` is dropped with the last reference to it.
    pub(crate) fn freeze(self, guard: impl Send + 'static) -> Bytes {
        struct Guarded<G>(Buffer, G);
        impl<G> AsRef<[u8]> for Guarded<G> {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Guarded(self, guard))
    }
}

impl From<Vec<u8>> for Buffer {
    fn from(memory: Vec<u8>) -> Self {
        Self { used: 0..memory.len(), memory, reuse: false }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.used.clone()]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.used.clone()]
    }
}

impl std::fmt::Debug for Buffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Buffer({} bytes)", self.len())
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if !self.reuse {
            return;
        }
        let mut free = FREE.lock();
        let oldest = (free.len() == BUFFERS_KEPT_MAX).then(|| free.remove(0));
        free.push(std::mem::take(&mut self.memory));
        drop(free);
        drop(oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_and_alignment_are_honoured() {
        for len in [0, 512, 4096, 64 << 10, 100 << 10, (1 << 20) + 512] {
            for alignment in [1, 512, 4096] {
                let buffer = Buffer::aligned(len, alignment);
                assert_eq!((buffer.len(), buffer.as_ptr().addr() % alignment), (len, 0));
            }
        }
    }

    #[test]
    fn gather_concatenates_parts() {
        let parts = [Bytes::from_static(b"ab"), Bytes::new(), Bytes::from_static(b"cde")];
        assert_eq!(&*Buffer::gather(&parts, 512), b"abcde");
    }

    #[test]
    fn guard_is_dropped_with_the_last_slice_of_a_buffer() {
        let guard = std::sync::Arc::new(());
        let slice = Buffer::new(512).freeze(guard.clone()).slice(1..2);
        assert_eq!(std::sync::Arc::strong_count(&guard), 2);
        drop(slice);
        assert_eq!(std::sync::Arc::strong_count(&guard), 1);
    }

    #[test]
    fn free_list_is_bounded() {
        drop((0..2 * BUFFERS_KEPT_MAX).map(|_| Buffer::new(64 << 10)).collect::<Vec<_>>());
        assert!(FREE.lock().len() <= BUFFERS_KEPT_MAX);
    }
}
