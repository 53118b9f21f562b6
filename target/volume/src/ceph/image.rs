//! An RBD image as a backend.
//!
//! librbd's cache is off, so a request completes when the OSDs have committed it, and FUA needs nothing more.

use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lunkeep_common::compare::first_difference;

use super::client::{IMAGE_OPTIONS, PRIMARY_READS};
use super::error::{CephError, Errno};
use super::ffi::{Handle, OpenImage};
use super::{DataPool, ImageName, Result};
use crate::backend::pool::Pool;
use crate::backend::{Backend, Buffer, Completer, Request};
use crate::image::{BlockStatus, DiskError, Geometry};

/// Maximum number of objects that one block status request looks at. Without the feature `fast-diff`, or on a
/// read-only LUN, each costs a round trip.
const STATUS_OBJECTS_MAX: u64 = 256;

/// An open image. Dropping it blocks until all requests have completed, and releases the lock.
pub struct Image {
    rbd: OpenImage,
    name: ImageName,
    id: String,
    has_exclusive_lock: bool,
    /// The geometry when the image was opened. The current size is in the `size` field below.
    geometry: Geometry,
    size: Arc<AtomicU64>,
    /// The stripe period: the size in bytes of one RBD object set.
    period: u64,
    uncached_stripe_unit: Option<NonZeroU64>,
    /// The header update count at the time when the image's options were last read. `primary_reads_at` is the
    /// count at the last time when those options directed all reads to the primary OSDs.
    options_read_at: AtomicU64,
    primary_reads_at: AtomicU64,
    /// Runs the librbd calls that have no asynchronous variant.
    threads: Pool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The snapshot ID. Newer snapshots have higher IDs.
    pub(crate) id: u64,
    pub name: String,
    /// The size of the image when the snapshot was taken.
    pub(crate) size: u64,
}

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Image({})", self.name)
    }
}

impl Image {
    pub(super) fn new(rbd: OpenImage, name: ImageName, block_len: u32, read_only: bool) -> Result<Self> {
        let failed = |errno: Errno| errno.during(format_args!("open {name}"));
        let (updates, mut primary_reads) = (rbd.updates(), true);
        let mut uncached = !rbd.has_parent().map_err(failed)?;
        for (option, value) in rbd.options().map_err(failed)? {
            let differs = |&(known, needed): &(&str, &str)| option == known && value != needed;
            let is_unsafe = IMAGE_OPTIONS.iter().any(differs);
            uncached &= !is_unsafe;
            primary_reads &= !differs(&PRIMARY_READS);
            if is_unsafe && !read_only {
                return Err(CephError::new(format!(
                    "{name} or its pool sets {option} to {value}, which is unsafe here; remove that with `rbd config image remove` or `rbd config pool remove`"
                )));
            }
        }
        let (size, object_size) = rbd.sizes().map_err(failed)?;
        let geometry = Geometry {
            size,
            logical_block: block_len,
            physical_block: 4096,
            allocation_unit: u32::try_from(object_size).map_err(|_| failed(Errno(libc::EDOM)))?,
            thin: true,
            read_only,
        };
        Ok(Self {
            id: rbd.id().map_err(failed)?,
            has_exclusive_lock: rbd.has_exclusive_lock_feature().map_err(failed)?,
            period: object_size.saturating_mul(rbd.stripe_count().map_err(failed)?).max(1),
            uncached_stripe_unit: NonZeroU64::new(rbd.stripe_unit().map_err(failed)?).filter(|_| uncached),
            options_read_at: updates.into(),
            primary_reads_at: if primary_reads { updates } else { u64::MAX }.into(),
            size: Arc::new(size.into()),
            threads: Pool::new(),
            geometry,
            rbd,
            name,
        })
    }

    /// The RBD image ID. It survives a rename, and differs for a new image with the same name.
    pub fn id(&self) -> String {
        self.id.clone()
    }

    /// The stripe unit: an aligned range of this length lies within one object. `None` if data can come from
    /// a parent, a replica or a cache instead of that object's primary OSD.
    ///
    /// The read-from-replica policy can change while the image is open. After any header update, this
    /// therefore returns `None` until [`Image::recheck_options`] has run.
    pub(super) fn uncached_stripe_unit(&self) -> Option<NonZeroU64> {
        self.uncached_stripe_unit
            .filter(|_| self.primary_reads_at.load(Ordering::SeqCst) == self.rbd.updates())
    }

