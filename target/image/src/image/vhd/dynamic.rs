//! Dynamic and differencing disks, whose blocks are allocated on first write.
//!
//! VHD has no log, so crash safety depends on write ordering:
//!
//! * A new block gets a slot in the file that no durable entry refers to. Its bitmap and payload are written
//!   before the in-memory table points at it. Only the first WRITE syncs, to renew the write ID.
//! * A flush syncs (file growth, bitmaps, payload), writes the changed table entries, and syncs again.
//!   Without new blocks one sync is enough, and none if nothing has changed. An entry is 4 bytes within one
//!   sector, so it is written atomically.
//! * Freeing a block clears its entry. The slot is reused only after that change is durable.
//! * A clear bitmap bit means that the sector is absent: it reads as zero, or from the parent. A write sets
//!   the bit in memory after writing the payload, and a flush syncs before writing bitmaps, so no bit is
//!   durable before its sector. A new block that is fully written, or has no parent, starts with all bits
//!   set.
//! * The format has no "zero" state, so zeroing a differencing disk stores zero sectors where the parent has
//!   data. They can still be holes in the host file.
//! * Unflushed entries and bits are recorded in a sidecar (`journal`), so that they survive a process kill.
//!
//! Locking: each block maps to one of a few striped [`RwLock`]s. Reads and overwrites take it shared.
//! Allocating or freeing a block takes it exclusively, so that no reader is still using a slot when another
//! block gets it. `space` is locked inside the stripe, and only for bookkeeping.

use std::io::IoSlice;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::bitmap;
use super::bits::Bitmaps;
use super::block_map::BlockMap;
use super::layer::{Layer, ParentLink};
use super::layout::{Layout, Shape};
use super::space::Space;
use super::table::{Fullness, Table};
use crate::image::chain::Backing;
use crate::image::first_write::FirstWrite;
use crate::image::io_slices::IoCursor;
use crate::image::{
    Access, BlockFile, BlockStatus, Disk, DiskError, Extent, FlushGate, Geometry, Health, PinCounts, Storage,
};

/// Number of block locks: more than the threads likely to allocate blocks at the same time.
const STRIPES: u32 = 64;
/// Number of pin counters, which count the `Extent`s in use on each block. Unmapping a block does not free
/// its file space while its counter is non-zero.
const PIN_COUNTERS: usize = 1024;
/// Maximum number of blocks that one call to `block_status` examines.
const STATUS_BLOCKS: usize = 4096;

/// An open dynamic or differencing disk.
#[derive(Debug)]
pub(super) struct DynamicDisk {
    pub(super) file: Arc<dyn BlockFile>,
    geometry: Geometry,
    pub(super) shape: Shape,
    pub(super) table: Table,
    stripes: Vec<RwLock<()>>,
    space: Mutex<Space>,
    gate: FlushGate,
    pub(super) health: Health,
    /// Whether the file was changed since the last sync began.
    pub(super) unsynced: Arc<AtomicBool>,
    /// Counts the extents in use, which pin their blocks. [`pin_index`] maps a block to its counter.
    pins: PinCounts,
    pub(super) bits: Bitmaps,
    /// The parent of a differencing disk.
    pub(super) backing: Option<Backing>,
    /// End offset of all metadata but the footer.
    metadata_end: u64,
    block_map: Option<Mutex<BlockMap>>,
    first_write: FirstWrite,
    layer: Arc<Layer>,
}

/// The part of a request that lies in one block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Piece {
    pub(super) block: u32,
    /// Offset in the block's payload.
    pub(super) within: u64,
    pub(super) len: u64,
}

