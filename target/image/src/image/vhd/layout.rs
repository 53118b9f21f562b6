//! Reads and validates the metadata: both footers, the dynamic header, the location of the block table, and
//! each block against the end of the file, the metadata and all other blocks.
//!
//! This needs 4 bytes of memory per block, and 8 more while the blocks are sorted, bounded by
//! [`MAX_VHD_BLOCKS`].

use std::ops::Range;

use super::bitmap::bitmap_len;
use super::block_map::BlockMap;
use super::fingerprint::{FINGERPRINT_LEN, Fingerprint};
use super::footer::{FOOTER_LEN, Fault, Footer, Kind};
use super::header::{HEADER_LEN, Header, Locator};
use crate::image::{BlockFile, Format, OpenError};
use crate::limits::{MAX_VHD_BLOCKS, MAX_VHD_FREE_SLOTS};

/// The table entry of an unallocated block.
pub(super) const UNALLOCATED: u32 = u32::MAX;
const SECTOR: u64 = 512;
/// Maximum number of faults that are listed individually.
const MAX_FAULTS: usize = 100;

/// Where the valid footer was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FooterLocation {
    /// The last 512 bytes.
    End,
    /// The footer is in the last 511 bytes, as very old programs wrote it.
    ShortEnd,
    /// The copy at the start: the footer at the end is missing or damaged.
    Start,
}

/// The footer of a file.
#[derive(Clone, Debug)]
pub(super) struct FoundFooter {
    pub(super) footer: Footer,
    pub(super) place: FooterLocation,
    /// Length of the file.
    pub(super) len: u64,
    /// The footer copy at the start of the file, or why it is invalid. Fixed disks have no copy.
    pub(super) copy: Result<Footer, Fault>,
}

fn host(field: &'static str) -> impl Fn(std::io::Error) -> OpenError {
    move |e| OpenError::io(Format::Vhd, field, e)
}

fn footer_at(file: &dyn BlockFile, at: u64, len: usize) -> Result<Result<Footer, Fault>, OpenError> {
    let mut bytes = [0; FOOTER_LEN];
    file.read_exact_at(bytes.get_mut(..len).unwrap_or_default(), at).map_err(host("footer"))?;
    Ok(Footer::parse(bytes))
}

/// Finds the footer: at the end, or failing that the copy at the start.
pub(super) fn find_footer(file: &dyn BlockFile) -> Result<FoundFooter, OpenError> {
    let len = file.len().map_err(host("file"))?;
    let Some(end) = len.checked_sub(512) else {
        return Err(OpenError::damaged(
            Format::Vhd,
            "file",
            format!("its {len} bytes are less than a footer"),
        ));
    };
    let copy = footer_at(file, 0, FOOTER_LEN)?;
    let at_end = footer_at(file, end, FOOTER_LEN)?;
    let short = footer_at(file, end + 1, FOOTER_LEN - 1)?;
    let (footer, place) = match (&at_end, &short, &copy) {
        (Ok(footer), _, _) => (footer.clone(), FooterLocation::End),
        (_, Ok(footer), _) => (footer.clone(), FooterLocation::ShortEnd),
        (_, _, Ok(copy)) if matches!(copy.kind(), Ok(Kind::Dynamic | Kind::Differencing)) => {
            (copy.with_tag(None), FooterLocation::Start)
        }
        (Err(Fault::NoCookie), _, Err(Fault::Checksum { stored, computed }))
        | (Err(Fault::Checksum { stored, computed }), ..) => {
            return Err(OpenError::damaged(
                Format::Vhd,
                "footer checksum",
                format!("{stored:#010x}, computed {computed:#010x}, and there is no valid copy"),
            ));
        }
        _ => {
            return Err(OpenError::damaged(
                Format::Vhd,
                "footer",
                "not found at the end of the file, and no copy at its start",
            ));
        }
    };
    Ok(FoundFooter { footer, place, len, copy })
}

