//! Allocates slots for payload blocks, by reusing freed ones or at the end of the file.
//!
//! A slot passes through four states before it is reused:
//!
//! 1. *freed*: it waits in [`super::bat_pages::Dirty`] until the log entry that frees it is durable. Before
//!    that, a crash would restore the old entry, and two blocks would share the slot.
//! 2. *unpunched*: it still holds the old data.
//! 3. *punched*: it reads as zero, but a crash may bring the old data back.
//! 4. *clean*: a sync has completed since the punch. Like fresh space at the end of the file, it reads as
//!    zero even after a crash, so a flush needs only one sync for either.
//!
//! A device that only discards does not guarantee zeros, so there a slot is zeroed when it is allocated.
//!
//! Slots that were already free when the file was opened are found at session start, unless the BAT is too
//! large to scan. They begin as *unpunched*.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::MIB;
use crate::image::BlockFile;
use crate::limits::MAX_VHDX_FREE_PLACES;

/// The file grows by at least this much, so that growing is rare.
const GROW: u64 = 32 * MIB;

/// The allocator of an image.
#[derive(Debug)]
pub(super) struct Space {
    block_size: u64,
    /// Current length of the file.
    len: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Offset of the never-allocated space at the end of the file. Determined at the first allocation.
    next: Option<u64>,
    unpunched: Vec<u64>,
    punched: Vec<u64>,
    clean: Vec<u64>,
}

impl Space {
    /// Creates the allocator for a file of `len` bytes. `next` is the offset at which to append new blocks,
    /// if known.
    pub(super) fn new(block_size: u64, len: u64, next: Option<u64>) -> Self {
        let state = Mutex::new(State { next, ..State::default() });
        Self { block_size, len: AtomicU64::new(len), state }
    }

    /// Length of the file.
    pub(super) fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    /// The end of all allocated space, rounded up to a whole MiB.
    pub(super) fn last_length(&self) -> u64 {
        self.state.lock().next.unwrap_or_else(|| self.len()).next_multiple_of(MIB)
    }

    /// Allocates a slot that reads as zero, growing the file if necessary. `start` finds where fresh space
    /// begins, if that is not yet known.
    ///
    /// # Errors
    /// Fails, allocating nothing, if `start` fails or the file cannot grow.
    pub(super) fn allocate(
        &self,
        file: &dyn BlockFile,
        start: impl FnOnce() -> io::Result<u64>,
    ) -> io::Result<u64> {
        let mut state = self.state.lock();
        if let Some(place) = state.clean.pop() {
            // Grow the file if necessary. The slot extends past the end of the file if it held the disk's
            // last block and that block was stored only in part.
            if let Err(e) = self.grow(file, place.saturating_add(self.block_size)) {
                state.clean.push(place);
                return Err(e);
            }
            return Ok(place);
        }
        self.extend(&mut state, file, self.block_size, start)
    }

    /// Allocates `len` bytes, a multiple of 1 MiB, at the end of the file. They read as zero even after a
    /// crash.
    ///
    /// # Errors
    /// As [`Space::allocate`].
    pub(super) fn allocate_fresh(
        &self,
        file: &dyn BlockFile,
        len: u64,
        start: impl FnOnce() -> io::Result<u64>,
    ) -> io::Result<u64> {
        let mut state = self.state.lock();
        self.extend(&mut state, file, len, start)
    }

    fn extend(
        &self,
        state: &mut State,
        file: &dyn BlockFile,
        len: u64,
        start: impl FnOnce() -> io::Result<u64>,
    ) -> io::Result<u64> {
        let place = match state.next {
            Some(next) => next,
            None => start()?,
        };
        state.next = Some(place);
        let end = place.checked_add(len).ok_or(io::ErrorKind::FileTooLarge)?;
        if end > self.len() {
            let ahead = end.saturating_add(GROW.saturating_sub(len));
            self.grow(file, ahead).or_else(|_| self.grow(file, end))?;
        }
        state.next = Some(end);
        Ok(place)
    }

    /// Makes the file at least `len` bytes long.
    ///
    /// # Errors
    /// Fails if the file cannot grow.
    pub(super) fn ensure_len(&self, file: &dyn BlockFile, len: u64) -> io::Result<()> {
        if len <= self.len() {
            return Ok(());
        }
        let _one = self.state.lock();
        self.grow(file, len)
    }

    fn grow(&self, file: &dyn BlockFile, len: u64) -> io::Result<()> {
        if len > self.len() {
            file.set_len(len)?;
            self.len.store(len, Ordering::Release);
        }
        Ok(())
    }

    /// Gives slots back to the allocator once no durable BAT entry refers to them. They may hold stale data.
    pub(super) fn release(&self, places: impl IntoIterator<Item = u64>) {
        self.state.lock().unpunched.extend(places);
    }

