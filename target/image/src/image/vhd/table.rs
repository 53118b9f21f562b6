//! The in-memory block table: each block's location, and whether its bitmap is known to be full. Reads take
//! no lock.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};

use super::layout::UNALLOCATED;

/// The cached state of a block's bitmap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fullness {
    /// The bitmap has not been read yet.
    Unknown,
    /// Every sector counts as written.
    Full,
    /// Some sectors are absent, and read as zero or from the parent.
    Partial,
}

const PAGE_BLOCKS: usize = 1024;

/// 5 bytes of memory for each block, in pages that exist only once one of their blocks is allocated.
#[derive(Debug)]
pub(super) struct Table(Box<[OnceLock<Box<Page>>]>);

#[derive(Debug)]
struct Page {
    places: [AtomicU32; PAGE_BLOCKS],
    fullness: [AtomicU8; PAGE_BLOCKS],
}

impl Page {
    /// A page that begins with `places`.
    fn new(places: &[u32]) -> Box<Self> {
        Box::new(Self {
            places: std::array::from_fn(|n| AtomicU32::new(places.get(n).copied().unwrap_or(UNALLOCATED))),
            fullness: [const { AtomicU8::new(0) }; PAGE_BLOCKS],
        })
    }
}

impl Table {
    pub(super) fn new(places: &[u32]) -> Self {
        let page = |places: &[u32]| {
            let is_empty = places.iter().all(|place| *place == UNALLOCATED);
            if is_empty { OnceLock::new() } else { Page::new(places).into() }
        };
        Self(places.chunks(PAGE_BLOCKS).map(page).collect())
    }

    fn page(&self, block: u32) -> Option<&OnceLock<Box<Page>>> {
        self.0.get(usize::try_from(block).ok()? / PAGE_BLOCKS)
    }

    /// The place and fullness of `block`, unless its page is empty.
    fn entry(&self, block: u32) -> Option<(&AtomicU32, &AtomicU8)> {
        let (page, within) = (self.page(block)?.get()?, usize::try_from(block).ok()? % PAGE_BLOCKS);
        Some((&page.places[within], &page.fullness[within]))
    }

    /// File offset of `block`, which starts with its bitmap.
    pub(super) fn get(&self, block: u32) -> Option<u64> {
        let place = self.raw(block);
        (place != UNALLOCATED).then(|| u64::from(place) * 512)
    }

    /// The entry in its on-disk form: a sector number, or `UNALLOCATED`.
    pub(super) fn raw(&self, block: u32) -> u32 {
        self.entry(block).map_or(UNALLOCATED, |(place, _)| place.load(Ordering::Acquire))
    }

    /// Sets the entry of `block` to sector `place`, or to `UNALLOCATED`. The block's content must already be
    /// written.
    pub(super) fn set(&self, block: u32, place: u32, fullness: Fullness) {
        if let Some(page) = self.page(block) {
            page.get_or_init(|| Page::new(&[]));
        }
        self.set_fullness(block, fullness);
        if let Some((entry, _)) = self.entry(block) {
            entry.store(place, Ordering::Release);
        }
    }

    pub(super) fn fullness(&self, block: u32) -> Fullness {
        match self.entry(block).map_or(0, |(_, code)| code.load(Ordering::Acquire)) {
            1 => Fullness::Full,
            2 => Fullness::Partial,
            _ => Fullness::Unknown,
        }
    }

    /// Like [`Table::set_fullness`], but only replaces `Unknown`, because any other cached state is newer
    /// than the bitmap that the caller read from the file.
    pub(super) fn learn_fullness(&self, block: u32, fullness: Fullness) {
        let code = if fullness == Fullness::Full { 1 } else { 2 };
        if let Some((_, entry)) = self.entry(block) {
            let _ = entry.compare_exchange(0, code, Ordering::AcqRel, Ordering::Acquire);
        }
    }

    pub(super) fn set_fullness(&self, block: u32, fullness: Fullness) {
        let code = match fullness {
            Fullness::Unknown => 0,
            Fullness::Full => 1,
            Fullness::Partial => 2,
        };
        if let Some((_, entry)) = self.entry(block) {
            entry.store(code, Ordering::Release);
        }
    }

    /// The start sectors of all allocated blocks.
    pub(super) fn places(&self) -> impl Iterator<Item = u32> + '_ {
        let places = self.0.iter().filter_map(OnceLock::get).flat_map(|page| &page.places);
        places.map(|p| p.load(Ordering::Acquire)).filter(|p| *p != UNALLOCATED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_with_an_allocated_block_take_memory() {
        let mut places = vec![UNALLOCATED; 5000];
        places[1024] = 7;
        let table = Table::new(&places);
        let pages = || table.0.iter().filter_map(OnceLock::get).count();
        assert_eq!((pages(), table.get(1024), table.get(4999)), (1, Some(7 * 512), None));
        table.set(4999, 9, Fullness::Full);
        assert_eq!((pages(), table.fullness(4999), table.get(4998)), (2, Fullness::Full, None));
        assert_eq!(Vec::from_iter(table.places()), [7, 9]);
    }
}