impl FoundFooter {
    /// End offset of the file's content, excluding the trailing footer.
    pub(super) fn body_end(&self) -> u64 {
        match self.place {
            FooterLocation::End => self.len.saturating_sub(512),
            FooterLocation::ShortEnd => self.len.saturating_sub(511),
            FooterLocation::Start => self.len,
        }
    }

    /// Returns the disk's size, after checking that it is a positive multiple of 512.
    pub(super) fn disk_size(&self) -> Result<u64, OpenError> {
        let size = self.footer.disk_size();
        if size == 0 || !size.is_multiple_of(SECTOR) {
            return Err(OpenError::damaged(
                Format::Vhd,
                "footer current size",
                format!("{size} bytes; it must be a positive multiple of 512"),
            ));
        }
        Ok(size)
    }
}

/// The fixed layout parameters of a dynamic disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shape {
    /// Virtual size in bytes.
    pub(super) size: u64,
    /// Payload block size in bytes.
    pub(super) block_size: u64,
    /// Length in bytes of the bitmap before each payload.
    pub(super) bitmap_len: u64,
    /// File offset of the block table.
    pub(super) table_offset: u64,
    /// Number of blocks in the virtual disk.
    pub(super) blocks: u32,
}

impl Shape {
    /// The parameters for a disk of `size` bytes, or `None` if it needs more blocks than a table can have.
    pub(super) fn new(size: u64, block_size: u32, table_offset: u64) -> Option<Self> {
        let blocks = u32::try_from(size.div_ceil(block_size.into())).ok()?;
        Some(Self {
            size,
            block_size: block_size.into(),
            bitmap_len: bitmap_len(block_size),
            table_offset,
            blocks,
        })
    }

    /// Length of a block in the file: bitmap plus payload.
    pub(super) fn slot_len(&self) -> u64 {
        self.bitmap_len + self.block_size
    }

    /// Payload alignment: 4 KiB, as in Windows 8 and later, unless blocks are smaller.
    fn unit(&self) -> u64 {
        if self.block_size < 4096 { SECTOR } else { 4096 }
    }

    /// The first block offset at or after `end` at which the payload is aligned.
    pub(super) fn slot_after(&self, end: u64) -> u64 {
        (end + self.bitmap_len).next_multiple_of(self.unit()) - self.bitmap_len
    }

    /// Distance in bytes between consecutive blocks that we allocate.
    pub(super) fn stride(&self) -> u64 {
        self.slot_after(self.slot_len() + self.slot_after(0)) - self.slot_after(0)
    }

    /// Length of a file whose last block ends at `end`. The footer must follow without a gap, because QEMU
    /// allocates its next block at `end` and overwrites the footer with that block's bitmap. If there were a
    /// gap, the old footer would appear in the new block's payload.
    pub(super) fn file_len(end: u64) -> u64 {
        end.next_multiple_of(SECTOR) + SECTOR
    }

    /// Whether a file of `len` bytes, whose last block ends at `end`, has room for the footer and ends before
    /// the payload of the next block to be allocated. Stale bytes before that payload are harmless: they lie
    /// in padding, or in the new block's bitmap, which is always written.
    pub(super) fn is_trimmed(&self, end: u64, len: u64) -> bool {
        (Self::file_len(end)..=self.slot_after(end) + self.bitmap_len).contains(&len)
    }

    /// Number of sectors in `block`. The last block may be partial.
    pub(super) fn sectors_in(&self, block: u32) -> u64 {
        let start = u64::from(block) * self.block_size;
        self.block_size.min(self.size.saturating_sub(start)) / SECTOR
    }
}

/// The result of scanning all table entries.
#[derive(Clone, Debug, Default)]
pub(super) struct BlockScan {
    /// Descriptions of the first [`MAX_FAULTS`] errors, such as overlapping or out-of-bounds blocks.
    pub(super) faults: Vec<String>,
    /// Total number of errors found.
    pub(super) fault_count: u64,
    /// Gaps large enough for a block, at most [`MAX_VHD_FREE_SLOTS`].
    pub(super) gaps: Vec<Range<u64>>,
    /// Total bytes in gaps large enough for a block and in the file's unused tail.
    pub(super) unused: u64,
    /// End offset of the last block or metadata structure.
    pub(super) end: u64,
    /// Number of allocated blocks.
    pub(super) allocated: u64,
    /// Whether all payload is aligned to 4 KiB.
    pub(super) aligned: bool,
}

