//! Creates differencing disks for `image create --parent`, snapshots and resets, online or offline.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::text::escape;
use lunkeep_common::text::shell;
use uuid::Uuid;

use crate::backend::file::new_file::{self, Existing, NewFile, RollbackFailed, Swap};
use crate::backend::file::{HostEnvironment, HostFile, ParentFolders, host_children, host_parents};
use crate::image::vhd::Checksum;
use crate::image::{
    Access, BlockFile, ChildOptions, Format, Lineage, OpenError, OpenErrorKind, chain, unclosed_parent, vhd,
    vhdx,
};
use crate::limits::MAX_CHAIN_DEPTH;
use crate::settings::paths::real_name;
use crate::store::snapshots;
use crate::volume::error::{VolumeError, at};
use crate::volume::formats;
use crate::volume::host::environment;
use crate::volume::images;
use crate::volume::rules::{altered, dependents};

/// Checks that `image` can have a child; `depth` is the number of files in its own chain.
///
/// # Errors
/// Fails for a raw image, or if the chain is at its maximum depth.
pub fn may_have_child(image: &Path, format: Format, depth: usize) -> Result<(), VolumeError> {
    if format == Format::Raw {
        return Err(VolumeError::RawParent(image.into()));
    }
    if depth >= MAX_CHAIN_DEPTH {
        return Err(VolumeError::ChainTooLong(image.into()));
    }
    Ok(())
}

/// Recovers the unflushed writes that a killed `serve` left for `parent`. This must precede the creation of a
/// child, after which the parent is immutable.
///
/// # Errors
/// Fails if the file cannot be opened or recovered.
pub fn recover_parent(parent: &Path) -> Result<(), VolumeError> {
    let recover_unflushed = |access| {
        let file = Arc::new(HostFile::open(parent, access)?);
        let format = formats::presume(&file);
        if format.is_err() && !file.has_sidecar() {
            return Ok(false);
        }
        if let (Ok(format), Access::ReadWrite) = (&format, access) {
            images::check_recovery_is_safe(&file, *format)?;
        }
        format
            .and_then(|format| images::recover_unflushed(&file, format, access))
            .map_err(|source| VolumeError::Recovery { path: parent.into(), source: Box::new(source) })
    };
    // Take the write lock only if recovery is needed, so that other readers are not an obstacle.
    if recover_unflushed(Access::ReadOnly)? {
        recover_unflushed(Access::ReadWrite)?;
    }
    Ok(())
}

/// The identity that a new child records for `parent`, which is in `file`.
///
/// # Errors
/// Fails if the identity is unreadable, or a merge into the parent is unfinished.
pub fn parent_identity(
    parent: &Path,
    format: Format,
    file: &Arc<dyn BlockFile>,
) -> Result<Uuid, VolumeError> {
    altered::refuse_partly_merged(format, file).map_err(at(parent))?;
    format.identity(file).map_err(at(parent))
}

/// Fails if a parent of the image in `file` has changed. Damage to the image itself is not reported.
pub fn refuse_changed_parent(
    format: Format,
    file: Arc<dyn BlockFile>,
    ancestors: &[chain::Member],
    lineage: &Lineage,
) -> Result<(), OpenError> {
    let link = |file: &Arc<dyn BlockFile>| format.link(file).ok().flatten();
    let has_checksum =
        |file: &_| link(file).is_some_and(|link| unclosed_parent::recorded(&link.ids).is_some());
    let error = match format {
        Format::Vhd => format.open_in(file, Access::ReadOnly, &environment(), lineage).err(),
        Format::Vhdx if has_checksum(&file) || ancestors.iter().any(|it| has_checksum(&it.file)) => {
            link(&file).and_then(|link| lineage.open_parent(&link, &environment()).err())
        }
        _ => None,
    };
    match error {
        Some(error) if error.kind() == OpenErrorKind::ParentNeeded => Err(error),
        _ => Ok(()),
    }
}

