//! Changes to the image of a served LUN: grow, snapshot, reset and media change.
//!
//! Each runs with I/O drained ([`SwappableDisk::exchange`](crate::backend::SwappableDisk::exchange)): the
//! disk is flushed and closed, its file is changed as by the offline tools, and it is reopened. On failure
//! the previous image is served again.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::names::{SameFile, check_unmodified, stale_name};
use crate::backend::ejected::SinceEject;
use crate::backend::file::{HostFile, ParentFolders};
use crate::backend::{ExchangeError, Exchanged};
use crate::image::chain::{self, Member};
use crate::image::{Access, BlockFile, Disk, Format};
use crate::settings::paths::is_remote;
use crate::settings::spec::LunSpec;
use crate::volume::create::child::{self, Current, NotReplaced};
use crate::volume::error::{VolumeError, at};
use crate::volume::host::environment;
use crate::volume::images::{self, ImageError, OpenImage};
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::open::{Context, admit_medium, medium};
use crate::volume::rules::dependents::Dependents;

/// How long a change waits for I/O to drain. New I/O is held meanwhile.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the LUN's image and file. Fails if the image is read-only or closed, or if QEMU or an NBD server
/// does its I/O.
pub fn writable(lun: &PreparedLun) -> Result<(LunImage<Format>, Arc<HostFile>), VolumeError> {
    let image = lun.image().builtin()?;
    if lun.disk.geometry().read_only {
        return Err(VolumeError::ReadOnly(image.spec.path));
    }
    let file = image.file.clone().ok_or_else(|| VolumeError::Closed(image.spec.path.clone()))?;
    Ok((image, file))
}

/// Checks that the image's path still names `file`, and not a link to it, before another file replaces it.
pub(crate) fn named<F>(image: &LunImage<F>, file: &HostFile) -> Result<(), VolumeError> {
    let path = &image.spec.path;
    if file.is_at(path) && !path.is_symlink() { Ok(()) } else { Err(VolumeError::Replaced(path.clone())) }
}

/// Fails if the LUN's file has lost its path.
pub fn refuse_displaced(lun: &PreparedLun) -> Result<(), VolumeError> {
    let LunImage { spec, file, .. } = lun.image().clone();
    if file.is_some_and(|file| !file.is_device() && !file.is_at(&spec.path)) {
        return Err(VolumeError::Replaced(spec.path));
    }
    Ok(())
}

/// Pauses the LUN's I/O and calls `work` to replace the disk. `work` must flush the disk. To shorten the
/// pause, the disk is also flushed beforehand, while commands still run.
pub(crate) fn exchange<T>(
    lun: &PreparedLun,
    work: impl FnOnce(Arc<dyn Disk>) -> Exchanged<T, VolumeError>,
) -> Result<T, VolumeError> {
    lun.disk.ejected.check()?;
    // Ignore a failed flush here: it fails again in `work`, which reports it.
    drop(lun.disk.flush());
    lun.disk.exchange(DRAIN_TIMEOUT, work).map_err(VolumeError::from)
}

/// Reopens a disk that was closed for a change.
pub(crate) struct Rollback<'a> {
    pub(crate) image: &'a LunImage<Format>,
    pub(crate) file: &'a Arc<HostFile>,
    pub(crate) parents: &'a Arc<ParentFolders>,
}