impl BlockScan {
    fn fault(&mut self, text: String) {
        self.fault_count += 1;
        if self.faults.len() < MAX_FAULTS {
            self.faults.push(text);
        }
    }
}

/// The metadata of a dynamic or differencing disk. Its block table may contain invalid entries; see `scan`.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) shape: Shape,
    pub(super) header: Header,
    /// One entry per block of the disk; the file's table may be longer.
    pub(super) table: Vec<u32>,
    pub(super) scan: BlockScan,
    /// The file ranges of the footer copy, header, table, block map and locators.
    pub(super) metadata: Vec<Range<u64>>,
    /// `None` also if a block has overwritten it.
    pub(super) block_map: Option<BlockMap>,
    pub(super) fingerprint: Option<Fingerprint>,
    /// The place for a fingerprint, if a locator has room for one.
    pub(super) fingerprint_at: Option<u64>,
    /// The parts of the file that are not blocks.
    areas: Vec<Area>,
}

impl Layout {
    /// Reads the header and table, and scans all blocks. Faults of individual blocks are recorded in
    /// `scan`.
    pub(super) fn load(file: &dyn BlockFile, found: &FoundFooter) -> Result<Self, OpenError> {
        let damaged = |field: &'static str, detail: String| OpenError::damaged(Format::Vhd, field, detail);
        let at = found.footer.data_offset();
        let body_end = found.body_end();
        let header_area = area(at, HEADER_LEN as u64).filter(|a| a.start >= 512 && a.end <= body_end);
        let Some(header_area) = header_area else {
            return Err(damaged(
                "footer data offset",
                format!("{at:#x} is not inside the file of {} bytes", found.len),
            ));
        };
        let mut bytes = [0; HEADER_LEN];
        file.read_exact_at(&mut bytes, at).map_err(host("dynamic header"))?;
        let header = Header::parse(bytes)?;
        let size = found.disk_size()?;
        let (entries, block_size) = (header.table_entries(), header.block_size());
        let shape = Shape::new(size, block_size, header.table_offset()).filter(|s| s.blocks <= entries);
        let Some(shape) = shape else {
            return Err(damaged(
                "table entries",
                format!("{entries} blocks of {block_size} bytes are less than the disk's {size} bytes"),
            ));
        };
        let table_area = area(shape.table_offset, u64::from(entries) * 4)
            .filter(|a| a.end <= body_end && a.start >= 512 && a.start.is_multiple_of(4));
        let Some(table_area) = table_area else {
            return Err(damaged(
                "table offset",
                format!(
                    "{entries} entries at {:#x} are not inside the file of {} bytes",
                    shape.table_offset, found.len
                ),
            ));
        };
        if shape.blocks > MAX_VHD_BLOCKS {
            return Err(OpenError::unsupported(
                Format::Vhd,
                "block size",
                format!(
                    "{} blocks of {block_size} bytes; at most {MAX_VHD_BLOCKS} are supported",
                    shape.blocks
                ),
            )
            .advise("convert it to a larger block size"));
        }
        let mut areas =
            vec![(0..512, "footer copy"), (header_area, "dynamic header"), (table_area, "block table")];
        let mut spaces = Vec::new();
        // Only differencing disks have locators. The areas that they point to count as metadata.
        for Locator { offset, len, space, .. } in header.locators() {
            let Some(name) = area(offset, len.into()).filter(|a| a.end <= body_end) else {
                return Err(damaged(
                    "parent locator",
                    format!("{len} bytes at {offset:#x} are not inside the file of {} bytes", found.len),
                ));
            };
            spaces.push(offset..(offset + u64::from(space)).min(body_end));
            areas.push((name, "parent locator"));
        }
        areas.sort_by_key(|(a, _)| a.start);
        for [(a, a_name), (b, b_name)] in areas.array_windows() {
            if a.end > b.start {
                return Err(damaged(b_name, format!("at {:#x} it overlaps the {a_name}", b.start)));
            }
        }
        let table = read_table(file, &shape)?;
        let is_free = |range: &Range<u64>| {
            let overlaps = |other: &Range<u64>| range.start < other.end && other.start < range.end;
            let places = table.iter().filter(|place| **place != UNALLOCATED);
            let mut blocks =
                places.map(|place| u64::from(*place) * SECTOR).map(|at| at..at + shape.slot_len());
            !areas.iter().any(|(area, _)| overlaps(area)) && !blocks.any(|block| overlaps(&block))
        };
        let fingerprint_at = header.locators().zip(&spaces).find_map(|(locator, space)| {
            let range = area(locator.fingerprint_at(), FINGERPRINT_LEN as u64)?;
            (range.end <= space.end && is_free(&range)).then_some(range.start)
        });
        let mut fingerprint = header.fingerprint();
        if let (None, Some(at)) = (fingerprint, fingerprint_at) {
            let mut bytes = [0; FINGERPRINT_LEN];
            file.read_exact_at(&mut bytes, at).map_err(host("parent locator"))?;
            fingerprint = header.decode_fingerprint(&bytes);
        }
        let block_map = BlockMap::find(file, &found.footer, &header, body_end).map_err(host("block map"))?;
        let block_map = block_map.filter(|map| map.ranges().iter().all(is_free));
        spaces.extend(block_map.iter().flat_map(BlockMap::ranges));
        let scan = scan(&shape, &table, (&areas, &spaces), body_end);
        let metadata = areas.iter().map(|(area, _)| area.clone()).chain(spaces).collect();
        Ok(Self { shape, header, table, scan, metadata, block_map, fingerprint, fingerprint_at, areas })
    }

