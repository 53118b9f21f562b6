//! Sector bitmaps (MS-VHDX 2.5.2), which record whether each sector of a differencing disk is in this file or
//! in the parent.
//!
//! A chunk's bitmap is a 1 MiB block with one bit per sector, least significant bit first. It applies only to
//! blocks that are "partially present". A writer sets bits after writing the sectors, so a reader that sees a
//! bit also sees the data. The parent module documents the durability order.

use std::ops::Range;

use smallvec::SmallVec;

use super::bat::{Entry, PAGE_ENTRIES};
use super::bat_pages::BITMAP_PAGES;
use super::disk::{Mapping, Vhdx};
use super::transfer::Piece;
use crate::image::{Access, BlockStatus, DiskError};

/// Number of sectors that one bitmap page covers.
pub(super) const PAGE_SECTORS: u64 = 64 * PAGE_ENTRIES as u64;

/// A run of sectors in a block, and whether they are present in this file.
type Run = (Range<u64>, bool);

/// Consecutive runs. Most requests have only one.
type Runs = SmallVec<Run, 2>;

/// A run of a block's sectors within one bitmap page. `bit` is the position of the first sector in that page.
struct Segment {
    page: u32,
    bit: u64,
    sectors: Range<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Clear,
    Set,
    SetInferable,
}

impl Vhdx {
    /// The sectors of the block that a piece touches.
    pub(super) fn sectors_of(&self, piece: Piece) -> Range<u64> {
        let sector = self.shape.sector_len();
        piece.within / sector..(piece.within + piece.len) / sector
    }

    fn segments(&self, block: u64, sectors: Range<u64>) -> impl Iterator<Item = Segment> + use<> {
        let first = self.shape.first_sector(block);
        let base = self.shape.chunk_of(block) * BITMAP_PAGES;
        let mut at = sectors.start;
        std::iter::from_fn(move || {
            if at >= sectors.end {
                return None;
            }
            let (page, bit) = ((first + at) / PAGE_SECTORS, (first + at) % PAGE_SECTORS);
            let end = sectors.end.min(at + (PAGE_SECTORS - bit));
            let segment =
                Segment { page: u32::try_from(base + page).unwrap_or(u32::MAX), bit, sectors: at..end };
            at = end;
            Some(segment)
        })
    }

    /// The bitmap pages that cover a range of the disk.
    pub(super) fn bitmap_pages(&self, offset: u64, len: u64) -> Range<u32> {
        let covered = PAGE_SECTORS * self.shape.sector_len();
        let number = |page: u64| u32::try_from(page).unwrap_or(u32::MAX);
        number(offset / covered)..number((offset + len).div_ceil(covered))
    }

    /// File offset of the bitmap of `chunk`, if it has one.
    pub(super) fn locate_bitmap(&self, chunk: u64) -> Result<Option<u64>, DiskError> {
        if let Some(known) = self.bitmaps.bitmap_at(chunk) {
            return Ok(Some(known));
        }
        let index = self.shape.bitmap_index(chunk);
        let found = self.bat.get(index).map_err(DiskError::Read)?;
        let limit = if found.page_changed { self.space.len() } else { self.opened_len() };
        let place = self.bitmap_offset(index, found.entry, limit)?;
        if let Some(place) = place {
            self.bitmaps.learn_bitmap(chunk, place);
        }
        Ok(place)
    }

    /// Allocates a bitmap for the chunk of `block`, if it has none.
    pub(super) fn ensure_bitmap(&self, block: u64) -> Result<(), DiskError> {
        let chunk = self.shape.chunk_of(block);
        let _one = self.new_bitmap.lock();
        if self.locate_bitmap(chunk)?.is_some() {
            return Ok(());
        }
        // Bitmaps are never freed, so first make sure that the entry can be changed.
        let index = self.shape.bitmap_index(chunk);
        self.set_index(index, Entry(0), None)?;
        let place = self.allocate_bitmap()?;
        self.set_index(index, Entry::present(place), None)?;
        self.bitmaps.learn_bitmap(chunk, place);
        Ok(())
    }

