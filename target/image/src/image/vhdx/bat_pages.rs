//! A bounded cache of 4 KiB pages of the BAT or the sector bitmaps, loaded on demand.
//!
//! A 64 TiB disk with 1 MiB blocks has a BAT of 512 MiB, so the BAT is never loaded whole.
//!
//! Invariants:
//! * A page that is dirty, or logged but not yet written in place, is pinned and cannot be evicted.
//! * Loading is serialised per shard, so a page that is not cached is not being changed in the file either.
//! * A page that is marked as empty is not cached, and is all zeros in the file.
//! * A page has its space in the file before it changes, so that a full file system cannot keep it in the log.
//! * A flush sees a changed entry, its page's dirty state and the space that it freed atomically.
//! * A page [lags](super::inference) in the sidecar only while it is pinned and marked as lagging there.
//!
//! Limits: that of the [`TableCache`] for all files together, and about
//! [`MAX_VHDX_DIRTY_PAGES`](crate::limits::MAX_VHDX_DIRTY_PAGES) pinned pages for each.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use super::MIB;
use super::bat::{Entry, PAGE_ENTRIES, PAGE_LEN};
use super::container::InvalidEntry;
use crate::image::table_cache::{self, Pages, TableCache};
use crate::image::{BlockFile, DiskError, MetadataSidecar};

const SHARDS: usize = 16;

/// The page cache for the BAT or for the sector bitmaps.
#[derive(Debug)]
pub(super) struct BatPages {
    file: Arc<dyn BlockFile>,
    place: Place,
    pub(super) cache: &'static TableCache,
    shards: Vec<Arc<Shard>>,
    /// The pages that have changed since the image was opened.
    changed: PageSet,
    /// The BAT pages that were found to be empty. Most of a snapshot's are.
    empty: PageSet,
    dirty: Mutex<Dirty>,
    /// The sidecar file that receives changed pages, and the offset added to page numbers in that file.
    sidecar: Option<(Arc<MetadataSidecar>, u64)>,
    /// While this is not zero, every change is written to the sidecar at once.
    recording: AtomicU64,
}

/// See [`BatPages::record_changes`].
#[derive(Debug)]
pub(super) struct Recording<'a>(&'a AtomicU64);

impl Drop for Recording<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Where the pages are in the file.
#[derive(Debug)]
enum Place {
    /// BAT pages, stored contiguously from this file offset.
    Table(u64),
    /// Sector bitmap pages, stored in one 1 MiB block per chunk. Maps chunk numbers to the file offsets of
    /// the blocks located so far.
    Bitmaps(RwLock<HashMap<u64, u64>>),
}

/// Pages of a sector bitmap block.
pub(super) const BITMAP_PAGES: u64 = MIB / PAGE_LEN as u64;

/// The changes that the next log entry must include.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    /// Pages that were changed since they were last logged. Each is pinned once in the cache for being dirty.
    pub(super) pages: BTreeSet<u32>,
    /// Offsets of blocks that these pages no longer refer to.
    pub(super) freed: Vec<u64>,
}

#[derive(Debug, Default)]
struct Shard {
    loading: Mutex<()>,
    pages: RwLock<HashMap<u32, Page>>,
}

impl Pages for Shard {
    fn evict(&self, page: u32, spares_used: bool) -> bool {
        let Some(mut pages) = self.pages.try_write() else { return false };
        let is_kept = |slot: &Page| slot.pins > 0 || slot.used.swap(false, Ordering::Relaxed) && spares_used;
        if pages.get(&page).is_some_and(is_kept) {
            return false;
        }
        pages.remove(&page);
        table_cache::shrink(&mut pages);
        true
    }
}

/// One bit for each page. It takes no memory until one is set.
#[derive(Debug)]
struct PageSet {
    pages: u64,
    words: OnceLock<Box<[AtomicU64]>>,
}

