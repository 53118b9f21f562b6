//! Finds the end of a file's content, and its free slots.
//!
//! After a crash, the file may extend past what its BAT references, with payload of blocks whose entries were
//! lost. Opening the file truncates that tail only if the log is replayed. Otherwise the tail stays, and new
//! blocks are allocated beyond it, where the file reads as zero.

use std::io;
use std::ops::ControlFlow;

use super::MIB;
use super::bat::{Entry, Shape, State};
use super::bat_scan::scan;
use super::container::{Container, InvalidEntry, Reserved};
use super::mib_map::MibMap;
use crate::image::BlockFile;
use crate::limits::{MAX_VHDX_BAT_SCAN, MAX_VHDX_FILE_LEN};

/// The parts of a [`Container`] needed to search for free space.
#[derive(Clone, Debug)]
pub(super) struct ContentLayout {
    bat: std::ops::Range<u64>,
    shape: Shape,
    /// End offset of the last structure that is not a block.
    parts_end: u64,
    /// Length of the file.
    len: u64,
}

impl ContentLayout {
    /// Takes the layout from `container`, whose file is now `len` bytes long.
    pub(super) fn of(container: &Container, len: u64) -> Self {
        Self { bat: container.bat(), shape: container.shape, parts_end: container.reserved.end(), len }
    }

    /// End offset of the last referenced structure or block. A block may extend past the end of the file.
    ///
    /// # Errors
    /// Fails if the BAT cannot be read.
    pub(super) fn end_of_content(&self, file: &dyn BlockFile) -> io::Result<u64> {
        let mut end = self.parts_end;
        scan(file, self.bat.clone(), |index, entry| {
            // Ignore entries that point past the end of the file, since they are corrupt.
            if let Some(offset) = entry.claim().filter(|offset| *offset < self.len) {
                let length = if self.shape.block_of(index).is_some() { self.shape.block_size() } else { MIB };
                end = end.max(offset.saturating_add(length));
            }
            ControlFlow::Continue(())
        })?;
        Ok(end)
    }

    /// Detects truncation: returns the end offset of the first block or bitmap whose data extends past the
    /// end of the file.
    ///
    /// # Errors
    /// Fails if the BAT cannot be read.
    pub(super) fn end_of_missing(&self, file: &dyn BlockFile, size: u64) -> io::Result<Option<u64>> {
        let mut missing = None;
        scan(file, self.bat.clone(), |index, entry| {
            let end = entry.offset().saturating_add(stored_len(self.shape, size, index, entry));
            missing = (end > self.len && end > entry.offset()).then_some(end);
            if missing.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(missing)
    }

    /// Finds up to `most` unreferenced slots in `file`, which is `len` bytes long, or none if the BAT is too
    /// large to scan. The on-disk BAT must be current.
    ///
    /// # Errors
    /// The outer error is a failed read. The inner one reports overlapping blocks, where a write to one would
    /// corrupt the other.
    pub(super) fn free_slots(
        &self,
        file: &dyn BlockFile,
        reserved: &Reserved,
        len: u64,
        most: usize,
    ) -> io::Result<Result<Vec<u64>, InvalidEntry>> {
        if self.bat.end - self.bat.start > MAX_VHDX_BAT_SCAN || len > MAX_VHDX_FILE_LEN {
            return Ok(Ok(Vec::new()));
        }
        let (block, mut map) = (self.shape.block_size(), MibMap::new(len / MIB * MIB));
        reserved.iter().for_each(|range| {
            map.take(range);
        });
        let mut shared = None;
        scan(file, self.bat.clone(), |index, entry| {
            if let Some(offset) = entry.claim() {
                let number = self.shape.block_of(index);
                let length = if number.is_some() { block } else { MIB };
                let range = offset..offset.saturating_add(length);
                let counts = number.map_or(self.shape.is_differencing(), |n| n < self.shape.blocks());
                // Report only overlaps between blocks. A block that overlaps a metadata structure is rejected
                // later, when it is accessed.
                if !map.take(&range) && counts && reserved.hit(&range).is_none() {
                    shared = Some(InvalidEntry::Shared { index, offset });
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        })?;
        if let Some(shared) = shared {
            return Ok(Err(shared));
        }
        let places = |run: std::ops::Range<u64>| {
            (0..(run.end - run.start) / block).map(move |n| run.start + n * block)
        };
        Ok(Ok(map.free_runs().flat_map(places).take(most).collect()))
    }

    /// An offset from which space is safe to allocate: past the end of the file, and of every block.
    ///
    /// # Errors
    /// Fails if the BAT cannot be read.
    pub(super) fn fresh_space(&self, file: &dyn BlockFile) -> io::Result<u64> {
        let file_end = self.len.next_multiple_of(MIB);
        if self.bat.end - self.bat.start <= MAX_VHDX_BAT_SCAN {
            return Ok(file_end.max(self.end_of_content(file)?));
        }
        // The BAT is too large to scan, so assume the worst case: a block that starts in the file's last MiB.
        Ok(file_end + (self.shape.block_size() - MIB))
    }
}

/// The number of bytes that the file must contain for the block or bitmap that `entry` points to. For the
/// last block, this excludes the part beyond the virtual disk's `size`.
pub(super) fn stored_len(shape: Shape, size: u64, index: u64, entry: Entry) -> u64 {
    match (entry.state(), shape.block_of(index)) {
        (State::FullyPresent | State::PartiallyPresent, Some(block)) => {
            size.saturating_sub(block.saturating_mul(shape.block_size())).min(shape.block_size())
        }
        (State::FullyPresent, None) if shape.is_differencing() => MIB,
        _ => 0,
    }
}
