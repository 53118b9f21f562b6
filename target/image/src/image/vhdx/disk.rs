//! An open VHDX disk: its state, opening, and block mapping.
//!
//! Each block maps to one of [`STRIPES`] locks. I/O to an allocated block holds the lock shared for the whole
//! transfer; allocating or freeing a block holds it exclusively. So if two writers race on an unallocated
//! block, the second sees the first one's slot, and no slot is reassigned during I/O. A block that is pinned
//! by an extent keeps its slot too. A thread never waits for a second stripe while holding one.

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::bat::{Entry, Shape, State};
use super::bat_pages::{BatPages, Lookup};
use super::container::{Container, InvalidEntry, Reserved};
use super::flush::Writer;
use super::inspect::link_of;
use super::recover::{has_unlogged_changes, recover, recover_unflushed, sidecar_for, table_pages};
use super::space::Space;
use super::trim::ContentLayout;
use super::{MIB, transfer};
use crate::image::OpenErrorKind;
use crate::image::chain::Backing;
use crate::image::disk::deferred;
use crate::image::provisional::is_merging;
use crate::image::{
    Access, BlockFile, BlockStatus, Disk, DiskError, Environment, FlushGate, Format, Geometry, Health,
    Lineage, MetadataSidecar, OpenError, PinCounts, Storage,
};
use crate::limits::MAX_VHDX_FREE_PLACES;

const STRIPES: usize = 256;

/// Number of pin counters, which count the `Extent`s in use on each block. Unmapping a block does not free
/// its file space while its counter is non-zero, so this exceeds `STRIPES` to make shared counters rare.
const PIN_COUNTERS: usize = 4096;

/// Maximum number of blocks that one call to `block_status` examines.
const STATUS_BLOCKS: u64 = 4096;

/// An open VHDX file.
#[derive(Debug)]
pub(super) struct Vhdx {
    pub(super) file: Arc<dyn BlockFile>,
    pub(super) env: Arc<dyn Environment>,
    pub(super) health: Health,
    geometry: Geometry,
    pub(super) shape: Shape,
    /// Whether this is a fixed disk, whose blocks are never freed.
    pub(super) fixed: bool,
    reserved: Reserved,
    extent: ContentLayout,
    /// Length of the file when it was opened. Entries in BAT pages that have not changed since then must
    /// point below this offset.
    opened_len: u64,
    pub(super) sidecar: Option<Arc<MetadataSidecar>>,
    pub(super) bat: BatPages,
    /// The sector bitmaps of a differencing disk.
    pub(super) bitmaps: BatPages,
    /// Serialises the allocation of sector bitmap blocks.
    pub(super) new_bitmap: Mutex<()>,
    /// The parent of a differencing disk.
    pub(super) backing: Option<Backing>,
    pub(super) space: Space,
    stripes: Vec<RwLock<()>>,
    /// Counts the `Extent`s in use, which pin their blocks. `pin_index` maps a block to its counter.
    pins: PinCounts,
    pub(super) gate: FlushGate,
    pub(super) writer: Mutex<Writer>,
    /// Whether the VHDX headers have been updated, as required before the first write after the image was
    /// opened or got a child.
    pub(super) started: Arc<AtomicBool>,
    /// Whether payload was written since the last sync began.
    pub(super) unsynced: Arc<AtomicBool>,
    /// Whether a flush is running. Its pages may have left the dirty set without being durable yet.
    pub(super) committing: AtomicBool,
}

/// Opens a VHDX file. A log left by a crash is replayed in place if `access` is writable, and otherwise in
/// memory.
///
/// # Errors
/// Fails if the file is damaged or requires an unknown feature, or if its parent cannot be opened.
pub fn open(
    file: Arc<dyn BlockFile>,
    access: Access,
    env: &Arc<dyn Environment>,
    lineage: &Lineage,
) -> Result<Arc<dyn Disk>, OpenError> {
    if access == Access::ReadOnly {
        return Ok(Arc::new(Vhdx::open(file, access, env, lineage)?));
    }
    let (own_env, lineage) = (Arc::clone(env), lineage.clone());
    let recover = move |file| -> Result<Arc<dyn Disk>, OpenError> {
        recover_unflushed(&file, access, &own_env)?;
        Ok(Arc::new(Vhdx::open(file, access, &own_env, &lineage)?))
    };
    deferred::open(file, Box::new(recover), |file| has_unlogged_changes(file, &**env))
}

