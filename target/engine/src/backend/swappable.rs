//! A [`Disk`] that can be swapped for another between operations.
//!
//! During a swap operations wait; none fails, and each runs on one disk from start to end. The swap begins
//! when the old disk has no operation and no extent in use, so the caller can close it, change its file and
//! open it again.

use std::io::{self, IoSlice};
use std::num::{NonZeroU64, NonZeroU128};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::changed_blocks::ChangedBlocks;
use super::ejected::{EjectedMedium, IsLoaded, OwnChange};
use super::file::TrackedDisk;
use super::mirrored::MirroredDisk;
use super::nbd::NbdBackend;
use super::request::Request;
use super::volatile_cache::VolatileCache;
use crate::image::{Access, BlockStatus, Disk, DiskError, Extent, Geometry, PinCounts, Storage, VhdLayer};
use crate::store::write_cache::WriteCache;

/// How often a swap checks whether extents are still in use.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Why replacing the underlying disk of a `SwappableDisk` failed.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError<E> {
    /// I/O on the old disk did not complete in time. That disk is still in use.
    #[error("I/O on the medium did not complete within {0:?}; nothing was changed")]
    Busy(Duration),
    /// The disk is closed.
    #[error("the medium is closed")]
    Closed,
    /// The caller's function failed.
    #[error(transparent)]
    Work(E),
}

/// The return value of the callback passed to `SwappableDisk::exchange`: the disk to serve from now on
/// (possibly the old disk, reopened), and the callback's own result.
pub type Exchanged<T, E> = (Option<Arc<dyn Disk>>, Result<T, E>);

/// A disk whose underlying disk can be replaced while it is served.
#[derive(Debug)]
pub struct SwappableDisk {
    state: Mutex<State>,
    changed: Condvar,
    /// Tracks the extents that `Disk::map` has returned and that are still in use. A disk swap waits for
    /// them.
    pins: PinCounts,
    has_extents: AtomicBool,
    /// Whether the current or last disk is an NBD export.
    is_nbd: AtomicBool,
    /// Counts the requests submitted directly to the NBD export: each holds a clone of this `Arc`.
    submitted: Arc<()>,
    /// The identifier of the current or last disk's storage; zero if it is unknown.
    storage: AtomicU64,
    /// Whether direct I/O is enabled. The setting also applies to disks that are swapped in later.
    direct_io: AtomicBool,
    /// The physical block size to report instead of the current disk's, unless it is zero.
    physical_block: AtomicU32,
    /// Whether to report full provisioning even if the current disk is thin.
    no_unmap: AtomicBool,
    volatile_cache: Option<VolatileCache>,
    #[doc(hidden)]
    pub ejected: EjectedMedium,
    #[doc(hidden)]
    pub changed_blocks: Arc<ChangedBlocks>,
    medium_id: AtomicU64,
}

#[derive(Debug)]
struct State {
    disk: Option<Arc<dyn Disk>>,
    /// Geometry of the current or last disk.
    geometry: Geometry,
    depth: usize,
    discard_zeroes: bool,
    /// Whether `discard_zeroes` outlasts an exchange.
    keeps_discard_zeroes: bool,
    /// Cache identifier of the disk that is being exchanged.
    cache_id: Option<NonZeroU128>,
    /// Where the current or last disk keeps unflushed writes.
    write_cache: Option<WriteCache>,
    /// Number of operations in progress.
    users: usize,
    /// How many of them may change the disk's files.
    writers: usize,
    /// Number of such operations and of swaps that have ended.
    changes: u64,
    /// A disk swap is in progress, or is waiting for I/O to drain.
    exchanging: bool,
    /// The last disk was dropped although it may lack acknowledged writes, and none has replaced it.
    is_abandoned: bool,
    /// The last disk was flushed and closed for a reopen, and none has replaced it.
    is_closed_cleanly: bool,
}

/// Guard for one operation on the current disk.
struct IoGuard<'a> {
    medium: &'a SwappableDisk,
    disk: Option<Arc<dyn Disk>>,
    writes: bool,
}

