//! Reuses the buffers of long reads once the caller has dropped their data.
//!
//! Fresh memory costs as much as receiving into it, because the operating system must clear and map each
//! page. The pool keeps a reference to each buffer that it hands out, and reclaims the buffer when that is
//! the only one left.
//!
//! It tracks at most [`REUSED_LEN_MAX`] bytes, including those that callers still hold. An idle session
//! releases them all.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::limits::REUSED_LEN_MAX;

/// The minimum length of a pooled buffer. The allocator reuses shorter buffers anyway.
const LONG: usize = 64 * 1024;

/// The buffers that were handed out, oldest first.
#[derive(Debug, Default)]
pub(super) struct Memory {
    given: VecDeque<Bytes>,
    len: usize,
}

impl Memory {
    /// Returns an empty buffer with capacity for `len` bytes.
    pub(super) fn take(&mut self, len: usize) -> BytesMut {
        // Avoid a much larger buffer, since the caller may keep it for a long time.
        let fits = |data: &Bytes| (len..=len.saturating_mul(2)).contains(&data.len()) && data.is_unique();
        // Search from the newest buffer, which is the most likely to be in the CPU cache.
        let found = if len < LONG { None } else { self.given.iter().rposition(fits) };
        let taken = found.and_then(|at| self.given.remove(at)).and_then(|data| {
            self.len -= data.len();
            data.try_into_mut().ok()
        });
        match taken {
            Some(mut memory) => {
                memory.clear();
                memory
            }
            None => BytesMut::with_capacity(len),
        }
    }

    /// Tracks a buffer that is handed to the caller.
    pub(super) fn give(&mut self, data: &Bytes) {
        if data.len() < LONG || data.len() > REUSED_LEN_MAX {
            return;
        }
        self.len += data.len();
        self.given.push_back(data.clone());
        while self.len > REUSED_LEN_MAX
            && let Some(oldest) = self.given.pop_front()
        {
            self.len -= oldest.len();
        }
    }

    /// Releases all buffers.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(memory: &mut Memory, len: usize) -> Bytes {
        let mut taken = memory.take(len);
        taken.resize(len, 7);
        let data = taken.freeze();
        memory.give(&data);
        data
    }

    #[test]
    fn buffer_reused_only_after_drop() {
        let mut memory = Memory::default();
        let first = filled(&mut memory, 1 << 20);
        let place = first.as_ptr();
        let second = filled(&mut memory, 1 << 20);
        assert_ne!(second.as_ptr(), place, "reused a buffer that is still in use");
        let part = first.slice(10..20);
        drop(first);
        assert_ne!(memory.take(1 << 20).as_ptr(), place, "reused a buffer that has a live slice");
        drop(part);
        let again = memory.take(1 << 20);
        assert_eq!((again.as_ptr(), again.len()), (place, 0));
        assert!(again.capacity() >= 1 << 20);
    }

    #[test]
    fn pool_is_bounded_and_does_not_reuse_oversized_buffers() {
        let mut memory = Memory::default();
        let kept: Vec<Bytes> = (0..100).map(|_| filled(&mut memory, 1 << 20)).collect();
        assert_eq!((memory.len, memory.given.len()), (REUSED_LEN_MAX, REUSED_LEN_MAX >> 20));
        drop(kept);
        assert_eq!(memory.take(LONG).capacity(), LONG);
        assert_eq!(memory.given.len(), REUSED_LEN_MAX >> 20);
        memory.clear();
        assert_eq!((memory.len, memory.given.len()), (0, 0));
    }
}