/// Where a block's data is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mapping {
    /// Unallocated; reads as zero.
    Zero,
    /// The block is stored at this file offset.
    At(u64),
    /// The block is read from the parent image.
    Parent,
    /// The block is at this file offset, but sectors whose bitmap bit is clear are read from the parent
    /// image.
    Partial(u64),
}

impl Vhdx {
    pub(super) fn open(
        file: Arc<dyn BlockFile>,
        access: Access,
        env: &Arc<dyn Environment>,
        lineage: &Lineage,
    ) -> Result<Self, OpenError> {
        let mut container = Container::read(&file)?;
        // Open the parent first, so that a child whose parent is missing is left unchanged.
        let backing = match link_of(&container.metadata) {
            Some(link) => Some(lineage.open_parent(&link, env)?),
            None => None,
        };
        // Check that no block lies past the end of the file. Do so before recovery, which could extend the
        // file and let a new block be allocated where a truncated block was.
        let missing = ContentLayout::of(&container, container.len)
            .end_of_missing(&*container.view, container.metadata.size)
            .map_err(|e| OpenError::io(Format::Vhdx, "BAT", e))?;
        if let Some(end) = missing {
            let detail = format!(
                "the file has {} bytes, but a block ends at {end}: it was truncated, or not copied completely",
                container.len
            );
            return Err(OpenError::new(OpenErrorKind::Damaged, Some(Format::Vhdx), "BAT", detail));
        }
        let mut next = None;
        let file = match access {
            Access::ReadOnly => Arc::clone(&container.view),
            Access::ReadWrite => {
                next = recover(&file, &mut container, env)?;
                // A writable open abandons a merge whose child is lost.
                let old = container.headers.current().data_write;
                if is_merging(old) {
                    let failed = |e| OpenError::io(Format::Vhdx, "headers", e);
                    let new = env.content_guid().map_err(failed)?;
                    if new != old {
                        container.headers.update(&*file, |header| header.data_write = new).map_err(failed)?;
                    }
                }
                file
            }
        };
        let len = file.len().map_err(|e| OpenError::io(Format::Vhdx, "length", e))?;
        let metadata = &container.metadata;
        let shape = container.shape;
        let geometry = Geometry {
            size: metadata.size,
            logical_block: metadata.logical_sector,
            physical_block: metadata.physical_sector.max(metadata.logical_sector),
            allocation_unit: metadata.block_size,
            thin: !metadata.fixed,
            read_only: access == Access::ReadOnly,
        };
        let sidecar =
            (access == Access::ReadWrite).then(|| Arc::new(sidecar_for(&file, &container).fresh_from(len)));
        let bat = BatPages::new(Arc::clone(&file), container.regions.bat.start, shape.entries())
            .with_sidecar(&sidecar, 0);
        let chunks = if backing.is_some() { shape.chunks() } else { 0 };
        let bitmaps =
            BatPages::bitmaps(Arc::clone(&file), chunks).with_sidecar(&sidecar, table_pages(&shape));
        Ok(Self {
            sidecar,
            committing: AtomicBool::new(false),
            bitmaps,
            new_bitmap: Mutex::new(()),
            backing,
            env: Arc::clone(env),
            health: Health::new(access),
            geometry,
            shape,
            fixed: metadata.fixed,
            extent: ContentLayout::of(&container, len),
            reserved: container.reserved,
            opened_len: len,
            bat,
            space: Space::new(shape.block_size(), len, next),
            stripes: (0..STRIPES).map(|_| RwLock::new(())).collect(),
            pins: PinCounts::of_file(PIN_COUNTERS, access),
            gate: FlushGate::default(),
            writer: Mutex::new(Writer::new(container.headers, container.ring, len)),
            started: Arc::default(),
            unsynced: Arc::default(),
            file,
        })
    }

    /// Looks up where `block` is stored.
    ///
    /// # Errors
    /// [`DiskError::Read`] if the BAT cannot be read, [`DiskError::Corrupt`] if the entry is invalid.
    pub(super) fn mapping(&self, block: u64) -> Result<Mapping, DiskError> {
        let found = self.bat.get(self.shape.index(block)).map_err(DiskError::Read)?;
        self.mapping_of(block, found)
    }