    /// Locates the bitmap that covers `block`, so that its pages can be loaded.
    fn require_bitmap(&self, block: u64) -> Result<(), DiskError> {
        match self.locate_bitmap(self.shape.chunk_of(block))? {
            Some(_) => Ok(()),
            None => Err(DiskError::Corrupt(format!(
                "block {block} is partially present, but has no sector bitmap"
            ))),
        }
    }

    /// Splits `sectors` of a partially present block into runs of present and absent sectors.
    pub(super) fn runs(&self, block: u64, sectors: Range<u64>) -> Result<Runs, DiskError> {
        self.require_bitmap(block)?;
        let mut runs = Runs::new();
        for Segment { page, bit, sectors } in self.segments(block, sectors) {
            let part = self.bitmaps.look(page, |words| bit_runs(words, bit, &sectors).collect());
            append(&mut runs, part.map_err(DiskError::Read)?);
        }
        Ok(runs)
    }

    /// Like [`Vhdx::runs`], but returns `None` if that would block. For writing, a sector counts as present
    /// only once the sidecar has its bit, since it may be overwritten with zeros.
    pub(super) fn cached_runs(&self, block: u64, sectors: Range<u64>, access: Access) -> Option<Runs> {
        let writes = access == Access::ReadWrite;
        let mut runs = Runs::new();
        for Segment { page, bit, sectors } in self.segments(block, sectors) {
            append(
                &mut runs,
                self.bitmaps.try_look(page, writes, |words| bit_runs(words, bit, &sectors).collect())?,
            );
        }
        Some(runs)
    }

    /// The first of the [`Vhdx::runs`], without computing the rest.
    fn first_run(&self, block: u64, sectors: Range<u64>) -> Result<Run, DiskError> {
        self.require_bitmap(block)?;
        let (mut first, mut present) = (sectors.start..sectors.start, None);
        for Segment { page, bit, sectors } in self.segments(block, sectors) {
            let found = self.bitmaps.look(page, |words| bit_runs(words, bit, &sectors).next());
            let Some((run, same)) = found.map_err(DiskError::Read)? else { break };
            if *present.get_or_insert(same) != same {
                break;
            }
            first.end = run.end;
            if run.end < sectors.end {
                break;
            }
        }
        Ok((first, present.unwrap_or(true)))
    }

    /// Sets the bits of `sectors`, whose data must already be written.
    pub(super) fn set_bits(&self, block: u64, sectors: Range<u64>) -> Result<(), DiskError> {
        self.change_bits(block, sectors, Change::Set)
    }

    /// Like [`Vhdx::set_bits`], for the block at `place`. Leaves the bits to [inference](super::inference) if
    /// possible.
    pub(super) fn set_written_bits(&self, piece: Piece, place: u64) -> Result<(), DiskError> {
        let change = if place >= self.opened_len() { Change::SetInferable } else { Change::Set };
        self.change_bits(piece.block, self.sectors_of(piece), change)
    }

    /// Marks only `sectors` of `block` as present, clearing stale bits from an earlier allocation.
    pub(super) fn reset_bits(&self, block: u64, sectors: Range<u64>) -> Result<(), DiskError> {
        let all = self.shape.sectors();
        self.change_bits(block, 0..sectors.start, Change::Clear)?;
        self.change_bits(block, sectors.end..all, Change::Clear)?;
        self.set_bits(block, sectors)
    }

    fn change_bits(&self, block: u64, sectors: Range<u64>, change: Change) -> Result<(), DiskError> {
        let (to, is_inferable) = (change != Change::Clear, change == Change::SetInferable);
        self.require_bitmap(block)?;
        for Segment { page, bit, sectors } in self.segments(block, sectors) {
            let bits = bit..bit + (sectors.end - sectors.start);
            let words = word_of(bits.start).0..word_of(bits.end.saturating_sub(1)).0 + 1;
            self.bitmaps.update(page, &words, is_inferable, |words| fill(words, &bits, to))?;
        }
        Ok(())
    }

    /// Fills `buf` from the parent, or with zeros if there is none.
    pub(super) fn read_parent(&self, buf: &mut [u8], block: u64, within: u64) -> Result<(), DiskError> {
        match &self.backing {
            Some(backing) => backing.read(buf, block * self.shape.block_size() + within),
            None => {
                buf.fill(0);
                Ok(())
            }
        }
    }