    /// Rereads the image's read-from-replica policy if librbd has reported an update since the last check.
    pub(super) fn recheck_options(&self) -> Result<()> {
        let updates = self.rbd.updates();
        if self.options_read_at.load(Ordering::SeqCst) != updates {
            let options = self.rbd.options().map_err(self.failed("read the options of"))?;
            if !options.iter().any(|(option, value)| option == PRIMARY_READS.0 && value != PRIMARY_READS.1) {
                self.primary_reads_at.store(updates, Ordering::SeqCst);
            }
            self.options_read_at.store(updates, Ordering::SeqCst);
        }
        Ok(())
    }

    pub(crate) fn data_pool(&self) -> DataPool {
        DataPool(self.rbd.data_pool())
    }

    /// The name prefix of the image's data objects.
    pub(super) fn object_prefix(&self) -> Result<String> {
        self.rbd.object_prefix().map_err(self.failed("get the object names of"))
    }

    pub(crate) fn metadata(&self, key: &str) -> Result<Option<String>> {
        match self.rbd.metadata(key) {
            Err(Errno(libc::ENOENT)) => Ok(None),
            value => value.map(Some).map_err(self.failed("read the metadata of")),
        }
    }

    pub(crate) fn set_metadata(&self, key: &str, value: &str) -> Result<()> {
        self.rbd.set_metadata(key, value).map_err(self.failed("write the metadata of"))
    }

    /// Queries the current size in bytes, rounded down to whole blocks, and updates [`Backend::geometry`].
    pub(crate) fn size(&self) -> Result<u64> {
        let (size, _) = self.rbd.sizes().map_err(self.failed("get the size of"))?;
        self.size.store(size, Ordering::Relaxed);
        Ok(self.geometry().size)
    }

    /// The size last seen, including a partial block at the end. Does not block.
    pub fn exact_size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    /// Whether the image has the feature `exclusive-lock`, which the other lock methods need.
    pub fn has_exclusive_lock(&self) -> bool {
        self.has_exclusive_lock
    }

    /// The client that held the exclusive lock or an advisory lock when the image was opened. Use this for
    /// display, and for read-only images, on which `lock_owners` can fail.
    pub fn last_seen_locker(&self) -> Result<Option<String>> {
        self.rbd.locker().map_err(self.failed("list the locks of"))
    }

    /// Queries the OSD for the owners of the exclusive lock. Like the lock methods below, this fails on a
    /// read-only image that was opened by name.
    pub(crate) fn lock_owners(&self) -> Result<Vec<String>> {
        match self.rbd.lock_owners() {
            Err(Errno(libc::ENOENT)) => Ok(Vec::new()),
            owners => owners.map_err(self.failed("get the lock owner of")),
        }
    }

    /// Breaks the exclusive lock of `owner`, which the caller must have blocklisted. Succeeds if the image is
    /// not locked.
    pub(crate) fn break_lock(&self, owner: &str) -> Result<()> {
        match self.rbd.break_lock(owner) {
            Err(Errno(libc::ENOENT)) => Ok(()),
            result => result.map_err(self.failed("break the lock of")),
        }
    }

    /// Acquires the RBD exclusive lock. Other clients' requests for the lock are then refused.
    ///
    /// If another client has the lock, librbd waits for that client's reply. Once that client's watch has
    /// expired, librbd breaks the lock without blocklisting the client.
    pub(crate) fn acquire_lock(&self) -> Result<()> {
        self.rbd.acquire_lock().map_err(|errno| match errno.0 {
            libc::EROFS | libc::EBUSY if !self.geometry.read_only => {
                CephError::new(format!("cannot lock {}: another client holds its exclusive lock", self.name))
            }
            _ => self.failed("lock")(errno),
        })
    }

    pub(crate) fn release_lock(&self) -> Result<()> {
        self.rbd.release_lock().map_err(self.failed("unlock"))
    }

    pub fn create_snapshot(&self, name: &str) -> Result<()> {
        self.rbd
            .create_snapshot(name)
            .map_err(|errno| errno.during(format_args!("create {}@{name}", self.name)))
    }

    pub(crate) fn remove_snapshot(&self, name: &str) -> Result<()> {
        self.rbd.remove_snapshot(name).map_err(|errno| match errno.0 {
            libc::EBUSY => {
                CephError::new(format!("{}@{name} is protected; see `rbd snap unprotect`", self.name))
            }
            _ => errno.during(format_args!("remove {}@{name}", self.name)),
        })
    }

    pub(crate) fn is_protected(&self, name: &str) -> Result<bool> {
        self.rbd.is_protected(name).map_err(|errno| errno.during(format_args!("open {}@{name}", self.name)))
    }

