//! A cache of the sector bitmaps of partially written blocks, whose other sectors read as zero or from the
//! parent.
//!
//! A bitmap is loaded under both its block's lock and the cache's write lock, so a stale copy never replaces
//! a newer one. Bitmaps that are dirty or being flushed stay cached; the others are evicted when the cache is
//! full.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use super::bitmap;
use crate::limits::MAX_VHD_BITMAP_MEMORY;

/// A bitmap that a flush has to write.
#[derive(Clone, Debug)]
pub(super) struct DirtyBits {
    pub(super) block: u32,
    /// File offset of the block, which starts with its bitmap.
    pub(super) at: u64,
    pub(super) bits: Vec<u8>,
}

#[derive(Debug)]
struct Entry {
    at: u64,
    bits: Vec<u8>,
    /// Whether the bitmap was modified since a flush last copied it.
    dirty: bool,
    /// Whether a running flush has copied the bitmap and may not have written it yet.
    taken: bool,
}

/// The bitmaps of the blocks that are partly written.
#[derive(Debug)]
pub(super) struct Bitmaps {
    len: usize,
    /// Number of dirty bitmaps.
    dirty: AtomicUsize,
    entries: RwLock<HashMap<u32, Entry>>,
}

impl Bitmaps {
    /// Creates an empty cache for bitmaps of `len` bytes.
    pub(super) fn new(len: u64) -> Self {
        Self {
            len: usize::try_from(len).unwrap_or(0),
            dirty: AtomicUsize::new(0),
            entries: RwLock::default(),
        }
    }

    /// Calls `look` with the bitmap of `block`, which is at file offset `at`, using `load` on a cache miss.
    /// The caller holds the block's lock.
    pub(super) fn with<T>(
        &self,
        (block, at): (u32, u64),
        load: impl FnOnce(&mut [u8]) -> io::Result<()>,
        look: impl FnOnce(&[u8]) -> T,
    ) -> io::Result<T> {
        if let Some(entry) = self.entries.read().get(&block) {
            return Ok(look(&entry.bits));
        }
        let mut entries = self.entries.write();
        Ok(look(&self.entry(&mut entries, (block, at), load)?.bits))
    }

    /// Like [`Bitmaps::with`], but returns `None` instead of blocking.
    pub(super) fn try_with<T>(&self, block: u32, look: impl FnOnce(&[u8]) -> T) -> Option<T> {
        Some(look(&self.entries.try_read()?.get(&block)?.bits))
    }

    /// Sets the bits of `sectors`, whose data must already be written to the file. Calls `changed` if any bit
    /// was clear. The parameter `of` is the block's sector count. Returns whether the bitmap is now full.
    pub(super) fn set(
        &self,
        (block, at): (u32, u64),
        load: impl FnOnce(&mut [u8]) -> io::Result<()>,
        sectors: Range<u64>,
        of: u64,
        changed: impl FnOnce(),
    ) -> io::Result<bool> {
        let mut entries = self.entries.write();
        let entry = self.entry(&mut entries, (block, at), load)?;
        if !bitmap::runs(&entry.bits, sectors.clone()).all(|(_, set)| set) {
            changed();
            bitmap::set(&mut entry.bits, sectors);
            self.count(&mut entry.dirty, true);
        }
        Ok(bitmap::is_full(&entry.bits, of))
    }

    fn entry<'a>(
        &self,
        entries: &'a mut HashMap<u32, Entry>,
        (block, at): (u32, u64),
        load: impl FnOnce(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<&'a mut Entry> {
        if !entries.contains_key(&block) {
            if entries.len().saturating_mul(self.len) > MAX_VHD_BITMAP_MEMORY {
                entries.retain(|_, entry| entry.dirty || entry.taken);
            }
            let mut bits = vec![0; self.len];
            load(&mut bits)?;
            entries.insert(block, Entry { at, bits, dirty: false, taken: false });
        }
        entries.get_mut(&block).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Adds the bitmap of a new block at `at`, in which only `sectors` are written.
    pub(super) fn insert(&self, block: u32, at: u64, sectors: Range<u64>) {
        let mut bits = vec![0; self.len];
        bitmap::set(&mut bits, sectors);
        let mut entry = Entry { at, bits, dirty: false, taken: false };
        self.count(&mut entry.dirty, true);
        self.entries.write().insert(block, entry);
    }

    /// Whether a flush may be writing the bitmap of `block`.
    pub(super) fn is_taken(&self, block: u32) -> bool {
        self.entries.read().get(&block).is_some_and(|entry| entry.taken)
    }

    /// Drops the bitmap of a block that was deallocated.
    pub(super) fn forget(&self, block: u32) {
        if let Some(mut entry) = self.entries.write().remove(&block) {
            self.count(&mut entry.dirty, false);
        }
    }

    fn count(&self, dirty: &mut bool, now: bool) {
        match (std::mem::replace(dirty, now), now) {
            (false, true) => {
                self.dirty.fetch_add(1, Ordering::Relaxed);
            }
            (true, false) => {
                self.dirty.fetch_sub(1, Ordering::Relaxed);
            }
            _ => {}
        }
    }

    /// How many bitmaps a flush has to write.
    pub(super) fn waiting(&self) -> usize {
        self.dirty.load(Ordering::Relaxed)
    }

    /// Returns copies of the dirty bitmaps, and marks them as being flushed.
    pub(super) fn take_dirty(&self) -> Vec<DirtyBits> {
        let mut entries = self.entries.write();
        let dirty = entries.iter_mut().filter(|(_, entry)| entry.dirty);
        let taken = dirty.map(|(block, entry)| {
            self.count(&mut entry.dirty, false);
            entry.taken = true;
            DirtyBits { block: *block, at: entry.at, bits: entry.bits.clone() }
        });
        taken.collect()
    }

    /// Records that a flush has written the bitmaps that `take_dirty` returned.
    pub(super) fn written(&self, taken: &[DirtyBits]) {
        self.end(taken, false);
    }

    /// Marks the bitmaps that `take_dirty` returned as dirty again, after a failed flush.
    pub(super) fn requeue(&self, taken: &[DirtyBits]) {
        self.end(taken, true);
    }

    fn end(&self, taken: &[DirtyBits], again: bool) {
        let mut entries = self.entries.write();
        for bits in taken {
            if let Some(entry) = entries.get_mut(&bits.block).filter(|entry| entry.at == bits.at) {
                entry.taken = false;
                let dirty = entry.dirty || again;
                self.count(&mut entry.dirty, dirty);
            }
        }
    }
}