    /// Whether `piece` is deallocated in the parent, or there is no parent.
    pub(super) fn is_empty_in_parent(&self, piece: Piece) -> Result<bool, DiskError> {
        let offset = piece.block * self.shape.block_size() + piece.within;
        self.backing.as_ref().map_or(Ok(true), |backing| backing.is_empty(offset, piece.len))
    }

    /// Whether the start of `piece` comes from this file rather than the parent, and the length of that run.
    pub(super) fn is_present(&self, piece: Piece) -> Result<(bool, u64), DiskError> {
        let _held = self.lock_shared(piece.block);
        match self.mapping(piece.block)? {
            Mapping::Zero | Mapping::At(_) => Ok((true, piece.len)),
            Mapping::Parent => Ok((false, piece.len)),
            Mapping::Partial(_) => {
                let (run, present) = self.first_run(piece.block, self.sectors_of(piece))?;
                Ok((present, (run.end - run.start) * self.shape.sector_len()))
            }
        }
    }

    /// The allocation status at the start of `piece`, and the length of that run.
    pub(super) fn status(&self, piece: Piece) -> Result<(BlockStatus, u64), DiskError> {
        let below = |len: u64| match &self.backing {
            Some(backing) => backing.status(piece.block * self.shape.block_size() + piece.within, len),
            None => Ok((BlockStatus::Deallocated, len)),
        };
        if self.mapping(piece.block)? == Mapping::Zero {
            return Ok((BlockStatus::Deallocated, piece.len));
        }
        match self.is_present(piece)? {
            (true, len) => Ok((BlockStatus::Mapped, len)),
            (false, len) => below(len),
        }
    }
}

/// Appends the runs of the next page, joining a run that crosses the page boundary.
fn append(runs: &mut Runs, next: Runs) {
    for (run, present) in next {
        match runs.last_mut() {
            Some((last, same)) if *same == present => last.end = run.end,
            _ => runs.push((run, present)),
        }
    }
}

fn word_of(bit: u64) -> (usize, u64) {
    (usize::try_from(bit / 64).unwrap_or(usize::MAX), 1 << (bit % 64))
}

/// Splits `sectors` into runs of equal bits. `bit` is the position of the first sector in `words`.
pub(super) fn bit_runs<'a>(
    words: &'a [u64; PAGE_ENTRIES],
    bit: u64,
    sectors: &'a Range<u64>,
) -> impl Iterator<Item = Run> + use<'a> {
    let is_present = move |sector: u64| {
        let (word, mask) = word_of(bit + (sector - sectors.start));
        words.get(word).is_some_and(|word| word & mask != 0)
    };
    let mut at = sectors.start;
    std::iter::from_fn(move || {
        let (start, present) = (at, is_present(at));
        while at < sectors.end && is_present(at) == present {
            at += 1;
        }
        (at > start).then_some((start..at, present))
    })
}

/// Sets `bits` to the value `to`. Returns whether any changed.
pub(super) fn fill(words: &mut [u64; PAGE_ENTRIES], bits: &Range<u64>, to: bool) -> bool {
    let mut changed = false;
    let mut bit = bits.start;
    while bit < bits.end {
        let count = (64 - bit % 64).min(bits.end - bit);
        let mask = (u64::MAX >> (64 - count)) << (bit % 64);
        if let Some(word) = words.get_mut(word_of(bit).0) {
            let now = if to { *word | mask } else { *word & !mask };
            changed |= now != *word;
            *word = now;
        }
        bit += count;
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bitmap_ranges_can_be_set_and_read_across_word_boundaries() {
        let mut words = [0; PAGE_ENTRIES];
        assert!(fill(&mut words, &(60..130), true) && !fill(&mut words, &(70..120), true));
        assert_eq!((words[0], words[1], words[2]), (0xf << 60, u64::MAX, 3));
        assert!(fill(&mut words, &(64..65), false));
        let runs: Vec<Run> = bit_runs(&words, 58, &(0..80)).collect();
        assert_eq!(runs, [(0..2, false), (2..6, true), (6..7, false), (7..72, true), (72..80, false)]);
    }
}