    /// Like [`Vhdx::mapping`], but returns `None` if the BAT page is not cached.
    pub(super) fn cached_mapping(&self, block: u64) -> Option<Result<Mapping, DiskError>> {
        let found = self.bat.peek(self.shape.index(block))?;
        Some(self.mapping_of(block, found))
    }

    fn mapping_of(&self, block: u64, found: Lookup) -> Result<Mapping, DiskError> {
        let limit = if found.page_changed { self.space.len() } else { self.opened_len };
        Ok(self.interpret(block, found.entry, limit)?)
    }

    /// Decodes and validates the `entry` of `block`, which must start in the first `limit` bytes of the file.
    fn interpret(&self, block: u64, entry: Entry, limit: u64) -> Result<Mapping, InvalidEntry> {
        match entry.state() {
            State::NotPresent if self.backing.is_some() => Ok(Mapping::Parent),
            State::NotPresent | State::Undefined | State::Zero | State::Unmapped => Ok(Mapping::Zero),
            State::PartiallyPresent if self.backing.is_none() => Err(InvalidEntry::NoParent(block)),
            State::Invalid(state) => Err(InvalidEntry::BlockState { block, state }),
            state @ (State::FullyPresent | State::PartiallyPresent) => {
                let offset = entry.offset();
                if offset < MIB || offset >= limit {
                    return Err(InvalidEntry::Outside { block, offset });
                }
                match self.reserved.hit(&(offset..offset.saturating_add(self.shape.block_size()))) {
                    Some(part) => Err(InvalidEntry::Overlap { block, offset, part }),
                    None if state == State::PartiallyPresent => Ok(Mapping::Partial(offset)),
                    None => Ok(Mapping::At(offset)),
                }
            }
        }
    }

    /// Sets the BAT entry of `block`. If this deallocates the block, `freed` is its old file offset.
    ///
    /// # Errors
    /// As [`Vhdx::mapping`], and also if another entry in the page is invalid. Nothing is changed.
    pub(super) fn set_entry(&self, block: u64, entry: Entry, freed: Option<u64>) -> Result<(), DiskError> {
        self.set_index(self.shape.index(block), entry, freed)
    }

    /// Like [`Vhdx::set_entry`], for the entry at `index`, which may be a bitmap entry.
    ///
    /// # Errors
    /// As [`Vhdx::set_entry`].
    pub(super) fn set_index(&self, index: u64, entry: Entry, freed: Option<u64>) -> Result<(), DiskError> {
        let check = |index: u64, other: Entry| match self.shape.block_of(index) {
            Some(block) if block < self.shape.blocks() => {
                self.interpret(block, other, self.opened_len).map(|_| ())
            }
            Some(_) => Ok(()),
            None => self.bitmap_offset(index, other, self.opened_len).map(|_| ()),
        };
        self.bat.set(index, entry, freed, check)
    }

    /// The offset of the bitmap that `entry`, at `index`, points to. It must lie in the first `limit` bytes
    /// of the file.
    pub(super) fn bitmap_offset(
        &self,
        index: u64,
        entry: Entry,
        limit: u64,
    ) -> Result<Option<u64>, InvalidEntry> {
        // Bitmap entries are ignored in a disk without a parent.
        if self.backing.is_none() { Ok(None) } else { self.reserved.bitmap_at(index, entry, limit) }
    }

    /// Adds the file's unreferenced block-sized ranges to the allocator. Called before the first write, when
    /// the on-disk BAT is current and durable.
    ///
    /// # Errors
    /// [`DiskError::Corrupt`] if two blocks overlap.
    pub(super) fn find_free_slots(&self) -> Result<(), DiskError> {
        let (file, len) = (self.file.as_ref(), self.opened_len);
        let most = if self.fixed { 0 } else { MAX_VHDX_FREE_PLACES };
        match self.extent.free_slots(file, &self.reserved, len, most) {
            Ok(Ok(places)) => self.space.release(places),
            Ok(Err(shared)) => return Err(DiskError::Corrupt(format!("{shared}; writes are rejected"))),
            Err(error) => tracing::warn!(%error, "cannot look for unused space of a VHDX file"),
        }
        Ok(())
    }

    /// Length that the file had when it was opened.
    pub(super) fn opened_len(&self) -> u64 {
        self.opened_len
    }