    /// Makes the OSDs refuse to remove a snapshot. Succeeds if it is protected already.
    pub(crate) fn protect(&self, name: &str) -> Result<()> {
        match self.rbd.set_protected(name, true) {
            Ok(()) | Err(Errno(libc::EBUSY)) => Ok(()),
            Err(Errno(libc::ENOSYS)) => Err(CephError::new(format!(
                "{} lacks the feature layering, so its snapshot cannot be protected during a revert; remove the LUN from all gateways and use `rbd snap rollback`",
                self.name
            ))),
            Err(errno) => Err(errno.during(format_args!("protect {}@{name}", self.name))),
        }
    }

    /// Unprotects a snapshot. librbd searches every pool for format 1 clones, so this blocks while any pool
    /// is inactive.
    pub(crate) fn unprotect(&self, name: &str) -> Result<()> {
        if !self.is_protected(name)? {
            return Ok(());
        }
        self.rbd
            .set_protected(name, false)
            .map_err(|errno| errno.during(format_args!("unprotect {}@{name}", self.name)))
    }

    /// Gives the image the content and size of a snapshot, one object at a time.
    pub(crate) fn roll_back(&self, name: &str) -> Result<()> {
        self.rbd
            .roll_back(name)
            .map_err(|errno| errno.during(format_args!("roll back to {}@{name}", self.name)))?;
        // Rebuild the object map. The rollback copies the snapshot's map even if it is invalid, and librbd
        // would then read existing objects as zeros.
        self.rbd.rebuild_object_map().map_err(self.failed("rebuild the object map of"))?;
        self.size().map(drop)
    }

    /// Lists the image's snapshots, oldest first.
    pub fn snapshots(&self) -> Result<Vec<Snapshot>> {
        let mut found = self.rbd.snapshots().map_err(self.failed("list the snapshots of"))?;
        found.sort();
        Ok(found.into_iter().map(|(id, name, size)| Snapshot { id, name, size }).collect())
    }

    /// Submits a request that changes the image. Read-only mode is enforced here, because `attach_image`
    /// always opens the image writable in librbd.
    fn change(
        &self,
        submit: impl FnOnce(Box<dyn FnOnce(std::result::Result<usize, Errno>) + Send>),
    ) -> Request<()> {
        if self.geometry.read_only {
            return Request::ready(Err(DiskError::ReadOnly));
        }
        let (completer, request) = Request::pending();
        submit(Box::new(|result| completer.complete(result.map(drop).map_err(write_error))));
        request
    }

    fn failed(&self, verb: &'static str) -> impl Fn(Errno) -> CephError {
        move |errno| errno.during(format_args!("{verb} {}", self.name))
    }
}

fn read_error(errno: Errno) -> DiskError {
    DiskError::Read(errno.during("read from RBD").into())
}

fn write_error(errno: Errno) -> DiskError {
    match errno.0 {
        libc::EROFS => DiskError::ReadOnly,
        _ => DiskError::of_write(errno.during("write to RBD").into()),
    }
}

fn read(
    rbd: &Arc<Handle>,
    offset: u64,
    len: usize,
    done: impl FnOnce(std::result::Result<Buffer, DiskError>) + Send + 'static,
) {
    rbd.read(offset, Buffer::new(len), move |result, buffer| {
        done(match result {
            Ok(read) if read == len => Ok(buffer),
            // Fail a short read, which means that the image has shrunk. The unfilled part of the buffer still
            // holds an earlier request's data.
            Ok(_) => Err(DiskError::Read(io::ErrorKind::UnexpectedEof.into())),
            Err(errno) => Err(read_error(errno)),
        });
    });
}

/// Implements COMPARE AND WRITE as a read followed by a write. This is atomic because the caller blocks other
/// writes to the range, and only one gateway has the image open.
fn read_compare_write(
    rbd: Arc<Handle>,
    offset: u64,
    expected: Bytes,
    data: Bytes,
    completer: Completer<Option<u64>>,
) {
    read(&rbd.clone(), offset, expected.len(), move |found| {
        match found.map(|found| first_difference(&found, &expected)) {
            Ok(None) => rbd.write(offset, vec![data], |result| {
                completer.complete(result.map(|_| None).map_err(write_error));
            }),
            other => completer.complete(other.map(|at| at.map(|at| at as u64))),
        }
    });
}

/// Returns the block status at the start of `range`, and the end offset of the run with that status. The
/// `allocated` extents are rounded outwards to multiples of `period`.
fn first_run(range: Range<u64>, mut allocated: Vec<Range<u64>>, period: u64) -> (BlockStatus, u64) {
    allocated.sort_by_key(|extent| extent.start);
    let mut mapped_to = range.start;
    let mut next = range.end;
    for extent in allocated {
        let start = extent.start / period * period;
        if start > mapped_to {
            next = start.min(range.end);
            break;
        }
        mapped_to = mapped_to.max(extent.end.next_multiple_of(period));
    }
    if mapped_to > range.start {
        (BlockStatus::Mapped, mapped_to.min(range.end))
    } else {
        (BlockStatus::Deallocated, next)
    }
}