impl Drop for IoGuard<'_> {
    fn drop(&mut self) {
        // Drop the disk's `Arc` before decrementing `users`, so that a waiting disk swap gets the only
        // remaining reference.
        self.disk = None;
        let mut state = self.medium.state.lock();
        state.users -= 1;
        state.writers -= usize::from(self.writes);
        state.changes += u64::from(self.writes);
        if state.users == 0 && state.exchanging {
            self.medium.changed.notify_all();
        }
    }
}

impl IoGuard<'_> {
    fn disk(&self) -> Result<&dyn Disk, DiskError> {
        self.disk.as_deref().ok_or_else(|| DiskError::Read(closed()))
    }
}

/// The NBD export behind `disk`, even while it is being copied.
fn export_of(disk: &dyn Disk) -> Option<&NbdBackend> {
    match disk.as_any()?.downcast_ref::<MirroredDisk>() {
        Some(mirrored) => export_of(&**mirrored.source()),
        None => NbdBackend::of(disk),
    }
}

/// Where `disk` keeps unflushed writes. Blocks.
pub fn write_cache_of(disk: &dyn Disk) -> Option<WriteCache> {
    match NbdBackend::of(disk) {
        Some(export) => export.write_cache(),
        None => disk.as_any()?.downcast_ref::<TrackedDisk>()?.write_cache(),
    }
}

fn closed() -> io::Error {
    io::Error::other("the image is closed")
}