    /// Allocates space for a sector bitmap, and returns its offset.
    ///
    /// # Errors
    /// As [`Disk::write_at`].
    pub(super) fn allocate_bitmap(&self) -> Result<u64, DiskError> {
        let file = self.file.as_ref();
        let fresh = || self.extent.fresh_space(file);
        self.space.allocate_fresh(file, MIB, fresh).map_err(DiskError::of_write)
    }

    /// Allocates a zeroed slot for a block, and returns its offset.
    ///
    /// # Errors
    /// As [`Disk::write_at`].
    pub(super) fn allocate(&self) -> Result<u64, DiskError> {
        let file = self.file.as_ref();
        let place =
            self.space.allocate(file, || self.extent.fresh_space(file)).map_err(DiskError::of_write)?;
        if crate::image::block_file::only_discards(file) {
            self.space.zero(file, place).map_err(DiskError::of_write)?;
            file.sync_data().map_err(|error| {
                self.health.poison();
                DiskError::Write(error)
            })?;
        }
        Ok(place)
    }

    /// Locks `block` shared, so that its slot cannot change. The caller must not hold another block's lock.
    pub(super) fn lock_shared(&self, block: u64) -> RwLockReadGuard<'_, ()> {
        self.stripe(block).read()
    }

    /// Like [`Vhdx::lock_shared`], but returns `None` instead of blocking.
    pub(super) fn try_lock_shared(&self, block: u64) -> Option<RwLockReadGuard<'_, ()>> {
        self.stripe(block).try_read()
    }

    /// Locks `block` exclusively, to change its slot. The caller must not hold another block's lock.
    pub(super) fn lock_exclusive(&self, block: u64) -> RwLockWriteGuard<'_, ()> {
        self.stripe(block).write()
    }

    /// Waits until every block lock held at the time of the call has been released.
    pub(super) fn drain(&self) {
        for block in 0..STRIPES as u64 {
            drop(self.lock_exclusive(block));
        }
    }

    /// Keeps `block` at its file offset for the lifetime of `extent`. The caller holds the block's lock.
    pub(super) fn pin(&self, block: u64, extent: crate::image::Extent) -> Option<crate::image::Extent> {
        extent.pinned(&self.pins, pin_index(block))
    }

    /// Whether I/O through an `Extent` may be in flight on `block`. The caller holds the block's lock
    /// exclusively.
    pub(super) fn is_pinned(&self, block: u64) -> bool {
        self.pins.any(pin_index(block))
    }

    fn stripe(&self, block: u64) -> &RwLock<()> {
        &self.stripes[stripe_of(block)]
    }
}

fn stripe_of(block: u64) -> usize {
    usize::try_from(block % STRIPES as u64).unwrap_or_default()
}

fn pin_index(block: u64) -> usize {
    usize::try_from(block % PIN_COUNTERS as u64).unwrap_or_default()
}

impl Disk for Vhdx {
    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        transfer::read(self, buf, offset)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        transfer::read_cached(self, buf, offset)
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

    fn map(&self, offset: u64, len: u64, access: Access) -> Option<crate::image::Extent> {
        transfer::map(self, offset, len, access)
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        transfer::write(self, bufs, offset)?;
        self.flush_if_unprotected()
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        super::unmap::write_zeroes(self, offset, len, may_deallocate)?;
        self.flush_if_unprotected()
    }

    fn flush(&self) -> Result<(), DiskError> {
        super::flush::flush(self)
    }

    fn is_volatile(&self) -> bool {
        self.bat.backlog().0 > 0 || self.bitmaps.backlog().0 > 0
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.health.readable()?;
        let (mut status, mut covered) = (BlockStatus::Deallocated, 0);
        for (n, piece) in (0..STATUS_BLOCKS).zip(self.pieces(offset, len)) {
            let (now, len) = self.status(piece)?;
            if n > 0 && now != status {
                break;
            }
            status = now;
            covered += len;
            if len < piece.len {
                break;
            }
        }
        Ok((status, covered))
    }

    fn holds(&self, offset: u64, len: u64) -> Result<(bool, u64), DiskError> {
        self.health.readable()?;
        self.pieces(offset, len).next().map_or(Ok((true, len)), |piece| self.is_present(piece))
    }

    fn chain_depth(&self) -> usize {
        1 + self.backing.as_ref().map_or(0, |backing| backing.disk().chain_depth())
    }

    fn close(&self) -> Result<(), DiskError> {
        super::flush::close(self)
    }
}