impl DynamicDisk {
    /// Creates the disk from a validated `layout`. `space` allocates blocks if it is writable.
    pub(super) fn new(
        file: Arc<dyn BlockFile>,
        layout: Layout,
        space: Space,
        access: Access,
        link: Option<ParentLink>,
        first_write: FirstWrite,
    ) -> Self {
        let shape = layout.shape;
        let metadata_end = layout.metadata_end();
        let geometry = Geometry {
            size: shape.size,
            logical_block: 512,
            physical_block: if layout.scan.aligned && shape.block_size >= 4096 { 4096 } else { 512 },
            allocation_unit: u32::try_from(shape.block_size).unwrap_or(u32::MAX),
            thin: true,
            read_only: access == Access::ReadOnly,
        };
        Self {
            backing: link.as_ref().map(|link| link.parent.clone()),
            layer: Layer::new(Arc::clone(&file), link),
            file,
            geometry,
            shape,
            table: Table::new(&layout.table),
            stripes: (0..STRIPES).map(|_| RwLock::new(())).collect(),
            space: Mutex::new(space),
            gate: FlushGate::default(),
            health: Health::new(access),
            unsynced: Arc::default(),
            pins: PinCounts::of_file(PIN_COUNTERS, access),
            bits: Bitmaps::new(shape.bitmap_len),
            metadata_end,
            block_map: layout.block_map.map(Mutex::new),
            first_write,
        }
    }

    pub(super) fn pieces(&self, offset: u64, len: u64) -> impl Iterator<Item = Piece> + use<> {
        let block_size = self.shape.block_size;
        let mut at = offset;
        let end = offset.saturating_add(len);
        std::iter::from_fn(move || {
            if at >= end {
                return None;
            }
            let within = at % block_size;
            let len = (block_size - within).min(end - at);
            // The conversion cannot fail: the disk has fewer than 2^32 blocks, and requests lie within the
            // disk.
            let block = u32::try_from(at / block_size).unwrap_or(u32::MAX);
            at += len;
            Some(Piece { block, within, len })
        })
    }

    fn stripe(&self, block: u32) -> Option<&RwLock<()>> {
        self.stripes.get(usize::try_from(block % STRIPES).unwrap_or(0))
    }