impl Backend for Image {
    fn geometry(&self) -> Geometry {
        let size = self.size.load(Ordering::Relaxed);
        Geometry { size: size - size % u64::from(self.geometry.logical_block), ..self.geometry }
    }

    fn engine(&self) -> &'static str {
        "rbd"
    }

    fn read(&self, offset: u64, len: usize) -> Request<Buffer> {
        let (completer, request) = Request::pending();
        read(&self.rbd, offset, len, |result| completer.complete(result));
        request
    }

    fn write(&self, offset: u64, data: Vec<Bytes>, _fua: bool) -> Request<()> {
        self.change(|done| self.rbd.write(offset, data, done))
    }

    fn flush(&self) -> Request<()> {
        // Do not flush a read-only image: librbd would take the exclusive lock to do so.
        if self.geometry.read_only {
            return Request::ready(Ok(()));
        }
        self.change(|done| self.rbd.flush(done))
    }

    /// Unmaps by zeroing, which frees space as `rbd_aio_discard` does. A discard would leave old data in the
    /// parts of objects that are not aligned to `rbd_discard_granularity_bytes`.
    fn unmap(&self, offset: u64, len: u64) -> Request<()> {
        self.write_zeroes(offset, len, true)
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_unmap: bool) -> Request<()> {
        self.change(|done| match usize::try_from(len) {
            Ok(len) => self.rbd.write_zeroes(offset, len, !may_unmap, done),
            Err(_) => done(Err(Errno(libc::EOVERFLOW))),
        })
    }

    fn compare_and_write(
        &self,
        offset: u64,
        expected: Vec<Bytes>,
        data: Vec<Bytes>,
        _fua: bool,
    ) -> Request<Option<u64>> {
        if self.geometry.read_only {
            return Request::ready(Err(DiskError::ReadOnly));
        }
        let (completer, request) = Request::pending();
        let (rbd, expected, data) =
            (self.rbd.clone(), Bytes::from(expected.concat()), Bytes::from(data.concat()));
        self.rbd.compare_and_write(offset, expected.clone(), data.clone(), move |result| match result {
            // Fall back to a separate read and write. librbd returns `EINVAL` for more than one stripe unit
            // (older releases: one sector). After a mismatch (`EILSEQ`), the fallback finds its offset.
            Err(Errno(libc::EINVAL | libc::EILSEQ)) => {
                read_compare_write(rbd, offset, expected, data, completer)
            }
            result => completer.complete(result.map(|_| None).map_err(write_error)),
        });
        request
    }

    fn block_status(&self, offset: u64, len: u64) -> Request<(BlockStatus, u64)> {
        let (rbd, period) = (self.rbd.clone(), self.period);
        // Start the query at an object boundary, because some librbd releases report wrong offsets otherwise.
        let start = offset / period * period;
        let window = (STATUS_OBJECTS_MAX * u64::from(self.geometry.allocation_unit)).next_multiple_of(period);
        let end = (offset + len).min(start.saturating_add(window));
        let query_end = end.next_multiple_of(period).min(self.size.load(Ordering::Relaxed)).max(end);
        // A read-only LUN must not take the exclusive lock, so it asks the OSDs about each object.
        let use_map = !self.geometry.read_only || self.rbd.is_read_only;
        self.threads.run(move || {
            let allocated = rbd.allocated(start, query_end - start, use_map).map_err(read_error)?;
            let (status, end) = first_run(offset..end, allocated, period);
            Ok((status, end - offset))
        })
    }

    /// Grows the image. Shrinking is rejected.
    fn resize(&self, size: u64) -> Request<()> {
        if self.geometry.read_only {
            return Request::ready(Err(DiskError::ReadOnly));
        }
        let (rbd, known) = (self.rbd.clone(), self.size.clone());
        self.threads.run(move || {
            if rbd.sizes().map_err(write_error)?.0 > size {
                let refusal = "the RBD image is larger than that, and cannot shrink while it is in use";
                return Err(DiskError::Write(io::Error::new(io::ErrorKind::Unsupported, refusal)));
            }
            rbd.grow(size).map_err(|errno| match errno.0 {
                libc::EINVAL => DiskError::Write(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "Ceph refuses that size: the image has grown beyond it, or its object map would be too large",
                )),
                _ => write_error(errno),
            })?;
            known.store(size, Ordering::Relaxed);
            Ok(())
        })
    }
}
