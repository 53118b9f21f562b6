//! A cache of the sector bitmaps of partially written blocks, whose other sectors read as zero or from the
//! parent.
//!
//! A bitmap is loaded under both its block's lock and the cache's write lock, so a stale copy never replaces
//! a newer one. Bitmaps that are dirty or being flushed stay cached; the others are evicted when the
//! [`TableCache`] is full.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::RwLock;

use super::bitmap;
use crate::image::table_cache::{self, Pages, TableCache};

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
    used: AtomicBool,
}

impl Entry {
    fn new(at: u64, bits: Vec<u8>) -> Self {
        Self { at, bits, dirty: false, taken: false, used: AtomicBool::new(true) }
    }

    fn read(&self) -> &[u8] {
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
        &self.bits
    }
}

impl Pages for RwLock<HashMap<u32, Entry>> {
    fn evict(&self, block: u32, spares_used: bool) -> bool {
        let Some(mut entries) = self.try_write() else { return false };
        let is_kept =
            |it: &Entry| it.dirty || it.taken || it.used.swap(false, Ordering::Relaxed) && spares_used;
        if entries.get(&block).is_some_and(is_kept) {
            return false;
        }
        entries.remove(&block);
        table_cache::shrink(&mut entries);
        true
    }
}

/// The bitmaps of the blocks that are partly written.
#[derive(Debug)]
pub(super) struct Bitmaps {
    len: usize,
    /// Number of dirty bitmaps.
    dirty: AtomicUsize,
    entries: Arc<RwLock<HashMap<u32, Entry>>>,
    cache: &'static TableCache,
}

impl Bitmaps {
    /// Creates an empty cache for bitmaps of `len` bytes.
    pub(super) fn new(len: u64) -> Self {
        Self {
            len: usize::try_from(len).unwrap_or(0),
            dirty: AtomicUsize::new(0),
            entries: Arc::default(),
            cache: &table_cache::SHARED,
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
            return Ok(look(entry.read()));
        }
        self.change((block, at), load, |entry| look(&entry.bits))
    }

    /// Like [`Bitmaps::with`], but returns `None` instead of blocking.
    pub(super) fn try_with<T>(&self, block: u32, look: impl FnOnce(&[u8]) -> T) -> Option<T> {
        Some(look(self.entries.try_read()?.get(&block)?.read()))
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
        self.change((block, at), load, |entry| {
            if !bitmap::runs(entry.read(), sectors.clone()).all(|(_, set)| set) {
                changed();
                bitmap::set(&mut entry.bits, sectors);
                self.count(&mut entry.dirty, true);
            }
            bitmap::is_full(&entry.bits, of)
        })
    }

    fn change<T>(
        &self,
        (block, at): (u32, u64),
        load: impl FnOnce(&mut [u8]) -> io::Result<()>,
        change: impl FnOnce(&mut Entry) -> T,
    ) -> io::Result<T> {
        let mut entries = self.entries.write();
        if let Some(entry) = entries.get_mut(&block) {
            return Ok(change(entry));
        }
        let mut bits = vec![0; self.len];
        load(&mut bits)?;
        let result = change(entries.entry(block).or_insert(Entry::new(at, bits)));
        drop(entries);
        self.cache.add(&self.entries, block, self.len);
        Ok(result)
    }

    /// Adds the bitmap of a new block at `at`, in which only `sectors` are written.
    pub(super) fn insert(&self, block: u32, at: u64, sectors: Range<u64>) {
        let mut bits = vec![0; self.len];
        bitmap::set(&mut bits, sectors);
        let mut entry = Entry::new(at, bits);
        self.count(&mut entry.dirty, true);
        self.entries.write().insert(block, entry);
        self.cache.add(&self.entries, block, self.len);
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

    /// See [`TableCache::needs_flush`].
    pub(super) fn needs_flush(&self) -> bool {
        self.cache.needs_flush(self.waiting() * self.len)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_share_one_bound_that_spares_unwritten_bitmaps() {
        let cache = TableCache::separate(16, 512);
        let [idle, busy] = [(); 2].map(|()| Bitmaps { cache, ..Bitmaps::new(512) });
        let scan = |bitmaps: &Bitmaps| {
            (1..100).for_each(|block| bitmaps.with((block, 0), |_| Ok(()), |_| ()).unwrap());
            [&idle, &busy].map(|it| it.entries.read().len())
        };
        idle.insert(0, 0, 0..1);
        assert_eq!(scan(&idle), [16, 0]);
        assert_eq!(scan(&busy), [1, 15]);
        let taken = idle.take_dirty();
        assert_eq!(scan(&busy), [1, 15]);
        idle.written(&taken);
        assert_eq!(scan(&busy), [0, 16]);
    }
}