impl SwappableDisk {
    /// Wraps `disk`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        let (geometry, depth, discard_zeroes) = (disk.geometry(), disk.chain_depth(), disk.discard_zeroes());
        let has_extents = AtomicBool::new(disk.has_extents());
        let is_nbd = AtomicBool::new(NbdBackend::of(&*disk).is_some());
        let storage = AtomicU64::new(disk.storage().id.map_or(0, u64::from));
        let state = State {
            write_cache: write_cache_of(&*disk),
            disk: Some(disk),
            geometry,
            depth,
            discard_zeroes,
            keeps_discard_zeroes: false,
            cache_id: None,
            users: 0,
            writers: 0,
            changes: 0,
            exchanging: false,
            is_abandoned: false,
            is_closed_cleanly: false,
        };
        Self {
            state: Mutex::new(state),
            changed: Condvar::new(),
            pins: PinCounts::new(1),
            has_extents,
            is_nbd,
            submitted: Arc::default(),
            storage,
            direct_io: AtomicBool::new(false),
            physical_block: AtomicU32::new(0),
            no_unmap: AtomicBool::new(false),
            volatile_cache: None,
            ejected: EjectedMedium::default(),
            changed_blocks: Arc::default(),
            medium_id: AtomicU64::new(0),
        }
    }

    /// Where the disk keeps unflushed writes. `None` if some may be lost, or a later process could not tell.
    #[doc(hidden)]
    pub fn write_cache(&self) -> Option<WriteCache> {
        self.cache_id().and_then(|_| self.state.lock().write_cache.clone())
    }

    /// Identifies an inserted medium, also across restarts. Zero for the LUN's own image.
    #[doc(hidden)]
    pub fn medium_id(&self) -> u64 {
        self.medium_id.load(Ordering::Acquire)
    }

    #[doc(hidden)]
    pub fn set_medium_id(&self, id: u64) {
        self.medium_id.store(id, Ordering::Release);
    }

    /// Overrides the reported physical block size, including for disks that are swapped in later. The
    /// reported size is never below the logical block size.
    #[doc(hidden)]
    pub fn physical_block(self, physical_block: Option<u32>) -> Self {
        self.set_physical_block(physical_block);
        self
    }

    /// As [`Self::physical_block`]. If the disk is served, call it during a medium change.
    #[doc(hidden)]
    pub fn set_physical_block(&self, physical_block: Option<u32>) {
        self.physical_block.store(physical_block.unwrap_or(0), Ordering::Relaxed);
    }

    /// Hides that the disk is thin. If the disk is served, call it during a medium change.
    #[doc(hidden)]
    pub fn set_no_unmap(&self, no_unmap: bool) {
        self.no_unmap.store(no_unmap, Ordering::Relaxed);
    }

    #[doc(hidden)]
    pub fn no_unmap(&self) -> bool {
        self.no_unmap.load(Ordering::Relaxed)
    }

    /// Keeps [`Disk::discard_zeroes`] as initiators know it, until [`Self::replace`]. Where the disk cannot keep
    /// that promise, a discard writes zeros.
    #[doc(hidden)]
    pub fn keep_discard_zeroes(&self) {
        self.state.lock().keeps_discard_zeroes = true;
    }

    /// The geometry of the image itself, whatever the LUN's options show to initiators.
    #[doc(hidden)]
    pub fn image_geometry(&self) -> Geometry {
        let state = self.state.lock();
        // A disk that wraps a backend can be resized without a swap, so ask the backend for its geometry.
        let backend = state.disk.as_deref().and_then(super::blocking::backend_of);
        backend.map_or(state.geometry, |it| it.geometry())
    }

    /// The value that was given to [`Self::physical_block`].
    #[doc(hidden)]
    pub fn chosen_physical_block(&self) -> Option<u32> {
        Some(self.physical_block.load(Ordering::Relaxed)).filter(|bytes| *bytes != 0)
    }

    /// Simulates a write cache of this many bytes, whose content an injected power cut loses.
    #[doc(hidden)]
    pub fn volatile_cache(self, capacity: Option<u64>) -> Self {
        Self { volatile_cache: capacity.map(VolatileCache::new), ..self }
    }

    pub(crate) const fn has_volatile_cache(&self) -> bool {
        self.volatile_cache.is_some()
    }

    /// Undoes the unflushed writes to the logical blocks that `is_lost` selects, if there is a volatile cache.
    /// Returns the number of blocks whose content changed. Blocks.
    pub(crate) fn lose_unflushed(&self, is_lost: &dyn Fn(u64) -> bool) -> io::Result<u64> {
        let Some(cache) = self.volatile_cache.as_ref().filter(|cache| !cache.is_empty()) else {
            return Ok(0);
        };
        self.while_idle(|disk| cache.lose(disk, is_lost).map_err(io::Error::other))
    }

    /// Makes at least `range` durable. In a volatile cache, the other blocks can still be lost.
    pub(super) fn flush_range(&self, range: Range<u64>) -> Result<(), DiskError> {
        let entered = self.enter(Access::ReadWrite);
        if let Some(cache) = &self.volatile_cache {
            cache.flush(range);
        }
        if self.ejected.is_flushed().map_err(DiskError::Write)? {
            return Ok(());
        }
        self.change(&entered, |disk| disk.flush())
    }

    /// Whether the current disk bypasses the host's page cache; see [`Disk::set_direct_io`].
    #[must_use]
    pub fn is_direct_io(&self) -> bool {
        self.direct_io.load(Ordering::Relaxed)
    }

    /// Calls `work` with the disk's NBD backend. Returns `None` if the disk is not an NBD export or is being
    /// swapped. Does not block.
    #[doc(hidden)]
    pub fn with_nbd<T>(&self, work: impl FnOnce(&NbdBackend) -> T) -> Option<T> {
        if !self.is_nbd.load(Ordering::Relaxed) {
            return None;
        }
        self.try_enter()?.disk.as_deref().and_then(export_of).map(work)
    }

    /// If the disk is an NBD export, submits a request directly to it, bypassing the thread pool. A disk swap
    /// waits for the request to end.
    pub(super) fn submit<T>(&self, submit: impl FnOnce(&NbdBackend) -> Request<T>) -> Option<Request<T>> {
        if !self.is_nbd.load(Ordering::Relaxed) || self.ejected.needs_check() || self.has_volatile_cache() {
            return None;
        }
        let entered = self.try_enter()?;
        // Not `export_of`, because a copy must see the writes.
        Some(submit(NbdBackend::of(entered.disk.as_deref()?)?).counted_in(&self.submitted))
    }

    /// A counter of writes, flushes and swaps, or `None` while any is in progress. It does not cover mapped
    /// extents, or requests that go directly to an NBD export.
    #[doc(hidden)]
    pub fn write_version(&self) -> Option<u64> {
        let state = self.state.lock();
        (state.writers == 0 && !state.exchanging).then_some(state.changes)
    }

    /// Records that the disk that is being replaced may lack acknowledged writes. This lasts until another disk
    /// is served.
    #[doc(hidden)]
    pub fn abandon(&self) {
        self.state.lock().is_abandoned = true;
    }

    #[doc(hidden)]
    pub fn is_abandoned(&self) -> bool {
        self.state.lock().is_abandoned
    }

    /// Records that the disk that is being replaced was flushed and closed. This lasts until another disk is
    /// served.
    #[doc(hidden)]
    pub fn set_closed_cleanly(&self) {
        self.state.lock().is_closed_cleanly = true;
    }

    #[doc(hidden)]
    pub fn is_closed_cleanly(&self) -> bool {
        self.state.lock().is_closed_cleanly
    }

    fn enter(&self, access: Access) -> IoGuard<'_> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.exchanging);
        state.users += 1;
        let writes = access == Access::ReadWrite;
        state.writers += usize::from(writes);
        IoGuard { medium: self, disk: state.disk.clone(), writes }
    }

    fn read<T>(&self, work: impl FnOnce(&dyn Disk) -> Result<T, DiskError>) -> Result<T, DiskError> {
        let entered = self.enter(Access::ReadOnly);
        if self.ejected.needs_check() {
            self.ejected.check().map_err(DiskError::Read)?;
        }
        work(entered.disk()?)
    }

    /// Changes `range` with `work`. `record` keeps the old content in a volatile cache.
    fn write(
        &self,
        range: Range<u64>,
        record: fn(&VolatileCache, &dyn Disk, Range<u64>),
        work: impl FnOnce(&dyn Disk) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.ejected.check_writable().map_err(DiskError::Write)?;
        self.change(&self.enter(Access::ReadWrite), |disk| {
            if let Some(cache) = &self.volatile_cache {
                record(cache, disk, range);
            }
            work(disk)
        })
    }

    /// Runs a write or a flush.
    fn change(
        &self,
        entered: &IoGuard<'_>,
        work: impl FnOnce(&dyn Disk) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let change = self.ejected.needs_check().then(|| self.ejected.begin_change());
        let _change = change.transpose().map_err(DiskError::Write)?;
        work(entered.disk()?)
    }

    /// Watches the flushed files for overwrites until `is_loaded` returns true. Blocks.
    pub(crate) fn eject(&self, is_loaded: IsLoaded) -> io::Result<()> {
        if self.geometry().read_only {
            return self.ejected.track(is_loaded);
        }
        if self.ejected.is_flushed()? {
            return Ok(());
        }
        self.while_idle(|disk| {
            // An initiator may have loaded and written the medium since the caller's flush.
            disk.flush().map_err(io::Error::other)?;
            self.ejected.track(is_loaded)?;
            self.ejected.set_flushed();
            Ok(())
        })
    }

    /// Calls `work` while the disk has no other I/O.
    fn while_idle<T>(&self, work: impl FnOnce(&dyn Disk) -> io::Result<T>) -> io::Result<T> {
        self.ejected.check()?;
        let result = self.exchange(DRAIN_TIMEOUT, |disk| (Some(disk.clone()), work(&*disk)));
        result.map_err(|error| match error {
            ExchangeError::Work(error) => error,
            error => io::Error::other(error.to_string()),
        })
    }

    fn try_enter(&self) -> Option<IoGuard<'_>> {
        let mut state = self.state.lock();
        if state.exchanging {
            return None;
        }
        state.users += 1;
        Some(IoGuard { medium: self, disk: state.disk.clone(), writes: false })
    }

    /// Waits until the disk is idle and passes it to `work`, which returns the disk to serve from then on.
    /// New operations wait meanwhile. Blocks.
    ///
    /// # Errors
    /// Fails if the disk is closed or not idle within `timeout`, or if `work` fails. After
    /// [`ExchangeError::Work`], the disk that `work` returned is served; if it returned none, the disk is
    /// closed.
    pub fn exchange<T, E>(
        &self,
        timeout: Duration,
        work: impl FnOnce(Arc<dyn Disk>) -> Exchanged<T, E>,
    ) -> Result<T, ExchangeError<E>> {
        let (old, mut guard) = self.take(timeout).map_err(|busy| ExchangeError::Busy(busy.0))?;
        let Some(old) = old else { return Err(ExchangeError::Closed) };
        let (disk, result) = work(old);
        guard.put(disk);
        result.map_err(ExchangeError::Work)
    }

    /// Like [`Self::exchange`], for a newly opened image. Also works on a closed disk.
    #[doc(hidden)]
    pub fn replace<T, E>(
        &self,
        timeout: Duration,
        work: impl FnOnce(Option<Arc<dyn Disk>>) -> Exchanged<T, E>,
    ) -> Result<T, ExchangeError<E>> {
        let (old, mut guard) = self.take(timeout).map_err(|busy| ExchangeError::Busy(busy.0))?;
        let (disk, result) = work(old);
        if disk.is_some() && result.is_ok() {
            self.ejected.reset();
            self.state.lock().keeps_discard_zeroes = false;
        }
        guard.put(disk);
        result.map_err(ExchangeError::Work)
    }

    /// Removes the disk once it is idle. Operations then wait until [`ResumeGuard`] is dropped.
    fn take(&self, timeout: Duration) -> Result<(Option<Arc<dyn Disk>>, ResumeGuard<'_>), DrainTimeout> {
        let until = Instant::now() + timeout;
        let mut state = self.state.lock();
        self.changed.wait_while_until(&mut state, |state| state.exchanging, until);
        if state.exchanging {
            return Err(DrainTimeout(timeout));
        }
        state.exchanging = true;
        self.changed.wait_while_until(&mut state, |state| state.users > 0, until);
        let is_busy = state.users > 0;
        drop(state);
        if is_busy {
            self.resume();
            return Err(DrainTimeout(timeout));
        }
        // Wait until no mapped extent or NBD request is in use. Poll, because dropping them sends no
        // notification.
        while self.pins.any(0) || Arc::strong_count(&self.submitted) > 1 {
            if Instant::now() >= until {
                self.resume();
                return Err(DrainTimeout(timeout));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let mut state = self.state.lock();
        state.cache_id = state.disk.as_ref().and_then(|disk| disk.cache_id());
        let disk = state.disk.take();
        drop(state);
        let change = self.ejected.begin_change().inspect_err(|_| self.ejected.set_stale()).ok();
        // Drop a disk that may be stale, because closing it would write its metadata over the new content.
        Ok((disk.filter(|_| change.is_some()), ResumeGuard(self, change)))
    }

    /// Resumes the waiting operations.
    fn resume(&self) {
        let mut state = self.state.lock();
        state.exchanging = false;
        state.changes += 1;
        self.changed.notify_all();
    }
}

struct DrainTimeout(Duration);

/// Resumes operations on drop, even if the exchange function panicked.
struct ResumeGuard<'a>(&'a SwappableDisk, Option<OwnChange<'a>>);

impl ResumeGuard<'_> {
    fn put(&mut self, disk: Option<Arc<dyn Disk>>) {
        if let Some(disk) = disk.as_ref().filter(|_| self.0.is_direct_io())
            && let Err(error) = disk.set_direct_io(true)
        {
            tracing::warn!(%error, "cannot use cache=none for the new image; it goes through the page cache");
            self.0.direct_io.store(false, Ordering::Relaxed);
        }
        let write_cache = disk.as_deref().and_then(write_cache_of);
        let mut state = self.0.state.lock();
        // A disk that is being merged names no cache, and keeps that of its image.
        state.write_cache = write_cache.or(state.write_cache.take());
        if let Some(disk) = &disk {
            self.0.is_nbd.store(export_of(&**disk).is_some(), Ordering::Relaxed);
            self.0.has_extents.store(disk.has_extents(), Ordering::Relaxed);
            self.0.storage.store(disk.storage().id.map_or(0, u64::from), Ordering::Relaxed);
            (state.geometry, state.depth) = (disk.geometry(), disk.chain_depth());
            if !state.keeps_discard_zeroes {
                state.discard_zeroes = disk.discard_zeroes();
            }
            (state.is_abandoned, state.is_closed_cleanly) = (false, false);
        }
        (state.disk, state.cache_id) = (disk, None);
    }
}