    pub(super) fn lock_shared(&self, block: u32) -> Option<RwLockReadGuard<'_, ()>> {
        self.stripe(block).map(|lock| lock.read())
    }

    pub(super) fn lock_exclusive(&self, block: u32) -> Option<RwLockWriteGuard<'_, ()>> {
        self.stripe(block).map(|lock| lock.write())
    }

    /// Whether I/O through an `Extent` may be in flight on `block`. The caller holds the block's lock
    /// exclusively.
    pub(super) fn is_pinned(&self, block: u32) -> bool {
        self.pins.any(pin_index(block))
    }

    pub(super) fn lock_space(&self) -> MutexGuard<'_, Space> {
        self.space.lock()
    }

    pub(super) fn payload(&self, at: u64, within: u64) -> u64 {
        at + self.shape.bitmap_len + within
    }

    pub(super) fn covers_block(&self, piece: &Piece) -> bool {
        piece.within == 0 && piece.len >= self.shape.sectors_in(piece.block) * 512
    }

    /// Whether the bitmap of the block at file offset `at` is full. Loads the bitmap with `read` if the
    /// answer is not cached, and returns `None` if that read would block.
    fn fullness(
        &self,
        block: u32,
        at: u64,
        read: impl FnOnce(&mut [u8], u64) -> std::io::Result<bool>,
    ) -> Result<Option<Fullness>, DiskError> {
        let known = self.table.fullness(block);
        if known != Fullness::Unknown {
            return Ok(Some(known));
        }
        let mut bits = self.bitmap_buffer();
        if !read(&mut bits, at).map_err(DiskError::Read)? {
            return Ok(None);
        }
        let full = bitmap::is_full(&bits, self.shape.sectors_in(block));
        let fullness = if full { Fullness::Full } else { Fullness::Partial };
        self.table.learn_fullness(block, fullness);
        Ok(Some(fullness))
    }

    pub(super) fn is_full(&self, block: u32, at: u64) -> Result<bool, DiskError> {
        let read = |buf: &mut [u8], at| self.file.read_exact_at(buf, at).map(|()| true);
        Ok(self.fullness(block, at, read)? == Some(Fullness::Full))
    }

    pub(super) fn bitmap_buffer(&self) -> Vec<u8> {
        vec![0; usize::try_from(self.shape.bitmap_len).unwrap_or(0)]
    }

    /// Splits `piece`, in the partially written block at `at`, into runs of present and absent sectors.
    fn runs(&self, piece: &Piece, at: u64) -> Result<Vec<(Range<u64>, bool)>, DiskError> {
        let sectors = piece.within / 512..(piece.within + piece.len) / 512;
        let load = |buf: &mut [u8]| self.file.read_exact_at(buf, at);
        let runs = self.bits.with((piece.block, at), load, |bits| bitmap::runs(bits, sectors).collect());
        runs.map_err(DiskError::Read)
    }

    fn disk_offset(&self, block: u32, within: u64) -> u64 {
        u64::from(block) * self.shape.block_size + within
    }

    /// Reads absent sectors: fills `buf` from the parent, or with zeros if there is none.
    fn read_parent(&self, buf: &mut [u8], block: u32, within: u64) -> Result<(), DiskError> {
        match &self.backing {
            Some(backing) => backing.read(buf, self.disk_offset(block, within)),
            None => {
                buf.fill(0);
                Ok(())
            }
        }
    }

    /// Whether `piece` is deallocated in the parent, or there is no parent.
    pub(super) fn is_empty_in_parent(&self, piece: &Piece) -> Result<bool, DiskError> {
        let offset = self.disk_offset(piece.block, piece.within);
        self.backing.as_ref().map_or(Ok(true), |backing| backing.is_empty(offset, piece.len))
    }

    fn read_partial(&self, piece: &Piece, at: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let mut rest = buf;
        for (run, present) in self.runs(piece, at)? {
            let len = usize::try_from((run.end - run.start) * 512).unwrap_or(usize::MAX).min(rest.len());
            let (now, later) = rest.split_at_mut(len);
            rest = later;
            if present {
                self.file.read_exact_at(now, self.payload(at, run.start * 512)).map_err(DiskError::Read)?;
            } else {
                self.read_parent(now, piece.block, run.start * 512)?;
            }
        }
        Ok(())
    }

    /// Reads `piece` unless that would block. The caller holds the block's lock.
    fn read_cached_piece(&self, piece: &Piece, buf: &mut [u8]) -> Result<bool, DiskError> {
        let read_parent = |buf: &mut [u8], within| match &self.backing {
            Some(backing) => backing.read_cached(buf, self.disk_offset(piece.block, within)),
            None => {
                buf.fill(0);
                Ok(true)
            }
        };
        let Some(at) = self.table.get(piece.block) else { return read_parent(buf, piece.within) };
        let read_payload = |buf: &mut [u8], within| {
            self.file.read_cached_at(buf, self.payload(at, within)).map_err(DiskError::Read)
        };
        if self.fullness(piece.block, at, |buf, at| self.file.read_cached_at(buf, at))?
            == Some(Fullness::Full)
        {
            return read_payload(buf, piece.within);
        }
        let sectors = piece.within / 512..(piece.within + piece.len) / 512;
        let runs = self.bits.try_with(piece.block, |bits| bitmap::runs(bits, sectors).collect::<Vec<_>>());
        let Some(runs) = runs else { return Ok(false) };
        let mut rest = buf;
        for (run, present) in runs {
            let len = usize::try_from((run.end - run.start) * 512).unwrap_or(usize::MAX).min(rest.len());
            let (now, later) = rest.split_at_mut(len);
            rest = later;
            let within = run.start * 512;
            let is_read = if present { read_payload(now, within)? } else { read_parent(now, within)? };
            if !is_read {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the start of `piece` comes from this file rather than the parent, and the length of that run.
    fn is_present(&self, piece: &Piece) -> Result<(bool, u64), DiskError> {
        let _shared = self.lock_shared(piece.block);
        match self.table.get(piece.block) {
            None => Ok((self.backing.is_none(), piece.len)),
            Some(at) if self.backing.is_some() && !self.is_full(piece.block, at)? => {
                let first = self.runs(piece, at)?.into_iter().next();
                Ok(first.map_or((true, piece.len), |(run, present)| (present, (run.end - run.start) * 512)))
            }
            Some(_) => Ok((true, piece.len)),
        }
    }

    /// The allocation status at the start of `piece`, and the length of that run.
    fn status(&self, piece: &Piece) -> Result<(BlockStatus, u64), DiskError> {
        let below = |within: u64, len: u64| match &self.backing {
            Some(backing) => backing.status(self.disk_offset(piece.block, within), len),
            None => Ok((BlockStatus::Deallocated, len)),
        };
        if self.table.get(piece.block).is_none() {
            return below(piece.within, piece.len);
        }
        match self.is_present(piece)? {
            (true, len) => Ok((BlockStatus::Mapped, len)),
            (false, len) => below(piece.within, len),
        }
    }

    fn begin_write(&self) -> Result<(), DiskError> {
        // Holding a block lock makes `close` wait for the footers.
        let _shared = self.first_write.is_pending().then(|| self.lock_shared(0));
        self.health.writable()?;
        self.first_write.apply(&*self.file)
    }

    /// Durably removes the blocks that the range covers from the block map, so that they may be freed.
    fn remove_from_block_map(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        let Some(map) = &self.block_map else { return Ok(()) };
        let mut covered = self.pieces(offset, len).filter(|piece| self.covers_block(piece));
        let Some(first) = covered.next() else { return Ok(()) };
        let blocks = first.block as usize..=covered.last().unwrap_or(first).block as usize;
        // Holding a block lock makes `close` wait.
        let _shared = self.lock_shared(0);
        let map = map.lock();
        self.health.writable()?;
        if map.retain(&*self.file, |block| !blocks.contains(&block)).map_err(DiskError::of_write)? {
            self.unsynced.store(true, Ordering::Release);
            self.flush()?;
        }
        Ok(())
    }

    pub(super) fn metadata_end(&self) -> u64 {
        self.metadata_end
    }
}

const fn pin_index(block: u32) -> usize {
    block as usize % PIN_COUNTERS
}

impl Disk for DynamicDisk {
    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        let mut rest = buf;
        let len = u64::try_from(rest.len()).unwrap_or(u64::MAX);
        for piece in self.pieces(offset, len) {
            let (now, later) = rest.split_at_mut(usize::try_from(piece.len).unwrap_or(0));
            rest = later;
            let _shared = self.lock_shared(piece.block);
            self.health.readable()?;
            match self.table.get(piece.block) {
                None => self.read_parent(now, piece.block, piece.within)?,
                Some(at) if self.is_full(piece.block, at)? => {
                    self.file.read_exact_at(now, self.payload(at, piece.within)).map_err(DiskError::Read)?;
                }
                Some(at) => self.read_partial(&piece, at, now)?,
            }
        }
        Ok(())
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        let mut rest = buf;
        let len = u64::try_from(rest.len()).unwrap_or(u64::MAX);
        for piece in self.pieces(offset, len) {
            let (now, later) = rest.split_at_mut(usize::try_from(piece.len).unwrap_or(0));
            rest = later;
            let Some(_shared) = self.stripe(piece.block).and_then(RwLock::try_read) else {
                return Ok(false);
            };
            self.health.readable()?;
            if !self.read_cached_piece(&piece, now)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn storage(&self) -> Storage {
        self.file.storage().above(self.backing.as_ref())
    }

    fn has_extents(&self) -> bool {
        self.file.has_extents()
    }

    fn set_direct_io(&self, direct: bool) -> std::io::Result<()> {
        self.file.set_direct_io(direct.then_some(self.geometry.logical_block))
    }

    fn map(&self, offset: u64, len: u64, access: Access) -> Option<Extent> {
        let piece = self.pieces(offset, len).next().filter(|piece| piece.len == len)?;
        let _shared = self.stripe(piece.block)?.try_read().filter(|_| self.health.allows(access))?;
        let writes = access == Access::ReadWrite;
        if writes && self.first_write.is_pending() {
            return None;
        }
        match self.table.get(piece.block) {
            Some(at) if self.table.fullness(piece.block) == Fullness::Full => {
                // If the journal failed to record a change, refuse to map the range for writing. The caller
                // then uses `write_at`, which flushes.
                if writes && self.space.try_lock()?.journal.is_incomplete() {
                    return None;
                }
                let extent = self.file.extent(self.payload(at, piece.within), len)?;
                let extent = extent.pinned(&self.pins, pin_index(piece.block))?;
                Some(if writes { extent.marking(&self.unsynced) } else { extent })
            }
            None if !writes => self.backing.as_ref()?.map(offset, len),
            _ => None,
        }
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.begin_write()?;
        let mut cursor = IoCursor::new(bufs);
        for piece in self.pieces(offset, cursor.remaining()) {
            self.write_piece(&piece, &cursor.take(piece.len))?;
        }
        self.flush_if_needed()
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        self.begin_write()?;
        if may_deallocate {
            self.remove_from_block_map(offset, len)?;
        }
        for piece in self.pieces(offset, len) {
            self.zero_piece(&piece, may_deallocate)?;
        }
        self.flush_if_needed()
    }

    fn flush(&self) -> Result<(), DiskError> {
        if self.health.access() == Access::ReadOnly {
            return self.health.readable();
        }
        self.health.writable()?;
        self.gate.flush(|| {
            self.health.writable()?;
            self.flush_now()
        })
    }

    fn is_volatile(&self) -> bool {
        self.lock_space().waiting() > 0 || self.bits.waiting() > 0
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.health.readable()?;
        let mut found: Option<(BlockStatus, u64)> = None;
        for piece in self.pieces(offset, len).take(STATUS_BLOCKS) {
            let (status, len) = self.status(&piece)?;
            match &mut found {
                None => found = Some((status, len)),
                Some((first, so_far)) if *first == status => *so_far += len,
                Some(_) => break,
            }
            if len < piece.len {
                break;
            }
        }
        Ok(found.unwrap_or((BlockStatus::Mapped, len)))
    }

    fn holds(&self, offset: u64, len: u64) -> Result<(bool, u64), DiskError> {
        self.health.readable()?;
        self.pieces(offset, len).next().map_or(Ok((true, len)), |piece| self.is_present(&piece))
    }

    fn chain_depth(&self) -> usize {
        1 + self.backing.as_ref().map_or(0, |backing| backing.disk().chain_depth())
    }

    fn vhd_layer(&self) -> Option<Arc<Layer>> {
        Some(Arc::clone(&self.layer))
    }

    fn close(&self) -> Result<(), DiskError> {
        self.layer.close();
        let state = match self.health.access() {
            Access::ReadOnly => self.health.readable(),
            Access::ReadWrite => self.health.writable(),
        };
        if !self.health.close() {
            return state;
        }
        // Wait for operations in progress. Later ones find the disk closed.
        let _all: Vec<_> = self.stripes.iter().map(|lock| lock.write()).collect();
        if self.health.access() == Access::ReadOnly || matches!(state, Err(DiskError::Poisoned)) {
            return state;
        }
        self.gate.flush(|| {
            self.flush_now()?;
            let mut space = self.lock_space();
            if space.journal.close() {
                self.file.sync_data().map_err(DiskError::Write)?;
            }
            match space.trim(&*self.file, self.end()) {
                // An unused tail is harmless.
                Err(DiskError::NoSpace) => Ok(()),
                trimmed => trimmed,
            }
        })
    }
}