/// Creates `path` as a child of `parent`, after opening the parent's whole chain. Returns the disk size and
/// the file, which stays locked until dropped. `is_cancelled` is polled while the parent is read. `proceed`
/// is called once the file is complete, before it gets its final name.
///
/// # Errors
/// Fails if the parent is unusable, the format or size does not match it, `proceed` fails, or the file cannot
/// be written. No file is left behind.
pub fn create(
    path: &Path,
    format: Format,
    parent: &Path,
    (size, block_size): (Option<u64>, Option<u64>),
    parents: &Arc<ParentFolders>,
    existing: Existing,
    (is_cancelled, proceed): (&dyn Fn() -> bool, impl FnOnce() -> Result<(), VolumeError>),
) -> Result<(u64, Arc<HostFile>), VolumeError> {
    snapshots::refuse_pending(parent)?;
    let (size, new) =
        build(path, format, parent, (size, block_size), parents, existing, (Checksum::Now, is_cancelled))?;
    proceed()?;
    let file = new.file();
    let id = host_children::identity_at(parent, format).map_err(at(parent))?;
    dependents::record_new(parent, id, path)?;
    if let Err(error) = new.commit(existing) {
        // Remove the record, unless an image now exists at `path` and may need it.
        if !path.exists() {
            dependents::unrecord(parent, id, path);
        }
        return Err(error.into());
    }
    dependents::prune_records(parent, id, path);
    Ok((size, file))
}

/// Builds the child for [`create`] under a temporary name. Returns the disk size and the file.
pub(crate) fn build(
    path: &Path,
    format: Format,
    parent: &Path,
    (size, block_size): (Option<u64>, Option<u64>),
    parents: &Arc<ParentFolders>,
    existing: Existing,
    (checksum, is_cancelled): (Checksum, &dyn Fn() -> bool),
) -> Result<(u64, NewFile), VolumeError> {
    snapshots::refuse_deleted(parent)?;
    recover_parent(parent)?;
    let file = HostFile::open(parent, Access::ReadOnly)?;
    let lineage = parents.lineage(&file).map_err(at(parent))?;
    // When the child replaces an existing image, the parent is known to have `format`. Otherwise detect the
    // parent's format.
    let known = (existing == Existing::Replace).then_some(format);
    let found = known.map_or_else(|| formats::presume(&file), Ok).map_err(at(parent))?;
    if found != format {
        return Err(VolumeError::ParentFormat { path: parent.into(), found, child: format });
    }
    let host = Arc::new(file);
    let file: Arc<dyn BlockFile> = host.clone();
    let disk =
        format.open_in(Arc::clone(&file), Access::ReadOnly, &environment(), &lineage).map_err(at(parent))?;
    may_have_child(parent, format, disk.chain_depth())?;
    dependents::record_ancestors(&parents.files.chain(&host, disk.chain_depth()));
    let geometry = disk.geometry();
    let size = size.unwrap_or(geometry.size);
    // Hyper-V requires a VHD child to have its parent's size. Enforce that only for new children, so that a
    // child that has been grown keeps its size when it is recreated.
    let as_parent = format == Format::Vhd && existing == Existing::Keep;
    if size < geometry.size || as_parent && size != geometry.size {
        let rule = if as_parent {
            "must be created with its parent's size"
        } else {
            "must be at least as large as its parent"
        };
        return Err(VolumeError::ChildSize { size, parent: geometry.size, format, rule });
    }
    let id = parent_identity(parent, format, &file)?;
    let folder =
        path.parent().filter(|p| !p.as_os_str().is_empty()).map_or(PathBuf::from("."), Path::to_owned);
    let record = host_parents::record(parent, &folder, id).map_err(at(parent))?;
    let options = ChildOptions {
        parent: record,
        size,
        block_size,
        logical_sector: geometry.logical_block,
        physical_sector: geometry.physical_block,
    };
    let failed = |error| if is_cancelled() { VolumeError::Cancelled(path.into()) } else { at(parent)(error) };
    let fingerprint = || {
        vhd::fingerprint(
            &chain::Backing::new(format, &*file, parent.display(), disk.clone())?,
            checksum,
            is_cancelled,
        )
    };
    let fingerprint = (format == Format::Vhd).then(fingerprint).transpose().map_err(failed)?;
    let linkage = unclosed_parent::linkage(format, &file, &*disk, is_cancelled).map_err(failed)?;
    host_children::note_folder(parent, &folder);
    let new = NewFile::beside(path)?;
    let created = match format {
        Format::Vhdx => vhdx::create_child_of(&*new.file(), &options, &file, &HostEnvironment),
        _ => format.create_child(&*new.file(), &options, &HostEnvironment),
    };
    created.map_err(at(path))?;
    if let Some(fingerprint) = fingerprint {
        vhd::record_parent(&*new.file(), fingerprint).map_err(at(path))?;
    }
    if linkage.is_some() {
        vhdx::relink(&(new.file() as _), &options.parent, linkage, &environment()).map_err(at(path))?;
    }
    Ok((size, new))
}