impl Drop for ResumeGuard<'_> {
    fn drop(&mut self) {
        drop(self.1.take());
        // The cached content may belong to a disk that is no longer served.
        if let Some(cache) = &self.0.volatile_cache {
            cache.flush(0..u64::MAX);
        }
        self.0.resume();
    }
}

/// How long closing, ejecting or switching the cache mode waits for operations on the disk.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

impl Disk for SwappableDisk {
    /// The geometry of the current disk, or of the last disk if none is open.
    fn geometry(&self) -> Geometry {
        let geometry = self.image_geometry();
        let physical = self.chosen_physical_block().unwrap_or(geometry.physical_block);
        let thin = geometry.thin && !self.no_unmap();
        Geometry { physical_block: physical.max(geometry.logical_block), thin, ..geometry }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        self.read(|disk| disk.read_at(buf, offset))
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        match self.try_enter().filter(|_| !self.ejected.needs_check()) {
            Some(entered) => entered.disk()?.read_cached_at(buf, offset),
            None => Ok(false),
        }
    }

    fn storage(&self) -> Storage {
        Storage { id: NonZeroU64::new(self.storage.load(Ordering::Relaxed)), is_direct: self.is_direct_io() }
    }

    fn as_any(&self) -> Option<&dyn std::any::Any> {
        Some(self)
    }