impl PageSet {
    fn new(pages: u64) -> Self {
        Self { pages, words: OnceLock::new() }
    }

    fn word(&self, page: u32) -> Option<&AtomicU64> {
        self.words.get()?.get(usize::try_from(page / 64).ok()?)
    }

    fn contains(&self, page: u32) -> bool {
        self.word(page).is_some_and(|word| word.load(Ordering::Acquire) >> (page % 64) & 1 != 0)
    }

    /// Returns false if `page` is out of range.
    fn insert(&self, page: u32) -> bool {
        self.words.get_or_init(|| (0..self.pages.div_ceil(64)).map(|_| AtomicU64::new(0)).collect());
        self.word(page).map(|word| word.fetch_or(1 << (page % 64), Ordering::Release)).is_some()
    }

    fn remove(&self, page: u32) {
        self.word(page).map(|word| word.fetch_and(!(1 << (page % 64)), Ordering::Release));
    }
}

#[derive(Debug)]
struct Page {
    entries: Box<[u64; PAGE_ENTRIES]>,
    used: AtomicBool,
    /// Pin count, which prevents eviction: one if the page is dirty, plus one for each logged copy that is
    /// not yet written in place.
    pins: u32,
    /// The content in the sidecar, if that lags behind `entries`.
    recorded: Option<Box<[u64; PAGE_ENTRIES]>>,
    /// Whether the page is marked as lagging in the sidecar.
    may_lag: bool,
}

/// What to do with a loaded page that is all zeros.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Empty {
    Mark,
    Cache,
}

/// The result of looking up an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lookup {
    /// The entry.
    pub(super) entry: Entry,
    /// Whether the entry's page has changed since the image was opened. If so, all its entries were
    /// validated.
    pub(super) page_changed: bool,
}

fn place(index: u64) -> (u32, usize) {
    let (page, within) = (index / PAGE_ENTRIES as u64, index % PAGE_ENTRIES as u64);
    (u32::try_from(page).unwrap_or(u32::MAX), usize::try_from(within).unwrap_or_default())
}

impl BatPages {
    /// A cache for the BAT of `entries` entries at `offset`. The last page must lie entirely within `file`.
    pub(super) fn new(file: Arc<dyn BlockFile>, offset: u64, entries: u64) -> Self {
        Self::with(file, Place::Table(offset), entries.div_ceil(PAGE_ENTRIES as u64))
    }

    /// A cache for the sector bitmaps of `chunks` chunks, none of which has been located yet.
    pub(super) fn bitmaps(file: Arc<dyn BlockFile>, chunks: u64) -> Self {
        Self::with(file, Place::Bitmaps(RwLock::default()), chunks * BITMAP_PAGES)
    }

    fn with(file: Arc<dyn BlockFile>, place: Place, pages: u64) -> Self {
        Self {
            file,
            place,
            cache: &table_cache::SHARED,
            shards: (0..SHARDS).map(|_| Arc::default()).collect(),
            changed: PageSet::new(pages),
            empty: PageSet::new(pages),
            dirty: Mutex::default(),
            sidecar: None,
            recording: AtomicU64::new(0),
        }
    }

    /// Makes the cache copy each changed page to the sidecar file, where page `n` is stored as `first + n`.
    pub(super) fn with_sidecar(mut self, sidecar: &Option<Arc<MetadataSidecar>>, first: u64) -> Self {
        self.sidecar = sidecar.clone().map(|sidecar| (sidecar, first));
        self
    }

    /// Writes a changed page to the sidecar file. `old` holds the previous values of the modified entries,
    /// which start at index `changed`. The page must be locked.
    fn keep(&self, page: u32, entries: &[u64; PAGE_ENTRIES], changed: usize, old: &[u64]) {
        if let Some((sidecar, first)) = &self.sidecar {
            sidecar.keep(first + u64::from(page), entries, changed, old);
        }
    }