/// Changes only the path by which the closed VHD or VHDX in `file` names its `parent`, whose identity is `id`.
/// The child is in `folder`, or will be.
pub fn set_parent_path(
    file: &Arc<dyn BlockFile>,
    format: Format,
    (parent, id): (&Path, Uuid),
    folder: &Path,
) -> io::Result<()> {
    let locator = host_parents::record(parent, folder, id)?;
    let changed = match format {
        Format::Vhd => vhd::set_parent_path(&**file, &locator),
        _ => vhdx::link(file).and_then(|link| {
            let checksum = link.and_then(|link| unclosed_parent::recorded(&link.ids));
            vhdx::relink(file, &locator, checksum, &environment())
        }),
    };
    changed.map_err(io::Error::other)
}

/// An image about to be replaced by an empty child, for a snapshot or a reset. Its file is locked for writing
/// and its disk is closed.
pub struct Current<'a> {
    pub path: &'a Path,
    pub format: Format,
    pub file: &'a Arc<HostFile>,
    pub parents: &'a Arc<ParentFolders>,
}

/// Why an image was not replaced.
pub struct NotReplaced {
    pub error: VolumeError,
    /// The image is durably back under its original name, and may be written.
    pub(crate) restored: bool,
}

impl From<VolumeError> for NotReplaced {
    fn from(error: VolumeError) -> Self {
        Self { error, restored: true }
    }
}

impl Current<'_> {
    /// Keeps the image under the name `base`, and creates a child of `base` at the image's path. `proceed` is
    /// polled until the child is renamed, and `open` is then called with the child's file and size. If either
    /// fails, the snapshot is undone.
    pub fn snapshot<T>(
        &self,
        base: &Path,
        checksum: Checksum,
        proceed: impl Fn() -> Result<(), VolumeError>,
        open: impl FnOnce(Arc<HostFile>, u64) -> Result<T, VolumeError>,
    ) -> Result<T, NotReplaced> {
        // Check before any rename: a device node cannot be replaced.
        new_file::place_of(self.path).map_err(VolumeError::from)?;
        // Downgrade to a shared lock: creating the child reads the image, but no other process may write or
        // rename it until the child is in place.
        self.file.share().map_err(at(self.path))?;
        let child = |swap: &mut Swap| {
            swap.back_up().map_err(at(base))?;
            if (self.format, checksum) == (Format::Vhd, Checksum::Later) {
                self.file.sync_modified().map_err(at(base))?;
            }
            let child = build(
                self.path,
                self.format,
                base,
                (None, None),
                self.parents,
                Existing::Replace,
                (checksum, &|| proceed().is_err()),
            )?;
            proceed().map(|()| child)
        };
        self.replace(Some(base), child, open)
    }

    /// Discards the image's changes by replacing it with an empty child of `self.base()`. `proceed` is
    /// called before the rename, and `open` as for [`snapshot`](Self::snapshot).
    pub fn reset<T>(
        &self,
        proceed: impl FnOnce() -> Result<(), VolumeError>,
        open: impl FnOnce(Arc<HostFile>, u64) -> Result<T, VolumeError>,
    ) -> Result<T, NotReplaced> {
        let lineage = self.parents.lineage(self.file).map_err(at(self.path))?;
        // Creating the new child verifies the older ancestors.
        refuse_changed_parent(self.format, self.file.clone(), &[], &lineage).map_err(at(self.path))?;
        self.revert(&self.base()?, None, proceed, open)
    }

    /// Replaces the image with an empty child of `parent`. The old file is kept at the path `keep`, if given.
    pub(crate) fn revert<T>(
        &self,
        parent: &Path,
        keep: Option<&Path>,
        proceed: impl FnOnce() -> Result<(), VolumeError>,
        open: impl FnOnce(Arc<HostFile>, u64) -> Result<T, VolumeError>,
    ) -> Result<T, NotReplaced> {
        let content: Arc<dyn BlockFile> = self.file.clone();
        let info = self.format.inspect(&content).map_err(at(self.path))?;
        let like = (Some(info.virtual_size), info.block_size);
        let child = build(
            self.path,
            self.format,
            parent,
            like,
            self.parents,
            Existing::Replace,
            (Checksum::Now, &|| false),
        )?;
        proceed()?;
        self.replace(keep, |_| Ok(child), open)
    }

    /// Replaces the image with `new`, which has the same content.
    pub(crate) fn substitute<T>(
        &self,
        new: NewFile,
        open: impl FnOnce(Arc<HostFile>, u64) -> Result<T, VolumeError>,
    ) -> Result<T, NotReplaced> {
        self.replace(None, |_| Ok((0, new)), open)
    }

    /// The path of the image's parent.
    pub fn parent(&self) -> Result<PathBuf, VolumeError> {
        self.ancestor(|_| true)
    }

    /// The path of the image that a reset returns to: the nearest ancestor that Lunkeep did not take for a clone
    /// or a backup of this image.
    pub fn base(&self) -> Result<PathBuf, VolumeError> {
        let image = real_name(self.path);
        let mut catalog = snapshots::Catalog::load(&image)?.unwrap_or_default();
        // `image snapshot` may have given an entry's name to another snapshot, which must not be skipped.
        catalog.snapshots.retain(|entry| {
            let identity = host_children::identity_at(&snapshots::file_of(&image, &entry.name), self.format);
            identity.is_ok_and(|identity| identity.to_string() == entry.identity)
        });
        self.ancestor(|file| !catalog.is_implicit(&image, file))
    }

    fn ancestor(&self, is_wanted: impl Fn(&Path) -> bool) -> Result<PathBuf, VolumeError> {
        let lineage = self.parents.lineage(self.file).map_err(at(self.path))?;
        let content: Arc<dyn BlockFile> = self.file.clone();
        let (ancestors, broken) = chain::ancestors(self.format, &content, &lineage);
        match (ancestors.into_iter().find(|parent| is_wanted(parent.label.as_ref())), broken) {
            (Some(parent), _) => Ok(parent.label.into()),
            (None, Some(error)) => Err(at(self.path)(error)),
            (None, None) => Err(VolumeError::NoParent(self.path.into())),
        }
    }

    fn replace<T>(
        &self,
        keep: Option<&Path>,
        child: impl FnOnce(&mut Swap) -> Result<(u64, NewFile), VolumeError>,
        open: impl FnOnce(Arc<HostFile>, u64) -> Result<T, VolumeError>,
    ) -> Result<T, NotReplaced> {
        let old = self.file.key().map_err(at(self.path))?;
        // Keep the new file locked until any rollback is over, since another process's writes to it would be
        // lost.
        let mut held = None;
        let work = |swap: &mut Swap| {
            let (size, new) = held.insert(child(swap).map_err(io::Error::other)?);
            new.install(swap).map_err(|error| io::Error::other(at(self.path)(error)))?;
            open(new.file(), *size).map_err(io::Error::other)
        };
        new_file::replace(self.path, old, keep, work).map_err(|error| NotReplaced {
            restored: !error.get_ref().is_some_and(|inner| inner.is::<RollbackFailed>()),
            error: error.into(),
        })
    }
}

