//! Zeroing and deallocation.
//!
//! A deallocated block gets the state "zero", never "unmapped", for which the specification lets readers
//! return any data. In a differencing disk, "zero" also hides the parent's data. Blocks of a fixed disk are
//! never freed.

use std::io;
use std::sync::atomic::Ordering;

use super::bat::Entry;
use super::disk::{Mapping, Vhdx};
use super::transfer::Piece;
use crate::image::{Disk, DiskError};

/// Zeroes a range. With `may_deallocate`, whole blocks are freed, and holes are punched for the rest.
pub(super) fn write_zeroes(
    disk: &Vhdx,
    offset: u64,
    len: u64,
    may_deallocate: bool,
) -> Result<(), DiskError> {
    disk.health.writable()?;
    if !disk.in_range(offset, len) {
        let error = io::Error::new(io::ErrorKind::InvalidInput, "the range ends past the disk");
        return Err(DiskError::Write(error));
    }
    let _recording = disk.prepare_zeros(offset, len)?;
    for piece in disk.pieces(offset, len) {
        if may_deallocate && !disk.fixed && disk.is_whole(piece) {
            disk.deallocate(piece)?;
        } else {
            disk.zero(piece, may_deallocate && !disk.fixed)?;
        }
    }
    Ok(())
}

impl Vhdx {
    /// Whether `piece` covers its whole block. The last block may be short.
    pub(super) fn is_whole(&self, piece: Piece) -> bool {
        let start = piece.block * self.shape.block_size();
        let end = (start + self.shape.block_size()).min(self.geometry().size);
        piece.within == 0 && start + piece.len == end
    }

    /// Deallocates a whole block, which then reads as zero.
    fn deallocate(&self, piece: Piece) -> Result<(), DiskError> {
        if self.is_zero_already(piece)? {
            return Ok(());
        }
        self.start_session()?;
        self.flush_if_backlogged()?;
        let _owned = self.lock_exclusive(piece.block);
        self.health.writable()?;
        match self.mapping(piece.block)? {
            Mapping::Zero => Ok(()),
            Mapping::Parent => self.set_entry(piece.block, Entry::ZERO, None),
            // I/O through a mapped `Extent` may be in flight, so keep the block allocated and only punch a
            // hole.
            Mapping::At(_) | Mapping::Partial(_) if self.is_pinned(piece.block) => {
                self.zero_allocated(piece, true).map(|_| ())
            }
            Mapping::At(place) | Mapping::Partial(place) => {
                self.set_entry(piece.block, Entry::ZERO, Some(place))
            }
        }
    }

    fn is_zero_already(&self, piece: Piece) -> Result<bool, DiskError> {
        match self.mapping(piece.block)? {
            Mapping::Zero => Ok(true),
            Mapping::Parent => self.is_empty_in_parent(piece),
            Mapping::At(_) | Mapping::Partial(_) => Ok(false),
        }
    }

    fn zero(&self, piece: Piece, may_deallocate: bool) -> Result<(), DiskError> {
        if self.is_zero_already(piece)? {
            return Ok(());
        }
        self.start_session()?;
        self.flush_if_backlogged()?;
        {
            let _held = self.lock_shared(piece.block);
            self.health.writable()?;
            if self.zero_allocated(piece, may_deallocate)? {
                return Ok(());
            }
        }
        let _owned = self.lock_exclusive(piece.block);
        self.health.writable()?;
        if self.zero_allocated(piece, may_deallocate)? {
            return Ok(());
        }
        if self.is_whole(piece) {
            return self.set_entry(piece.block, Entry::ZERO, None);
        }
        // A new slot is already zero, so only the bitmap bits need to be set.
        self.allocate_block(piece, |_| Ok(()))
    }

    /// Zeroes `piece` in place. Returns `false` if the block is in the parent, and must be allocated first.
    fn zero_allocated(&self, piece: Piece, may_deallocate: bool) -> Result<bool, DiskError> {
        let (place, partial) = match self.mapping(piece.block)? {
            Mapping::Zero => return Ok(true),
            Mapping::Parent => return Ok(false),
            Mapping::At(place) => (place, false),
            Mapping::Partial(place) => (place, true),
        };
        // The part past the end of the file already reads as zero.
        let start = place + piece.within;
        let end = (start + piece.len).min(self.space.len());
        if start < end {
            let file = self.file.as_ref();
            let zeroed =
                if may_deallocate { file.punch_hole(start..end) } else { file.zero_range(start..end) };
            self.unsynced.store(true, Ordering::Release);
            zeroed.map_err(DiskError::of_write)?;
        }
        if partial {
            self.set_bits(piece.block, self.sectors_of(piece))?;
        }
        Ok(true)
    }
}