    fn has_extents(&self) -> bool {
        self.has_extents.load(Ordering::Relaxed)
    }

    fn map(&self, offset: u64, len: u64, access: Access) -> Option<Extent> {
        if access == Access::ReadWrite && self.has_volatile_cache() {
            return None;
        }
        let entered = self.try_enter().filter(|_| !self.ejected.needs_check())?;
        entered.disk().ok()?.map(offset, len, access)?.pinned(&self.pins, 0)
    }

    /// Switches the cache mode once in-flight I/O has drained, so it is safe to call while the disk is
    /// served.
    fn set_direct_io(&self, direct: bool) -> io::Result<()> {
        if direct == self.is_direct_io() {
            return Ok(());
        }
        self.while_idle(|disk| {
            disk.set_direct_io(direct).inspect(|()| self.direct_io.store(direct, Ordering::Relaxed))
        })
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        let len: usize = bufs.iter().map(|buf| buf.len()).sum();
        self.write(offset..offset + len as u64, VolatileCache::record, |disk| disk.write_at(bufs, offset))
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        self.write(offset..offset + len, VolatileCache::record_mapped, |disk| {
            disk.write_zeroes(offset, len, may_deallocate)
        })
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        self.write(offset..offset + len, VolatileCache::record_mapped, |disk| {
            match self.discard_zeroes() && !disk.discard_zeroes() {
                true => disk.write_zeroes(offset, len, true),
                false => disk.discard(offset, len),
            }
        })
    }