impl Rollback<'_> {
    /// Checks that the disk could be reopened: an open disk still reads a parent that was moved or deleted,
    /// but would not find it again. Returns the parents, which are locked against writers while held.
    fn check(&self) -> Result<Vec<Member>, VolumeError> {
        let path = &self.image.spec.path;
        let lineage = self.parents.lineage(self.file).map_err(at(path))?;
        let content: Arc<dyn BlockFile> = self.file.clone();
        let (ancestors, broken) = chain::ancestors(self.image.format, &content, &lineage);
        // The served disk must stay linked to the parents that it has open.
        let lineage = self.parents.separate().lineage(self.file).map_err(at(path))?;
        let broken = broken
            .or_else(|| child::refuse_changed_parent(self.image.format, content, &ancestors, &lineage).err());
        broken.map_or(Ok(ancestors), |error| Err(VolumeError::Unchanged(Box::new(at(path)(error)))))
    }

    pub(crate) fn open(&self) -> Result<Arc<dyn Disk>, VolumeError> {
        let path = &self.image.spec.path;
        // A failed snapshot may have downgraded the lock to shared.
        self.file.own().map_err(at(path))?;
        let open = images::open_file(&self.image.spec, self.file.clone(), Access::ReadWrite, self.parents);
        open.map(|open| open.disk).map_err(VolumeError::from)
    }

    /// Flushes and closes the disk. Returns its parent images, which the caller must hold to keep them locked
    /// until the disk is reopened. On failure, the `Err` value includes the disk to keep serving, if any.
    pub(crate) fn leave<T>(&self, disk: Arc<dyn Disk>) -> Result<Vec<Member>, Exchanged<T, VolumeError>> {
        // Reopening a parent would make its present content the reference for later checks.
        let open = self.parents.files.chain(self.file, disk.chain_depth());
        let checked =
            disk.flush().map_err(VolumeError::from).and_then(|()| self.check()).and_then(|parents| {
                let unmodified = open.into_iter().try_for_each(|file| file.check_unchanged());
                unmodified.map(|()| parents).map_err(|error| VolumeError::Unchanged(Box::new(error.into())))
            });
        let parents = match checked {
            Ok(parents) => parents,
            Err(error) => return Err((Some(disk), Err(error))),
        };
        let closed = disk.close();
        drop(disk);
        match closed {
            Ok(()) => Ok(parents),
            Err(error) => Err(self.after(error.into())),
        }
    }

    /// Reopens the disk after a failed change.
    pub(crate) fn after<T>(&self, error: VolumeError) -> Exchanged<T, VolumeError> {
        match self.open() {
            Ok(disk) => (Some(disk), Err(error)),
            Err(after) => (None, Err(error.not_served(Some(after)))),
        }
    }
}

/// Grows the image to `size` bytes.
///
/// # Errors
/// Fails if the image cannot be drained, resized or reopened. It is then served with its old size, unless the
/// message says otherwise.
pub fn grow(lun: &PreparedLun, parents: &Arc<ParentFolders>, size: u64) -> Result<(), VolumeError> {
    let (image, file) = writable(lun)?;
    if parents.lineage(&file).is_err() {
        // If the file is gone, this is the error that says so.
        named(&image, &file)?;
    }
    let rollback = Rollback { image: &image, file: &file, parents };
    let content: Arc<dyn BlockFile> = file.clone();
    let work = |disk: Arc<dyn Disk>| {
        if let Err(error) = check_raw_length(&image, &file, disk.geometry().size, size) {
            return (Some(disk), Err(error));
        }
        let _parents = match rollback.leave(disk) {
            Ok(parents) => parents,
            Err(given_up) => return given_up,
        };
        if let Err(error) = image.format.resize(&content, size, &environment()) {
            return rollback.after(error.into());
        }
        match rollback.open() {
            Ok(disk) => (Some(disk), Ok(())),
            Err(error) => (None, Err(error.not_served(None))),
        }
    };
    let grown = exchange(lun, work);
    // Even a failed resize may have changed the file's length.
    lun.keep_image();
    grown
}

/// Fails if another process has resized a raw file, so that growing it from `old` to `new` bytes would cut
/// off data, or fill the place of lost data with zeros.
fn check_raw_length(
    image: &LunImage<Format>,
    file: &HostFile,
    old: u64,
    new: u64,
) -> Result<(), VolumeError> {
    if image.format != Format::Raw || file.is_device() {
        return Ok(());
    }
    let path = image.spec.path.clone();
    match file.current_len().map_err(at(&path))? {
        len if len < old => Err(VolumeError::Truncated(path)),
        len if len > new => Err(VolumeError::WouldTruncate { path, len }),
        _ => Ok(()),
    }
}

/// Whether another process has truncated the LUN's raw file or fixed VHD while it was loaded and writable.
/// [`check_unmodified`] covers the other formats. Blocks.
pub fn is_truncated(lun: &PreparedLun) -> bool {
    let Ok((_, file)) = writable(lun) else { return false };
    file.header_guard().is_none()
        && !file.is_device()
        && lun.disk.ejected.compare() != SinceEject::Overwritten
        && file.current_len().is_ok_and(|len| len < lun.disk.geometry().size)
}

/// Checks that a LUN can be snapshotted, and returns the snapshot's path.
///
/// # Errors
/// Fails if the image is read-only or cannot have a child, or the name is invalid or taken.
pub fn may_snapshot(lun: &PreparedLun, name: Option<&str>) -> Result<PathBuf, VolumeError> {
    let (image, _) = writable(lun)?;
    let path = &image.spec.path;
    child::may_have_child(path, image.format, lun.disk.chain_depth())?;
    child::snapshot_path(path, name)
}