    /// End offset of all metadata but the footer.
    pub(super) fn metadata_end(&self) -> u64 {
        self.metadata.iter().map(|range| range.end).max().unwrap_or(0)
    }

    /// File offset of `block`, if it is allocated.
    pub(super) fn block_at(&self, block: usize) -> Option<u64> {
        self.table.get(block).filter(|place| **place != UNALLOCATED).map(|place| u64::from(*place) * SECTOR)
    }

    /// Whether the image would be consistent with `table` as its block table.
    pub(super) fn is_sound_with(&self, table: &[u32], found: &FoundFooter) -> bool {
        scan(&self.shape, table, (&self.areas, &[]), found.body_end()).fault_count == 0
    }

    /// Fails if any block is out of bounds or overlaps another structure.
    pub(super) fn require_sound(&self) -> Result<(), OpenError> {
        match self.scan.faults.first() {
            None => Ok(()),
            Some(first) => Err(OpenError::damaged(
                Format::Vhd,
                "block table",
                if self.scan.fault_count == 1 {
                    first.clone()
                } else {
                    format!("{first} (and {} more such faults)", self.scan.fault_count - 1)
                },
            )),
        }
    }
}

/// The range and name of a metadata structure.
type Area = (Range<u64>, &'static str);

fn area(start: u64, len: u64) -> Option<Range<u64>> {
    start.checked_add(len).map(|end| start..end)
}

fn read_table(file: &dyn BlockFile, shape: &Shape) -> Result<Vec<u32>, OpenError> {
    // This allocation is bounded, because the table was already checked to fit within the file.
    let mut table = Vec::with_capacity(usize::try_from(shape.blocks).unwrap_or(0));
    let mut chunk = vec![0; 64 * 1024];
    let mut at = shape.table_offset;
    let end = at + u64::from(shape.blocks) * 4;
    while at < end {
        let step = (end - at).min(64 * 1024);
        let part = chunk.get_mut(..usize::try_from(step).unwrap_or(0)).unwrap_or_default();
        file.read_exact_at(part, at).map_err(host("block table"))?;
        table.extend(part.as_chunks::<4>().0.iter().map(|entry| u32::from_be_bytes(*entry)));
        at += step;
    }
    Ok(table)
}

/// Finds overlapping or out-of-bounds blocks, and free gaps in the file. `spaces` are the ranges reserved for
/// parent locators and the block map. They never count as free, but blocks written by another program are allowed to overlap
/// them.
fn scan(shape: &Shape, table: &[u32], (areas, spaces): (&[Area], &[Range<u64>]), body_end: u64) -> BlockScan {
    let mut scan = BlockScan { aligned: true, ..BlockScan::default() };
    let mut places: Vec<(u32, u32)> = table
        .iter()
        .zip(0u32..)
        .filter(|(at, _)| **at != UNALLOCATED)
        .map(|(at, block)| (*at, block))
        .collect();
    places.sort_unstable();
    scan.allocated = u64::try_from(places.len()).unwrap_or(u64::MAX);
    let mut before: Option<(u64, u32)> = None;
    let mut cursor = 512;
    let mut kept: Vec<_> = areas.iter().map(|(area, _)| area).chain(spaces).collect();
    kept.sort_by_key(|range| range.start);
    let mut rest = kept.iter().peekable();
    for (sector, block) in places {
        let start = u64::from(sector) * SECTOR;
        let end = start + shape.slot_len();
        if end > body_end {
            scan.fault(format!(
                "block {block} at {start:#x} needs {} bytes, but the file's data ends at {body_end:#x}",
                shape.slot_len()
            ));
        }
        if let Some((_, name)) = areas.iter().find(|(a, _)| start < a.end && a.start < end) {
            scan.fault(format!("block {block} at {start:#x} overlaps the {name}"));
        }
        if let Some((before_end, other)) = before
            && start < before_end
        {
            scan.fault(format!("blocks {other} and {block} overlap at {start:#x}"));
        }
        while let Some(a) = rest.next_if(|a| a.start <= start) {
            scan.gap(cursor..a.start, shape);
            cursor = cursor.max(a.end);
        }
        scan.gap(cursor..start, shape);
        scan.aligned &= (start + shape.bitmap_len).is_multiple_of(4096);
        cursor = cursor.max(end);
        before = Some((before.map_or(end, |(e, _)| e.max(end)), block));
    }
    for a in rest {
        scan.gap(cursor..a.start, shape);
        cursor = cursor.max(a.end);
    }
    scan.end = cursor;
    let tail = body_end.saturating_sub(scan.end);
    // Tolerate unused space of up to one bitmap plus 4 KiB before the footer, because Windows page-aligns the
    // footer.
    if tail > shape.bitmap_len + 4096 {
        scan.unused += tail;
    }
    scan
}

impl BlockScan {
    fn gap(&mut self, gap: Range<u64>, shape: &Shape) {
        let slot = shape.slot_after(gap.start);
        if slot.checked_add(shape.slot_len()).is_some_and(|end| end <= gap.end) {
            self.unused += gap.end - gap.start;
            if self.gaps.len() < MAX_VHD_FREE_SLOTS {
                self.gaps.push(gap);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_blocks_have_aligned_payload() {
        for (block, stride) in
            [(2u32 << 20, (2 << 20) + 4096), (4 << 20, (4 << 20) + 4096), (4096, 8192), (512, 1024)]
        {
            let shape = Shape::new(1 << 30, block, 1536).unwrap();
            assert_eq!(shape.stride(), stride, "{block}");
            for end in [1537, 2048, 8192, 8192 + 3584, 12_345_856] {
                let slot = shape.slot_after(end);
                let payload = slot + shape.bitmap_len;
                assert!(slot >= end && slot - end < 4096, "{block} {end}");
                assert!(payload.is_multiple_of(u64::from(block).min(4096)));
                assert_eq!(shape.slot_after(slot + shape.slot_len()), slot + shape.stride());
                assert!(shape.is_trimmed(end, Shape::file_len(end)));
                assert!(shape.is_trimmed(end, payload) && !shape.is_trimmed(end, payload + 512));
            }
        }
    }
}
