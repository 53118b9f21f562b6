//! The block map ("batmap") that Xen's blktap keeps behind the block table, with a bit for each block whose sector
//! bitmap is full. blktap requires it in its own images, and does not read the bitmap of such a block.
//!
//! ```text
//! header, one sector:  0 "tdbatmap"   8 u64 offset of the map   16 u32 its sectors   20 u32 version
//!                     24 u32 checksum of the map   28 marker and key hash, which are kept
//! ```
//! A clear bit is always right, so Lunkeep sets none, and clears a block's bit before it frees the block. Map and
//! checksum cannot change atomically. If a crash separates them, the next writable open clears the whole map.

use std::io;
use std::ops::Range;

use super::bytes::{be32, be64, put};
use super::footer::Footer;
use super::header::Header;
use crate::image::BlockFile;

const COOKIE: &[u8; 8] = b"tdbatmap";
const HEADER_LEN: usize = 512;
const CHECKSUM_AT: usize = 24;
const VERSION: u32 = 0x0001_0002;
/// The version whose checksum adds signed bytes.
const SIGNED_VERSION: u32 = 0x0001_0001;
/// The first version of blktap whose images always have a map.
const REQUIRED_SINCE: u32 = 0x0001_0002;
/// The largest block size that blktap accepts.
const MAX_BLOCK_SIZE: u32 = 2 << 20;

/// Whether blktap rejects the image without a map.
pub(super) fn is_required(footer: &Footer, header: &Header) -> bool {
    footer.blktap_version() >= Some(REQUIRED_SINCE) && header.block_size() <= MAX_BLOCK_SIZE
}

/// The location of a map.
#[derive(Clone, Debug)]
pub(super) struct BlockMap {
    header_at: u64,
    space: Range<u64>,
    /// The number of bytes that blktap reads and sums, which depends on the disk's size.
    used: usize,
}

/// A map and its header.
#[derive(Debug)]
pub(super) struct Content {
    header: [u8; HEADER_LEN],
    bits: Vec<u8>,
}

impl BlockMap {
    /// Finds the map in a file whose content ends at `end`. The table must lie within it.
    pub(super) fn find(
        file: &dyn BlockFile,
        footer: &Footer,
        header: &Header,
        end: u64,
    ) -> io::Result<Option<Self>> {
        let header_at = header.table_offset() + (u64::from(header.table_entries()) * 4).next_multiple_of(512);
        let start = header_at + HEADER_LEN as u64;
        if footer.blktap_version().is_none() || header.block_size() > MAX_BLOCK_SIZE || start > end {
            return Ok(None);
        }
        let mut bytes = [0; HEADER_LEN];
        file.read_exact_at(&mut bytes, header_at)?;
        let space = be64(&bytes, 8)..be64(&bytes, 8).saturating_add(u64::from(be32(&bytes, 16)) * 512);
        let used = (footer.current_size() >> 24).max(1).next_multiple_of(512);
        let is_valid = bytes.starts_with(COOKIE) && start <= space.start && space.end <= end;
        let used = usize::try_from(used).ok().filter(|_| is_valid && used <= space.end - space.start);
        Ok(used.map(|used| Self { header_at, space, used }))
    }

    /// The file ranges of the header and the map.
    pub(super) fn ranges(&self) -> [Range<u64>; 2] {
        [self.header_at..self.header_at + HEADER_LEN as u64, self.space.clone()]
    }

    /// Reads the map, and clears the bits of the blocks for which `is_full` is false, or all if the checksum is
    /// wrong. Also returns whether that has changed anything.
    pub(super) fn read(
        &self,
        file: &dyn BlockFile,
        mut is_full: impl FnMut(usize) -> bool,
    ) -> io::Result<(Content, bool)> {
        let mut content = Content { header: [0; HEADER_LEN], bits: vec![0; self.used] };
        file.read_exact_at(&mut content.header, self.header_at)?;
        file.read_exact_at(&mut content.bits, self.space.start)?;
        let is_intact = content.checksum() == be32(&content.header, CHECKSUM_AT);
        let mut has_changed = !is_intact;
        for (index, byte) in content.bits.iter_mut().enumerate().filter(|(_, byte)| **byte != 0) {
            for bit in 0..8 {
                let mask = 0x80 >> bit;
                if *byte & mask != 0 && !(is_intact && is_full(index * 8 + bit)) {
                    *byte &= !mask;
                    has_changed = true;
                }
            }
        }
        content.seal();
        Ok((content, has_changed))
    }

    /// Applies [`BlockMap::read`] to the file, and returns whether that has changed it. Does not sync.
    pub(super) fn retain(
        &self,
        file: &dyn BlockFile,
        is_full: impl FnMut(usize) -> bool,
    ) -> io::Result<bool> {
        let (content, has_changed) = self.read(file, is_full)?;
        if has_changed {
            file.write_all_at(&content.bits, self.space.start)?;
            file.write_all_at(&content.header, self.header_at)?;
        }
        Ok(has_changed)
    }
}

impl Content {
    pub(super) fn empty() -> Self {
        let mut content = Self { header: [0; HEADER_LEN], bits: Vec::new() };
        put(&mut content.header, 0, COOKIE);
        put(&mut content.header, 20, &VERSION.to_be_bytes());
        content.seal();
        content
    }

    fn checksum(&self) -> u32 {
        let is_signed = be32(&self.header, 20) == SIGNED_VERSION;
        let value = |byte: &u8| if is_signed { i32::from(byte.cast_signed()) } else { i32::from(*byte) };
        !self.bits.iter().map(value).fold(0, u32::wrapping_add_signed)
    }

    fn seal(&mut self) {
        let sum = self.checksum();
        put(&mut self.header, CHECKSUM_AT, &sum.to_be_bytes());
    }

    /// The bytes to write at `at`, behind a table of `entries`.
    pub(super) fn encode(&self, at: u64, entries: u32) -> Vec<u8> {
        let sectors = entries.div_ceil(8 * 512);
        let mut bytes = [&self.header[..], &self.bits].concat();
        put(&mut bytes, 8, &(at + HEADER_LEN as u64).to_be_bytes());
        put(&mut bytes, 16, &sectors.to_be_bytes());
        bytes.resize(HEADER_LEN + sectors as usize * 512, 0);
        bytes
    }
}