/// Opens the file that has taken the place of a served image.
pub(crate) type Open<'a> = &'a dyn Fn(Arc<HostFile>, u64) -> Result<OpenImage, VolumeError>;

/// Closes the image, calls `change` to replace its file, and serves the new file.
pub(crate) fn replace(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    change: impl FnOnce(Current<'_>, Open<'_>) -> Result<OpenImage, NotReplaced>,
) -> Result<(), VolumeError> {
    let (image, file) = writable(lun)?;
    named(&image, &file)?;
    let rollback = Rollback { image: &image, file: &file, parents };
    let open =
        |new, _| images::open_file(&image.spec, new, Access::ReadWrite, parents).map_err(VolumeError::from);
    let work = |disk: Arc<dyn Disk>| {
        let _parents = match rollback.leave(disk) {
            Ok(parents) => parents,
            Err(given_up) => return given_up,
        };
        match change(Current { path: &image.spec.path, format: image.format, file: &file, parents }, &open) {
            Ok(new) => (Some(new.disk), Ok(new.file)),
            Err(NotReplaced { error, restored: true }) => rollback.after(error),
            Err(NotReplaced { error, .. }) => (None, Err(error.not_served(None))),
        }
    };
    let new = exchange(lun, work)?;
    lun.image().file = Some(new);
    lun.keep_image();
    Ok(())
}

/// Whether the image of a LUN is a differencing disk.
pub fn is_child(lun: &PreparedLun) -> bool {
    lun.disk.chain_depth() > 1
}

fn refuse_stale(name: Option<PathBuf>) -> Result<(), VolumeError> {
    name.map_or(Ok(()), |name| Err(VolumeError::StaleName(name)))
}

/// Checks that the LUN's image can be reopened with `spec`, as far as possible while it is in use.
///
/// # Errors
/// Fails if the image or a parent has moved or changed, or its format or block size contradicts `spec`.
pub fn may_reopen(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    spec: &LunSpec,
) -> Result<(), VolumeError> {
    let image = lun.image().clone();
    let Some(file) = &image.file else { return Ok(()) };
    lun.disk.ejected.check().map_err(at(&image.spec.path))?;
    let (path, geometry) = (&image.spec.path, lun.disk.geometry());
    if !geometry.read_only {
        named(&image, file)?;
    }
    if let Ok(image) = &image.builtin() {
        Rollback { image, file, parents }.check()?;
    }
    // A read-only image may be replaced as a whole.
    if file.is_at(path) {
        refuse_stale(stale_name(lun, parents))?;
        check_unmodified(lun, parents).map_err(VolumeError::Modified)?;
    }
    let format = spec.format.unwrap_or(image.format);
    if !format.may_be_in(&**file).map_err(at(path))? {
        return Err(VolumeError::OtherFormat { path: path.clone(), found: image.format, wanted: format });
    }
    if format != image.format {
        images::as_before(spec, None, file)?;
    }
    match spec.logical_block {
        Some(wanted)
            if format == image.format
                && !format.takes_any_block_size()
                && wanted != geometry.logical_block =>
        {
            let found = geometry.logical_block;
            Err(ImageError::OtherBlockSize { path: path.clone(), found, wanted }.into())
        }
        _ => Ok(()),
    }
}

/// A medium that is ready to be loaded.
pub enum Loadable {
    /// The current image, unchanged.
    Same,
    /// The current image, to be reopened.
    Again(LunSpec, Context),
    /// Another image, already open.
    Other(LunSpec, OpenImage),
}

impl Loadable {
    /// How the medium is opened, unless that stays as it is.
    pub const fn spec(&self) -> Option<&LunSpec> {
        match self {
            Self::Same => None,
            Self::Again(spec, _) | Self::Other(spec, _) => Some(spec),
        }
    }
}

/// Checks what can be checked about the medium `wanted` without changing a file. Blocks.
pub fn may_insert(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    wanted: LunSpec,
    context: &Context,
) -> Result<(), VolumeError> {
    let spec = resolve(lun, wanted, true)?;
    let file = lun.image().file.clone();
    if file.is_some_and(|file| file.is_at(&spec.path)) {
        return Ok(());
    }
    medium::check(lun, parents, spec, context)
}

