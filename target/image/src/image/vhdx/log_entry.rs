//! Encodes and decodes log entries (MS-VHDX 2.3.1).
//!
//! An entry consists of a header, descriptors and one data sector per data descriptor, in 4 KiB sectors of
//! the ring. The first eight and last four bytes of each page are stored in its descriptor. In the data
//! sector they are replaced by a signature and the sequence number, which reveal a torn write.

use std::io;
use std::ops::Range;

use uuid::Uuid;

use super::region::{TABLE_LEN, TABLE_OFFSETS};
use super::{MIB, header, le};
use crate::image::BlockFile;

/// Size in bytes of a log sector, and of a logged page.
pub(super) const SECTOR: u32 = 4096;
/// `SECTOR` as a buffer length.
pub(super) const SECTOR_LEN: usize = 4096;
const HEADER_LEN: usize = 64;
const DESCRIPTOR_LEN: usize = 32;

/// The region of the file that holds the circular log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ring {
    /// File offset, a multiple of 1 MiB.
    pub(super) offset: u64,
    /// Length in bytes, a non-zero multiple of 1 MiB.
    pub(super) len: u32,
}

impl Ring {
    /// `pos + by`, wrapping at the end of the ring.
    pub(super) fn advance(self, pos: u32, by: u32) -> u32 {
        let at = (u64::from(pos) + u64::from(by)) % u64::from(self.len.max(1));
        u32::try_from(at).unwrap_or_default()
    }

    /// The ring's range in the file.
    pub(super) fn range(self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.len)
    }

    /// Reads the sector at `pos`.
    pub(super) fn read(self, file: &dyn BlockFile, pos: u32, buf: &mut [u8; SECTOR_LEN]) -> io::Result<()> {
        file.read_exact_at(buf, self.offset + u64::from(pos))
    }

    /// Writes whole sectors at `pos`, wrapping at the end of the ring.
    pub(super) fn write(self, file: &dyn BlockFile, pos: u32, bytes: &[u8]) -> io::Result<()> {
        let to_end = usize::try_from(self.len - pos).unwrap_or(usize::MAX).min(bytes.len());
        let (first, second) = bytes.split_at(to_end);
        file.write_all_at(first, self.offset + u64::from(pos))?;
        if !second.is_empty() {
            file.write_all_at(second, self.offset)?;
        }
        Ok(())
    }
}

/// The header of an entry, without its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryHeader {
    /// Length of the whole entry in bytes.
    pub(super) length: u32,
    /// Ring position of the oldest entry that is still needed.
    pub(super) tail: u32,
    /// The sequence number: one more than that of the previous entry, and never zero.
    pub(super) sequence: u64,
    /// Number of descriptors.
    pub(super) descriptors: u32,
    /// The GUID of the log that this entry belongs to.
    pub(super) log: Uuid,
    /// A file length that is known to be durable (`FlushedFileOffset`).
    pub(super) flushed_length: u64,
    /// A file length that covers all allocated space (`LastFileOffset`).
    pub(super) last_length: u64,
}

/// Length in bytes of an entry with `pages` data descriptors.
pub(super) fn length_for(pages: u32) -> u32 {
    descriptor_sectors(pages).saturating_add(pages).saturating_mul(SECTOR)
}

fn descriptor_sectors(descriptors: u32) -> u32 {
    let bytes = HEADER_LEN as u64 + DESCRIPTOR_LEN as u64 * u64::from(descriptors);
    u32::try_from(bytes.div_ceil(SECTOR.into())).unwrap_or(u32::MAX)
}

/// The new content of one page of the file.
#[derive(Debug)]
pub(super) struct PageImage {
    /// File offset, a multiple of 4 KiB.
    pub(super) offset: u64,
    pub(super) bytes: Box<[u8; SECTOR_LEN]>,
}