    fn discard_zeroes(&self) -> bool {
        self.state.lock().discard_zeroes
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.flush_range(0..u64::MAX)
    }

    /// False with a volatile cache, because the server's background flush would hide a missing one.
    fn is_volatile(&self) -> bool {
        !self.has_volatile_cache() && self.enter(Access::ReadOnly).disk().is_ok_and(|disk| disk.is_volatile())
    }

    fn cache_id(&self) -> Option<NonZeroU128> {
        let state = self.state.lock();
        state.disk.as_ref().map_or(state.cache_id, |disk| disk.cache_id())
    }

    fn reset_cache_id(&self) {
        if let Ok(disk) = self.enter(Access::ReadOnly).disk() {
            disk.reset_cache_id();
        }
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.read(|disk| disk.block_status(offset, len))
    }

    fn holds(&self, offset: u64, len: u64) -> Result<(bool, u64), DiskError> {
        self.read(|disk| disk.holds(offset, len))
    }

    fn vhd_layer(&self) -> Option<Arc<VhdLayer>> {
        self.enter(Access::ReadOnly).disk().ok()?.vhd_layer()
    }

    fn chain_depth(&self) -> usize {
        self.state.lock().depth
    }

    /// Closes and drops the disk, which releases its file and locks.
    fn close(&self) -> Result<(), DiskError> {
        let result = self.exchange(DRAIN_TIMEOUT, |disk| (None, disk.close()));
        match result {
            // Closing twice is not an error.
            Ok(()) | Err(ExchangeError::Closed) => Ok(()),
            Err(ExchangeError::Work(error)) => Err(error),
            Err(error @ ExchangeError::Busy(_)) => {
                Err(DiskError::Write(io::Error::new(io::ErrorKind::TimedOut, error.to_string())))
            }
        }
    }
}

#[cfg(test)]
mod tests;