/// Finds the medium to load: `wanted`, or else the ejected image.
///
/// # Errors
/// Fails if the image cannot be opened, was replaced, or has registrations of its own. If the wanted file
/// is the ejected one and was overwritten, it may be closed even then.
pub fn find(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    wanted: Option<LunSpec>,
    since: SinceEject,
    context: &Context,
) -> Result<Loadable, VolumeError> {
    let is_overwritten = since == SinceEject::Overwritten;
    let LunImage { spec: now, file, format } = lun.image().clone();
    // A read-only image may have been overwritten by one with the same fixed timestamp.
    let may_have_changed = since != SinceEject::Unchanged || now.read_only;
    let may_be_stale = may_have_changed && lun.image().has_cached_metadata();
    if file.is_none() && !is_overwritten && !is_remote(&now.path) {
        return Err(VolumeError::Closed(now.path));
    }
    let is_there = file.as_ref().is_none_or(|file| file.is_at(&now.path));
    // A read-only image can be opened a second time, with its new backing files and extents.
    let has_new_files = now.read_only && stale_name(lun, parents).is_some();
    let spec = match wanted {
        None if !is_there => return Err(VolumeError::MediumReplaced(now.path)),
        None if has_new_files && !is_overwritten => return Err(VolumeError::BackingReplaced(now.path)),
        None => now.clone(),
        Some(wanted) => resolve(lun, wanted, is_there)?,
    };
    let is_same_file = file.is_some_and(|file| file.is_at(&spec.path));
    if is_overwritten {
        discard(lun, is_same_file)?;
        return open_other(lun, parents, spec, context);
    }
    let has_only_moved = !is_there
        && is_same_file
        && spec.read_only == now.read_only
        && spec.format.is_none_or(|it| it == format)
        && spec.logical_block.is_none_or(|it| it == lun.disk.geometry().logical_block);
    let is_open = is_there && spec.path == now.path && !(has_new_files && spec.read_only);
    // Even a raw image has a cached size.
    let should_reopen = || may_have_changed && is_same_file && may_reopen(lun, parents, &spec).is_ok();
    if !may_be_stale && (has_only_moved || is_open && spec == now && !should_reopen()) {
        Ok(Loadable::Same)
    } else if is_open {
        may_reopen(lun, parents, &spec)?;
        admit_medium(lun, &spec, context)?;
        Ok(Loadable::Again(spec, context.clone()))
    } else if has_only_moved {
        open_other(lun, parents, LunSpec { path: spec.path, format: Some(format), ..now }, context)
    } else {
        open_other(lun, parents, spec, context)
    }
}

/// Completes the options of the `wanted` medium. `is_there` says whether the ejected file still has its path.
fn resolve(lun: &PreparedLun, wanted: LunSpec, is_there: bool) -> Result<LunSpec, VolumeError> {
    let now = lun.image().spec.clone();
    let path = wanted.path.canonicalize().map_err(at(&wanted.path))?;
    // A LUN without authoritative state does not persist its reservations.
    let read_only =
        wanted.read_only || lun.read_only.load(Ordering::Relaxed) || !lun.folder.is_authoritative();
    if path != now.path {
        return Ok(LunSpec { path, read_only, device_type: now.device_type, ..wanted });
    }
    // The same path is being inserted again, so keep the current options unless `wanted` overrides them.
    let format = wanted.format.or(now.format.filter(|_| is_there));
    let logical_block = wanted.logical_block.or(now.logical_block);
    Ok(LunSpec { format, logical_block, read_only, ..now })
}

/// Drops what must not be used of an overwritten medium. Unless the file `is_wanted` again, it stays open,
/// since it may have been deleted.
fn discard(lun: &PreparedLun, is_wanted: bool) -> Result<(), VolumeError> {
    if is_wanted || lun.disk.ejected.is_stale() {
        // A stale disk never reaches this. Keep another if its flush fails, because reopening would hide that.
        let flush = |disk: Arc<dyn Disk>| match disk.flush() {
            Err(error) if !disk.geometry().read_only => (Some(disk), Err(VolumeError::from(error))),
            _ => (None, Ok(())),
        };
        match lun.disk.exchange(DRAIN_TIMEOUT, flush) {
            Err(ExchangeError::Closed) => {}
            dropped => dropped?,
        }
        lun.disk.ejected.set_stale();
        let file = lun.image().file.clone();
        file.inspect(|file| file.drop_companion());
    }
    if is_wanted {
        let file = lun.image().file.take();
        release(file);
    }
    Ok(())
}