/// Formats one line of advice for each of `children`, which still refer to the parent's name before a
/// snapshot. The parent's content is unchanged, so `rebase --unsafe` is sufficient.
#[must_use]
pub fn parent_has_moved(children: &[PathBuf], parent: &Path) -> String {
    let word = |path: &Path| shell(&path.to_string_lossy());
    let line = |child: &PathBuf| {
        format!(
            "\n{}: a child of the snapshot; it cannot be opened until it is rebased: lunkeep-target image rebase \
             --unsafe --parent {} {}",
            escape(child.display()),
            word(parent),
            word(child)
        )
    };
    children.iter().map(line).collect()
}

/// The path of the snapshot `name` of `image`: IMAGE.NAME.EXTENSION. The default name is the first free
/// number.
///
/// # Errors
/// Fails if the name cannot be part of a file name, or the file exists.
pub fn snapshot_path(image: &Path, name: Option<&str>) -> Result<PathBuf, VolumeError> {
    let named = |name: &str| snapshots::file_of(image, name);
    let path = match name {
        Some(name) if name.trim().is_empty() => return Err(VolumeError::BlankSnapshotName),
        Some(name) if name.contains(['/', '\\', '\0']) => {
            return Err(VolumeError::SnapshotName(name.into()));
        }
        Some(name) => named(name),
        None => {
            let numbers = (1u32..).map(|n| named(&n.to_string()));
            numbers.into_iter().find(|path| !path.exists()).unwrap_or_default()
        }
    };
    match path.try_exists() {
        Ok(false) => Ok(path),
        Ok(true) => Err(VolumeError::SnapshotExists(path)),
        Err(error) => Err(at(&path)(error)),
    }
}
