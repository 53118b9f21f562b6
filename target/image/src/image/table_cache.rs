//! The memory bound that the table caches of all VHD and VHDX files in the process share.
//!
//! Each file keeps its own pages under its own locks, and a hit never comes here. A miss registers its page, and
//! evicts pages of any file by the clock algorithm. Eviction never waits for a file's lock, whose holder may hang.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::limits::{MAX_TABLE_MEMORY, MIN_UNFLUSHED_TABLE_MEMORY};

/// Pages that one miss examines at most.
const SCAN_MAX: usize = 128;

/// The approximate size of the entries that describe a page, here and in its file's map.
const PAGE_OVERHEAD: usize = 128;

pub(super) static SHARED: TableCache = TableCache::new(MAX_TABLE_MEMORY);

/// The cached pages of one file, or a part of them.
pub(super) trait Pages: Send + Sync {
    /// Drops `page`, unless it is pinned or locked, or was used since the last call and `spares_used` is set.
    /// Returns whether it is gone. Must not block.
    fn evict(&self, page: u32, spares_used: bool) -> bool;
}

/// Frees the slots of a map that has lost most of its pages. Each file would otherwise keep its largest map.
pub(super) fn shrink<T>(pages: &mut HashMap<u32, T>) {
    if pages.len() < pages.capacity() / 4 {
        pages.shrink_to_fit();
    }
}

pub(super) struct TableCache {
    limit: usize,
    clock: Mutex<Clock>,
    /// Whether pages that cannot be evicted have kept the last miss from making room.
    is_overfull: AtomicBool,
}

struct Clock {
    /// Each page with its owner and size. That of a closed file stays until its turn comes.
    pages: VecDeque<(Weak<dyn Pages>, u32, usize)>,
    bytes: usize,
}

impl TableCache {
    pub(super) const fn new(limit: usize) -> Self {
        let clock = Mutex::new(Clock { pages: VecDeque::new(), bytes: 0 });
        Self { limit, clock, is_overfull: AtomicBool::new(false) }
    }

    /// Registers a page of `len` bytes that `owner` has just inserted, and makes room for it. The caller must not
    /// hold the lock on the owner's pages.
    pub(super) fn add(&self, owner: &Arc<impl Pages + 'static>, page: u32, len: usize) {
        let owner = Arc::downgrade(owner);
        let Clock { pages, bytes } = &mut *self.clock.lock();
        *bytes += len + PAGE_OVERHEAD;
        for _ in 0..SCAN_MAX {
            if *bytes <= self.limit {
                break;
            }
            let Some((owner, page, len)) = pages.pop_front() else { break };
            // Pages that are always in use must not let the cache grow.
            let spares_used = *bytes <= self.limit + self.limit / 16;
            if owner.upgrade().is_none_or(|owner| owner.evict(page, spares_used)) {
                *bytes -= len + PAGE_OVERHEAD;
            } else {
                pages.push_back((owner, page, len));
            }
        }
        pages.push_back((owner, page, len));
        // A run of pinned pages delays eviction even if they are few.
        self.is_overfull.store(*bytes > self.limit + self.limit / 8, Ordering::Relaxed);
    }

    /// Whether a file with `dirty` bytes of changed pages should flush, so that they can be evicted.
    pub(super) fn needs_flush(&self, dirty: usize) -> bool {
        dirty >= MIN_UNFLUSHED_TABLE_MEMORY && self.is_overfull.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for TableCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableCache").field("limit", &self.limit).finish_non_exhaustive()
    }
}

#[cfg(test)]
impl TableCache {
    /// A cache of its own, with room for `pages` pages of `len` bytes.
    pub(super) fn separate(pages: usize, len: usize) -> &'static Self {
        Box::leak(Box::new(Self::new(pages * (len + PAGE_OVERHEAD))))
    }
}