    /// Punches holes for up to `most` freed slots. Returns whether any remain.
    pub(super) fn punch(&self, file: &dyn BlockFile, most: usize) -> bool {
        for _ in 0..most {
            let Some(place) = self.state.lock().unpunched.pop() else { return false };
            // If punching the hole fails, do not reuse the slot. Leaking its space is harmless.
            if file.discard(self.within(place)).is_ok() {
                self.state.lock().punched.push(place);
            }
        }
        !self.state.lock().unpunched.is_empty()
    }

    /// Zeroes a newly allocated slot, and frees it again if that fails.
    pub(super) fn zero(&self, file: &dyn BlockFile, place: u64) -> io::Result<()> {
        file.zero_range(self.within(place)).inspect_err(|_| self.release([place]))
    }

    /// Removes and returns the hole-punched slots. Call this before a sync, and pass the slots to
    /// [`Space::mark_clean`] after the sync.
    pub(super) fn take_punched(&self) -> Vec<u64> {
        std::mem::take(&mut self.state.lock().punched)
    }

    /// Makes hole-punched slots reusable, once a sync has made the holes durable. Slots in excess of
    /// [`MAX_VHDX_FREE_PLACES`] are leaked, but occupy no host space.
    pub(super) fn mark_clean(&self, places: Vec<u64>) {
        let mut state = self.state.lock();
        let room = MAX_VHDX_FREE_PLACES.saturating_sub(state.clean.len());
        state.clean.extend(places.into_iter().take(room));
    }

    /// Truncates the file after the last block, dropping clean slots at the end. The disk must be idle and
    /// the log empty.
    ///
    /// # Errors
    /// Fails if the file cannot be truncated.
    pub(super) fn cut(&self, file: &dyn BlockFile) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut end = state.next.unwrap_or_else(|| self.len());
        state.clean.sort_unstable();
        while state.clean.last().and_then(|place| place.checked_add(self.block_size)) == Some(end) {
            end = state.clean.pop().unwrap_or(end);
        }
        if end < self.len() {
            file.set_len(end)?;
            self.len.store(end, Ordering::Release);
        }
        Ok(())
    }

    fn within(&self, place: u64) -> Range<u64> {
        let len = self.len();
        place.min(len)..place.saturating_add(self.block_size).min(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::MemoryFile;

    const BLOCK: u64 = 2 * MIB;

    #[test]
    fn file_grows_in_large_steps() {
        let file = MemoryFile::with_len(4 * MIB);
        let space = Space::new(BLOCK, 4 * MIB, None);
        assert_eq!(space.allocate(&file, || Ok(5 * MIB)).unwrap(), 5 * MIB);
        assert_eq!(file.len().unwrap(), 5 * MIB + GROW);
        assert_eq!(space.allocate(&file, || Err(io::Error::other("asked twice"))).unwrap(), 7 * MIB);
        assert_eq!(space.last_length(), 9 * MIB);
        space.cut(&file).unwrap();
        assert_eq!(file.len().unwrap(), 9 * MIB);
    }

    #[test]
    fn freed_slot_is_reused_only_after_hole_punch_and_sync() {
        let file = MemoryFile::with_len(64 * MIB);
        file.write_all_at(&[7; 4096], 8 * MIB).unwrap();
        let space = Space::new(BLOCK, 64 * MIB, Some(20 * MIB));
        space.release([8 * MIB]);
        assert_eq!(space.allocate(&file, || Ok(0)).unwrap(), 20 * MIB);
        let too_early = space.take_punched();
        assert!(!space.punch(&file, 8));
        space.mark_clean(too_early);
        assert_eq!(space.allocate(&file, || Ok(0)).unwrap(), 22 * MIB);
        let punched = space.take_punched();
        assert_eq!(space.allocate(&file, || Ok(0)).unwrap(), 24 * MIB);
        space.mark_clean(punched);
        assert_eq!(space.allocate(&file, || Ok(0)).unwrap(), 8 * MIB);
        assert_eq!(file.allocated(), 0, "the old bytes are gone");
    }

    #[test]
    fn trailing_free_slots_are_truncated() {
        let file = MemoryFile::with_len(64 * MIB);
        let space = Space::new(BLOCK, 64 * MIB, Some(20 * MIB));
        space.mark_clean(vec![18 * MIB, 10 * MIB, 16 * MIB]);
        space.cut(&file).unwrap();
        assert_eq!(file.len().unwrap(), 16 * MIB);
    }

    #[test]
    fn allocation_fails_if_file_cannot_grow() {
        let file = MemoryFile::with_len(4 * MIB);
        let space = Space::new(BLOCK, 4 * MIB, Some(u64::MAX - MIB));
        assert!(space.allocate(&file, || Ok(0)).is_err());
        let space = Space::new(BLOCK, 4 * MIB, Some(1 << 63));
        assert!(space.allocate(&file, || Ok(0)).is_err() || space.len() > 1 << 63);
    }
}
