//! The in-memory block table: each block's location, and whether its bitmap is known to be full. Reads take
//! no lock.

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

/// One entry per block: 5 bytes of memory each.
#[derive(Debug)]
pub(super) struct Table {
    places: Box<[AtomicU32]>,
    fullness: Box<[AtomicU8]>,
}

impl Table {
    pub(super) fn new(places: Vec<u32>) -> Self {
        let fullness = places.iter().map(|_| AtomicU8::new(0)).collect();
        Self { places: places.into_iter().map(AtomicU32::new).collect(), fullness }
    }

    /// File offset of `block`, which starts with its bitmap.
    pub(super) fn get(&self, block: u32) -> Option<u64> {
        let place = self.raw(block);
        (place != UNALLOCATED).then(|| u64::from(place) * 512)
    }

    /// The entry in its on-disk form: a sector number, or `UNALLOCATED`.
    pub(super) fn raw(&self, block: u32) -> u32 {
        usize::try_from(block)
            .ok()
            .and_then(|i| self.places.get(i))
            .map_or(UNALLOCATED, |place| place.load(Ordering::Acquire))
    }

    /// Sets the entry of `block` to sector `place`, or to `UNALLOCATED`. The block's content must already be
    /// written.
    pub(super) fn set(&self, block: u32, place: u32, fullness: Fullness) {
        self.set_fullness(block, fullness);
        if let Some(entry) = usize::try_from(block).ok().and_then(|i| self.places.get(i)) {
            entry.store(place, Ordering::Release);
        }
    }

    pub(super) fn fullness(&self, block: u32) -> Fullness {
        let code = usize::try_from(block).ok().and_then(|i| self.fullness.get(i));
        match code.map_or(0, |c| c.load(Ordering::Acquire)) {
            1 => Fullness::Full,
            2 => Fullness::Partial,
            _ => Fullness::Unknown,
        }
    }

    /// Like [`Table::set_fullness`], but only replaces `Unknown`, because any other cached state is newer
    /// than the bitmap that the caller read from the file.
    pub(super) fn learn_fullness(&self, block: u32, fullness: Fullness) {
        let code = if fullness == Fullness::Full { 1 } else { 2 };
        if let Some(entry) = usize::try_from(block).ok().and_then(|i| self.fullness.get(i)) {
            let _ = entry.compare_exchange(0, code, Ordering::AcqRel, Ordering::Acquire);
        }
    }

    pub(super) fn set_fullness(&self, block: u32, fullness: Fullness) {
        let code = match fullness {
            Fullness::Unknown => 0,
            Fullness::Full => 1,
            Fullness::Partial => 2,
        };
        if let Some(entry) = usize::try_from(block).ok().and_then(|i| self.fullness.get(i)) {
            entry.store(code, Ordering::Release);
        }
    }

    /// The start sectors of all allocated blocks.
    pub(super) fn places(&self) -> impl Iterator<Item = u32> + '_ {
        self.places.iter().map(|p| p.load(Ordering::Acquire)).filter(|p| *p != UNALLOCATED)
    }
}