    fn set_lagging(&self, page: u32, lags: bool) -> bool {
        self.sidecar
            .as_ref()
            .is_some_and(|(sidecar, first)| sidecar.set_lagging(first + u64::from(page), lags))
    }

    /// Writes the changes of a locked page that the sidecar lacks.
    fn record(&self, page: u32, slot: &mut Page) {
        let Some(recorded) = slot.recorded.take() else { return };
        let differs = |word: &usize| recorded[*word] != slot.entries[*word];
        if let Some((first, last)) = (0..PAGE_ENTRIES).find(differs).zip((0..PAGE_ENTRIES).rfind(differs)) {
            self.keep(page, &slot.entries, first, &recorded[first..=last]);
        }
    }

    /// Completes a locked page in the sidecar, so that recovery infers nothing for it.
    fn end_lag(&self, page: u32, slot: &mut Page) {
        self.record(page, slot);
        if std::mem::take(&mut slot.may_lag) {
            self.set_lagging(page, false);
        }
    }

    /// Writes the changes of `pages` that the sidecar lacks, and all further changes until the result is
    /// dropped.
    pub(super) fn record_changes(&self, pages: impl Iterator<Item = u32>) -> Recording<'_> {
        self.recording.fetch_add(1, Ordering::SeqCst);
        for page in pages {
            if let Some(slot) = self.shard(page).pages.write().get_mut(&page) {
                self.record(page, slot);
            }
        }
        Recording(&self.recording)
    }

    /// Completes `pages` in the sidecar. A flush does so between copying and logging them.
    pub(super) fn end_lags(&self, pages: &BTreeSet<u32>) {
        for page in pages {
            if let Some(slot) = self.shard(*page).pages.write().get_mut(page) {
                self.end_lag(*page, slot);
            }
        }
    }

    /// Completes all pages in the sidecar, and lets none lag again.
    pub(super) fn forbid_lag(&self) {
        self.recording.fetch_add(1, Ordering::SeqCst);
        for shard in &self.shards {
            shard.pages.write().iter_mut().for_each(|(page, slot)| self.end_lag(*page, slot));
        }
    }

    /// Where page `page` is in the file, if that is known.
    pub(super) fn page_offset(&self, page: u32) -> Option<u64> {
        let page = u64::from(page);
        match &self.place {
            Place::Table(offset) => Some(offset + page * PAGE_LEN as u64),
            Place::Bitmaps(_) => {
                Some(self.bitmap_at(page / BITMAP_PAGES)? + page % BITMAP_PAGES * PAGE_LEN as u64)
            }
        }
    }

    /// Where the bitmap of `chunk` is, if that is known.
    pub(super) fn bitmap_at(&self, chunk: u64) -> Option<u64> {
        match &self.place {
            Place::Table(_) => None,
            Place::Bitmaps(known) => known.read().get(&chunk).copied(),
        }
    }

    /// Records the file offset of the bitmap of `chunk`, which never changes.
    pub(super) fn learn_bitmap(&self, chunk: u64, offset: u64) {
        if let Place::Bitmaps(known) = &self.place {
            known.write().insert(chunk, offset);
        }
    }

    /// Calls `look` with page `page`, loading it if necessary.
    ///
    /// # Errors
    /// Fails if the page cannot be read.
    pub(super) fn look<T>(&self, page: u32, look: impl Fn(&[u64; PAGE_ENTRIES]) -> T) -> io::Result<T> {
        loop {
            if let Some(slot) = self.shard(page).pages.read().get(&page) {
                slot.used.store(true, Ordering::Relaxed);
                return Ok(look(&slot.entries));
            }
            self.load(page, Empty::Cache)?;
        }
    }

    /// Like [`BatPages::look`], but returns `None` instead of blocking. With `as_recorded`, leaves out the
    /// changes that the sidecar lacks.
    pub(super) fn try_look<T>(
        &self,
        page: u32,
        as_recorded: bool,
        look: impl FnOnce(&[u64; PAGE_ENTRIES]) -> T,
    ) -> Option<T> {
        let pages = self.shard(page).pages.try_read()?;
        let slot = pages.get(&page)?;
        if !slot.used.load(Ordering::Relaxed) {
            slot.used.store(true, Ordering::Relaxed);
        }
        Some(look(slot.recorded.as_ref().filter(|_| as_recorded).unwrap_or(&slot.entries)))
    }

    /// Calls `change` to modify `words` of page `page`. `change` returns whether it changed anything. If
    /// the change `is_inferable`, the sidecar may lag behind it.
    ///
    /// # Errors
    /// Fails, changing nothing, if the page cannot be read or allocated.
    pub(super) fn update(
        &self,
        page: u32,
        words: &Range<usize>,
        is_inferable: bool,
        change: impl Fn(&mut [u64; PAGE_ENTRIES]) -> bool,
    ) -> Result<(), DiskError> {
        loop {
            {
                let mut dirty = self.dirty.lock();
                if let Some(slot) = self.shard(page).pages.write().get_mut(&page) {
                    slot.used.store(true, Ordering::Relaxed);
                    if !self.changed.contains(page) {
                        if !change(&mut slot.entries.clone()) {
                            return Ok(());
                        }
                        self.prepare_change(page, slot)?;
                    }
                    let old: SmallVec<u64, 8> = slot.entries.get(words.clone()).unwrap_or_default().into();
                    let defers = is_inferable && self.recording.load(Ordering::SeqCst) == 0;
                    if change(&mut slot.entries) {
                        let was_clean = dirty.pages.insert(page);
                        slot.pins += u32::from(was_clean);
                        // Marking the page would not pay if each write is flushed.
                        if defers && !was_clean && !slot.may_lag {
                            slot.may_lag = self.set_lagging(page, true);
                        }
                        if !slot.may_lag {
                            self.keep(page, &slot.entries, words.start, &old);
                        } else if slot.recorded.is_none() {
                            let recorded = slot.recorded.insert(slot.entries.clone());
                            recorded.iter_mut().skip(words.start).zip(old).for_each(|(to, word)| *to = word);
                        }
                    }
                    if !defers {
                        self.record(page, slot);
                    }
                    return Ok(());
                }
            }
            self.load(page, Empty::Cache).map_err(DiskError::Read)?;
        }
    }

    /// Returns the entry at `index`, loading its page if necessary.
    ///
    /// # Errors
    /// Fails if the page cannot be read.
    pub(super) fn get(&self, index: u64) -> io::Result<Lookup> {
        loop {
            let cached = || self.find(&self.shard(place(index).0).pages.read(), index);
            if let Some(found) = self.find_empty(index).or_else(cached) {
                return Ok(found);
            }
            self.load(place(index).0, Empty::Mark)?;
        }
    }

    /// Returns the entry at `index`, or `None` if that would block. Does not wait for the shard's lock,
    /// because an update holds that lock while writing the sidecar.
    pub(super) fn peek(&self, index: u64) -> Option<Lookup> {
        self.find_empty(index).or_else(|| self.find(&*self.shard(place(index).0).pages.try_read()?, index))
    }

    fn find_empty(&self, index: u64) -> Option<Lookup> {
        let page = place(index).0;
        self.empty
            .contains(page)
            .then(|| Lookup { entry: Entry(0), page_changed: self.changed.contains(page) })
    }

    fn find(&self, pages: &HashMap<u32, Page>, index: u64) -> Option<Lookup> {
        let (page, within) = place(index);
        let slot = pages.get(&page)?;
        if !slot.used.load(Ordering::Relaxed) {
            slot.used.store(true, Ordering::Relaxed);
        }
        let entry = Entry(slot.entries.get(within).copied()?);
        Some(Lookup { entry, page_changed: self.changed.contains(page) })
    }

    /// Sets the entry at `index`. `freed` is the file offset of a block to release once a flush has made the
    /// change durable. Before the first change to a page, `check` validates the page's other entries.
    ///
    /// # Errors
    /// Fails, changing nothing, if the page cannot be read or allocated, or `check` rejects an entry.
    pub(super) fn set(
        &self,
        index: u64,
        entry: Entry,
        freed: Option<u64>,
        check: impl Fn(u64, Entry) -> Result<(), InvalidEntry>,
    ) -> Result<(), DiskError> {
        let (page, within) = place(index);
        let shard = self.shard(page);
        loop {
            let mut dirty = self.dirty.lock();
            let mut pages = shard.pages.write();
            if let Some(slot) = pages.get_mut(&page) {
                if !self.changed.contains(page) {
                    let first = u64::from(page) * PAGE_ENTRIES as u64;
                    for (n, raw) in (first..).zip(slot.entries.iter()) {
                        if n != index {
                            check(n, Entry(*raw)).map_err(|what| {
                                DiskError::Corrupt(format!(
                                    "{what}; blocks near it cannot be allocated or freed"
                                ))
                            })?;
                        }
                    }
                    self.prepare_change(page, slot)?;
                }
                let old = slot.entries.get_mut(within).map(|to| std::mem::replace(to, entry.0));
                slot.pins += u32::from(dirty.pages.insert(page));
                dirty.freed.extend(freed);
                self.keep(page, &slot.entries, within, old.as_slice());
                return Ok(());
            }
            drop((pages, dirty));
            self.load(page, Empty::Cache).map_err(DiskError::Read)?;
        }
    }

    /// The backlog for the next flush: the number of dirty pages, and of freed blocks.
    pub(super) fn backlog(&self) -> (usize, usize) {
        let dirty = self.dirty.lock();
        (dirty.pages.len(), dirty.freed.len())
    }

    /// Returns and clears the set of dirty pages. The pages stay pinned in the cache until the caller unpins
    /// them.
    pub(super) fn take_dirty(&self) -> Dirty {
        std::mem::take(&mut *self.dirty.lock())
    }

    /// Requeues changes that could not be logged.
    pub(super) fn restore(&self, taken: Dirty) {
        let mut twice = Vec::new();
        {
            let mut dirty = self.dirty.lock();
            dirty.freed.extend(taken.freed);
            for page in taken.pages {
                if !dirty.pages.insert(page) {
                    twice.push(page);
                }
            }
        }
        for page in twice {
            self.unpin(page);
        }
    }

    /// Copies the current content of a pinned page.
    pub(super) fn image(&self, page: u32) -> Option<Box<[u8; PAGE_LEN]>> {
        let pages = self.shard(page).pages.read();
        let slot = pages.get(&page)?;
        Some(bytes_of(&slot.entries))
    }

    /// Releases one pin of a page.
    pub(super) fn unpin(&self, page: u32) {
        if let Some(slot) = self.shard(page).pages.write().get_mut(&page) {
            slot.pins = slot.pins.saturating_sub(1);
        }
    }

    /// Number of cached pages.
    #[cfg(test)]
    pub(super) fn resident(&self) -> usize {
        self.shards.iter().map(|shard| shard.pages.read().len()).sum()
    }

    fn load(&self, page: u32, empty: Empty) -> io::Result<()> {
        let shard = self.shard(page);
        let _loading = shard.loading.lock();
        if shard.pages.read().contains_key(&page) {
            return Ok(());
        }
        let mut bytes = [0; PAGE_LEN];
        let offset = self.page_offset(page).ok_or(io::ErrorKind::NotFound)?;
        self.file.read_exact_at(&mut bytes, offset)?;
        if empty == Empty::Mark && bytes == [0; PAGE_LEN] && self.empty.insert(page) {
            return Ok(());
        }
        let entries = Box::new(entries_of(&bytes));
        let slot = Page { entries, used: AtomicBool::new(true), pins: 0, recorded: None, may_lag: false };
        // Before the page can change.
        self.empty.remove(page);
        shard.pages.write().insert(page, slot);
        self.cache.add(shard, page, PAGE_LEN);
        Ok(())
    }

    fn shard(&self, page: u32) -> &Arc<Shard> {
        let n = usize::try_from(page).unwrap_or_default() % SHARDS;
        &self.shards[n]
    }

    /// Precedes the first change of a locked page, which may be a hole. Writing it unchanged allocates it, and
    /// unlike `fallocate` also unshares a reflinked page and does not wait for direct I/O.
    fn prepare_change(&self, page: u32, slot: &Page) -> Result<(), DiskError> {
        if let Some(offset) = self.page_offset(page) {
            self.file.write_all_at(&bytes_of(&slot.entries)[..], offset).map_err(DiskError::of_write)?;
        }
        self.changed.insert(page);
        Ok(())
    }
}