/// Loads a medium returned by [`find`].
///
/// # Errors
/// Fails if the disk cannot be exchanged. The old medium stays, unless the message says otherwise.
pub fn load(lun: &PreparedLun, parents: &Arc<ParentFolders>, found: Loadable) -> Result<(), VolumeError> {
    match found {
        Loadable::Same => Ok(()),
        Loadable::Again(spec, context) => reopen(lun, &context, parents, spec),
        Loadable::Other(spec, open) => {
            medium::insert(lun, spec, open)?;
            // The insertion has recorded a change of content, so the next start must not record it again.
            if let Some(file) = &lun.image().file
                && file.was_replaced()
            {
                drop(file.acknowledge_replacement());
            }
            Ok(())
        }
    }
}

/// Checks that [`set_read_only`] is possible, and returns the options with which it reopens the image.
///
/// # Errors
/// Fails if the image is closed or was replaced, or if writing to it would bypass a fence.
pub fn may_set_read_only(
    lun: &PreparedLun,
    context: &Context,
    parents: &Arc<ParentFolders>,
    read_only: bool,
) -> Result<LunSpec, VolumeError> {
    let image = lun.image().clone();
    let file = image.file.as_ref().ok_or_else(|| VolumeError::Closed(image.spec.path.clone()))?;
    named(&image, file)?;
    let spec = LunSpec { read_only, logical_block: Some(lun.disk.geometry().logical_block), ..image.spec };
    may_reopen(lun, parents, &spec)?;
    // A read-only image is loaded without this check.
    admit_medium(lun, &spec, context)?;
    Ok(spec)
}

/// Reopens the image for reading only, or for writing. Requests wait meanwhile.
///
/// # Errors
/// As [`may_set_read_only`] and [`load`], or if the image cannot be flushed.
pub fn set_read_only(
    lun: &PreparedLun,
    context: &Context,
    parents: &Arc<ParentFolders>,
    read_only: bool,
) -> Result<(), VolumeError> {
    let spec = may_set_read_only(lun, context, parents, read_only)?;
    // Flush now, so that `reopen` pauses I/O for less time. It flushes again and reports any error.
    drop(lun.disk.flush());
    reopen(lun, context, parents, spec)
}

/// Closes `file` so that it can be locked again. Waits a limited time for threads that are still using it.
pub fn release(mut file: Option<Arc<HostFile>>) {
    let until = Instant::now() + RELEASE_TIMEOUT;
    while let Some(Err(shared)) = file.map(Arc::try_unwrap)
        && Instant::now() < until
    {
        file = Some(shared);
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Reopens the current image with `spec`.
///
/// # Errors
/// As [`load`].
fn reopen(
    lun: &PreparedLun,
    context: &Context,
    parents: &Arc<ParentFolders>,
    spec: LunSpec,
) -> Result<(), VolumeError> {
    refuse_stale(stale_name(lun, parents))?;
    check_unmodified(lun, parents)?;
    let before = lun.image().spec.clone();
    let work = |disk: Arc<dyn Disk>| {
        // Keep the old disk if the flush fails, because reopening would hide that writes were lost.
        if let Err(error) = disk.flush() {
            return (Some(disk), Err(error.into()));
        }
        let same = match SameFile::of(lun) {
            Ok(same) => same,
            Err(error) => return (Some(disk), Err(error)),
        };
        let open = |spec: &LunSpec| {
            let file =
                images::lock(spec, |file| same.check(file).and_then(|()| admit_medium(lun, spec, context)))?;
            images::open_admitted(spec, file, None, parents, &mut Dependents::default(), false)
                .map_err(VolumeError::from)
        };
        let closed = disk.close().map_err(VolumeError::from);
        drop(disk);
        // Release the file lock, which was taken for the old access mode.
        let file = lun.image().file.take();
        release(file);
        match closed.and_then(|()| open(&spec)) {
            Ok(new) => (Some(new.disk), Ok((new.format, new.file))),
            Err(error) => match open(&before) {
                Ok(old) => {
                    lun.image().file = Some(old.file);
                    (Some(old.disk), Err(error))
                }
                Err(after) => (None, Err(error.not_served(Some(after)))),
            },
        }
    };
    let (format, file) = lun.disk.exchange(DRAIN_TIMEOUT, work)?;
    lun.set_image(LunImage { spec: LunSpec { format: Some(format), ..spec }, format, file: Some(file) });
    lun.keep_image();
    Ok(())
}

/// Opens the image in `spec` to replace the current one.
fn open_other(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    spec: LunSpec,
    context: &Context,
) -> Result<Loadable, VolumeError> {
    let (spec, open) = medium::open(lun, parents, spec, context)?;
    Ok(Loadable::Other(spec, open))
}

#[cfg(test)]
mod tests;