/// Encodes an entry that contains `pages`. The header's `length` and `descriptors` are computed from them.
pub(super) fn encode<'a>(
    mut header: EntryHeader,
    pages: impl ExactSizeIterator<Item = &'a PageImage>,
) -> Vec<u8> {
    header.descriptors = u32::try_from(pages.len()).unwrap_or(u32::MAX);
    header.length = length_for(header.descriptors);
    let mut buf = vec![0; usize::try_from(header.length).unwrap_or_default()];
    let table_len = usize::try_from(descriptor_sectors(header.descriptors)).unwrap_or_default() * SECTOR_LEN;
    let table_len = table_len.min(buf.len());
    let (table, sectors) = buf.split_at_mut(table_len);
    le::put(table, 0, b"loge");
    le::put(table, 8, &header.length.to_le_bytes());
    le::put(table, 12, &header.tail.to_le_bytes());
    le::put(table, 16, &header.sequence.to_le_bytes());
    le::put(table, 24, &header.descriptors.to_le_bytes());
    le::put(table, 32, &header.log.to_bytes_le());
    le::put(table, 48, &header.flushed_length.to_le_bytes());
    le::put(table, 56, &header.last_length.to_le_bytes());
    let descriptors =
        table.get_mut(HEADER_LEN..).unwrap_or_default().as_chunks_mut::<DESCRIPTOR_LEN>().0.iter_mut();
    for ((page, descriptor), sector) in pages.zip(descriptors).zip(sectors.as_chunks_mut::<SECTOR_LEN>().0) {
        let (leading, trailing) = (&page.bytes[..8], &page.bytes[SECTOR_LEN - 4..]);
        le::put(descriptor, 0, b"desc");
        le::put(descriptor, 4, trailing);
        le::put(descriptor, 8, leading);
        le::put(descriptor, 16, &page.offset.to_le_bytes());
        le::put(descriptor, 24, &header.sequence.to_le_bytes());
        let sequence = header.sequence.to_le_bytes();
        sector.copy_from_slice(page.bytes.as_slice());
        le::put(sector, 0, b"data");
        le::put(sector, 4, &sequence[4..]);
        le::put(sector, SECTOR_LEN - 4, &sequence[..4]);
    }
    let sum = header::checksum(&buf);
    le::put(&mut buf, 4, &sum.to_le_bytes());
    buf
}

impl EntryHeader {
    /// Decodes the header at the start of `sector`, if it is plausible for an entry of `log` in `ring`.
    pub(super) fn decode(sector: &[u8; SECTOR_LEN], ring: Ring, log: Uuid) -> Option<Self> {
        let header = Self {
            length: le::u32_at(sector, 8),
            tail: le::u32_at(sector, 12),
            sequence: le::u64_at(sector, 16),
            descriptors: le::u32_at(sector, 24),
            log: le::guid_at(sector, 32),
            flushed_length: le::u64_at(sector, 48),
            last_length: le::u64_at(sector, 56),
        };
        let sound = sector.starts_with(b"loge")
            && header.log == log
            && header.sequence > 0
            && header.length > 0
            && header.length.is_multiple_of(SECTOR)
            && header.length <= ring.len
            && header.tail.is_multiple_of(SECTOR)
            && header.tail < ring.len
            && descriptor_sectors(header.descriptors) <= header.length / SECTOR;
        sound.then_some(header)
    }

    /// Whether the checksum of the entry at `pos` is valid.
    pub(super) fn has_valid_checksum(&self, file: &dyn BlockFile, ring: Ring, pos: u32) -> io::Result<bool> {
        let mut sector = [0; SECTOR_LEN];
        let (mut at, mut sum, mut stored) = (pos, 0, 0);
        for n in 0..self.length / SECTOR {
            ring.read(file, at, &mut sector)?;
            if n == 0 {
                stored = le::u32_at(&sector, 4);
                le::put(&mut sector, 4, &[0; 4]);
            }
            sum = crc32c::crc32c_append(sum, &sector);
            at = ring.advance(at, SECTOR);
        }
        Ok(sum == stored)
    }