pub(super) fn bytes_of(entries: &[u64; PAGE_ENTRIES]) -> Box<[u8; PAGE_LEN]> {
    let mut bytes = Box::new([0; PAGE_LEN]);
    for (entry, to) in entries.iter().zip(bytes.as_chunks_mut::<8>().0) {
        *to = entry.to_le_bytes();
    }
    bytes
}

pub(super) fn entries_of(bytes: &[u8; PAGE_LEN]) -> [u64; PAGE_ENTRIES] {
    let mut entries = [0; PAGE_ENTRIES];
    for (entry, from) in entries.iter_mut().zip(bytes.as_chunks::<8>().0) {
        *entry = u64::from_le_bytes(*from);
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::MemoryFile;

    const CACHED: usize = 256;
    const PAGES: u64 = 3 * CACHED as u64;

    /// A table whose bytes are all `byte`.
    fn table_in(cache: &'static TableCache, byte: u8) -> BatPages {
        let file = MemoryFile::with_len(4096);
        file.write_all_at(&vec![byte; 3 * CACHED * PAGE_LEN], 4096).unwrap();
        BatPages { cache, ..BatPages::new(Arc::new(file), 4096, PAGES * PAGE_ENTRIES as u64) }
    }

    fn table() -> BatPages {
        table_in(TableCache::separate(CACHED, PAGE_LEN), 2)
    }

    fn scan(table: &BatPages, pages: Range<u64>) {
        for page in pages {
            table.get(page * PAGE_ENTRIES as u64).unwrap();
        }
    }

    fn ok(_: u64, _: Entry) -> Result<(), InvalidEntry> {
        Ok(())
    }

    #[test]
    fn files_share_one_bound_and_an_idle_one_yields_its_pages() {
        let idle = table();
        scan(&idle, 0..PAGES);
        assert_eq!(idle.resident(), CACHED);
        let busy = table_in(idle.cache, 2);
        scan(&busy, 0..PAGES);
        assert_eq!((idle.resident(), busy.resident()), (0, CACHED));
    }

    #[test]
    fn page_in_use_outlasts_a_scan_of_another_file() {
        let used = table();
        let other = table_in(used.cache, 2);
        scan(&other, 0..PAGES);
        scan(&used, 0..1);
        for page in 0..PAGES {
            scan(&other, page..page + 1);
            assert!(used.peek(0).is_some(), "evicted by page {page}");
        }
    }

    #[test]
    fn pages_that_stay_in_use_are_bounded_too() {
        let table = table();
        for page in 0..PAGES {
            (0..page).for_each(|used| _ = table.peek(used * PAGE_ENTRIES as u64));
            scan(&table, page..page + 1);
        }
        assert!(table.resident() <= CACHED + CACHED / 16, "{}", table.resident());
    }

    #[test]
    fn eviction_does_not_wait_for_the_lock_of_another_file() {
        let hung = table();
        scan(&hung, 0..1);
        let held = hung.shard(0).pages.write();
        let other = table_in(hung.cache, 2);
        scan(&other, 0..PAGES);
        assert_eq!((held.len(), other.resident()), (1, CACHED - 1));
    }

    #[test]
    fn empty_page_takes_no_memory_until_it_changes() {
        let table = table_in(TableCache::separate(CACHED, PAGE_LEN), 0);
        assert_eq!(table.peek(5), None);
        scan(&table, 0..PAGES);
        assert_eq!((table.resident(), table.peek(5).unwrap().entry), (0, Entry(0)));
        table.set(5, Entry::ZERO, None, ok).unwrap();
        assert_eq!((table.resident(), table.peek(5).unwrap().entry), (1, Entry::ZERO));
    }

    #[test]
    fn files_are_told_to_flush_only_while_changed_pages_exceed_the_bound() {
        let table = table();
        let change = |pages: Range<u64>| {
            pages.for_each(|page| table.set(page * PAGE_ENTRIES as u64, Entry::ZERO, None, ok).unwrap());
            table.cache.needs_flush(table.backlog().0 * PAGE_LEN)
        };
        assert!(!change(0..CACHED as u64));
        assert!(change(0..2 * CACHED as u64));
        assert!(!table.cache.needs_flush(PAGE_LEN));
        table.take_dirty().pages.into_iter().for_each(|page| table.unpin(page));
        scan(&table, 2 * CACHED as u64..PAGES);
        assert_eq!(table.resident(), CACHED);
        assert!(!table.cache.needs_flush(usize::MAX));
    }

    #[test]
    fn dirty_page_is_not_evicted() {
        let table = table();
        table.set(5, Entry(99 << 20 | 6), None, ok).unwrap();
        let sweep = || scan(&table, 1..PAGES);
        sweep();
        assert_eq!(table.peek(5).unwrap().entry, Entry(99 << 20 | 6));
        let taken = table.take_dirty();
        assert_eq!(taken.pages.iter().copied().collect::<Vec<_>>(), [0]);
        assert_eq!(crate::image::vhdx::le::u64_at(&table.image(0).unwrap()[..], 40), 99 << 20 | 6);
        // Dirty the page again during the flush, which pins it twice. It is evicted only after both unpins.
        table.set(6, Entry::ZERO, Some(7), ok).unwrap();
        table.unpin(0);
        sweep();
        assert_eq!(table.peek(6).unwrap().entry, Entry::ZERO);
        assert_eq!(table.take_dirty().freed, [7]);
        table.unpin(0);
        sweep();
        assert_eq!(table.peek(6), None);
    }

    #[test]
    fn requeuing_a_dirty_page_does_not_leak_a_cache_pin() {
        let table = table();
        table.set(5, Entry::ZERO, Some(1), ok).unwrap();
        let taken = table.take_dirty();
        table.set(6, Entry::ZERO, Some(2), ok).unwrap();
        table.restore(taken);
        let taken = table.take_dirty();
        assert_eq!((taken.pages.len(), taken.freed), (1, vec![2, 1]));
        assert_eq!(table.shard(0).pages.read()[&0].pins, 1);
    }

    #[test]
    fn bat_update_fails_if_neighbouring_entry_is_invalid() {
        let table = table_in(&table_cache::SHARED, 0);
        let bad = |index: u64, _| if index == 9 { Err(InvalidEntry::NoParent(9)) } else { Ok(()) };
        assert!(matches!(table.set(5, Entry::ZERO, None, bad), Err(DiskError::Corrupt(_))));
        assert_eq!(table.get(5).unwrap(), Lookup { entry: Entry(0), page_changed: false });
        // Overwriting the invalid entry itself succeeds, because its old value is not validated.
        table.set(9, Entry::ZERO, None, bad).unwrap();
        assert!(table.get(5).unwrap().page_changed);
        assert_eq!(table.backlog(), (1, 0));
    }
}