    /// Calls `change` for each change in the entry at `pos`, in order. The checksum must have been verified.
    /// The inner error describes an invalid descriptor; earlier changes have then already been passed to
    /// `change`.
    pub(super) fn visit(
        &self,
        file: &dyn BlockFile,
        ring: Ring,
        pos: u32,
        mut change: impl FnMut(Change<'_>) -> io::Result<()>,
    ) -> io::Result<Result<(), String>> {
        let mut table = [0; SECTOR_LEN];
        let mut data = [0; SECTOR_LEN];
        let sectors = self.length / SECTOR;
        let mut next_data = descriptor_sectors(self.descriptors);
        for n in 0..self.descriptors {
            let at = HEADER_LEN as u64 + DESCRIPTOR_LEN as u64 * u64::from(n);
            let within = usize::try_from(at % u64::from(SECTOR)).unwrap_or_default();
            if n == 0 || within == 0 {
                let sector = u32::try_from(at / u64::from(SECTOR)).unwrap_or_default();
                ring.read(file, ring.advance(pos, sector * SECTOR), &mut table)?;
            }
            let descriptor = table.get(within..).unwrap_or_default();
            let offset = le::u64_at(descriptor, 16);
            if le::u64_at(descriptor, 24) != self.sequence {
                return Ok(Err(format!("descriptor {n} belongs to another entry")));
            }
            if !offset.is_multiple_of(SECTOR.into()) {
                return Ok(Err(format!("descriptor {n} has offset {offset}, which is no multiple of 4096")));
            }
            if descriptor.starts_with(b"zero") {
                let length = le::u64_at(descriptor, 8);
                let end = offset.checked_add(length).filter(|_| length.is_multiple_of(SECTOR.into()));
                let Some(end) = end else {
                    return Ok(Err(format!("descriptor {n} zeroes {length} bytes at {offset}")));
                };
                change(Change::Zero(offset..end))?;
            } else if descriptor.starts_with(b"desc") {
                if next_data >= sectors {
                    return Ok(Err(format!("descriptor {n} has no data sector within the entry")));
                }
                ring.read(file, ring.advance(pos, next_data * SECTOR), &mut data)?;
                next_data += 1;
                let sequence = u64::from(le::u32_at(&data, 4)) << 32 | u64::from(le::u32_at(&data, 4092));
                if !data.starts_with(b"data") || sequence != self.sequence {
                    return Ok(Err(format!("the data sector of descriptor {n} belongs to another entry")));
                }
                le::put(&mut data, 0, descriptor.get(8..16).unwrap_or_default());
                le::put(&mut data, SECTOR_LEN - 4, descriptor.get(4..8).unwrap_or_default());
                change(Change::Page(offset, &data))?;
            } else {
                return Ok(Err(format!("descriptor {n} has an unknown signature")));
            }
        }
        Ok(Ok(()))
    }
}

/// One change recorded in a log entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change<'a> {
    /// Write these bytes to the page at this offset.
    Page(u64, &'a [u8; SECTOR_LEN]),
    /// Zero this range, which is aligned to 4 KiB.
    Zero(Range<u64>),
}

impl Change<'_> {
    /// The file range that it modifies.
    pub(super) fn range(&self) -> Range<u64> {
        match self {
            Self::Page(offset, _) => *offset..offset.saturating_add(SECTOR.into()),
            Self::Zero(range) => range.clone(),
        }
    }
}

/// Whether `range` overlaps an area that log entries may not modify: the log itself, or the header section.
/// The region tables are exempt, since they are changed only through the log (MS-VHDX 2.2.3).
pub(super) fn is_forbidden(range: &Range<u64>, ring: Ring) -> bool {
    let log = ring.range();
    let [first, second] = TABLE_OFFSETS;
    let tables = first..second + TABLE_LEN as u64;
    let in_tables = tables.start <= range.start && range.end <= tables.end;
    !range.is_empty() && (range.start < MIB && !in_tables || range.start < log.end && log.start < range.end)
}
