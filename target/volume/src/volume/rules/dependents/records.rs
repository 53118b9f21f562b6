//! Saves and loads the records that tell where an image's children are.
//!
//! A served child has a hard link to its record in `IMAGE.lunkeep`, so the link count shows whether the child
//! was moved or deleted.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_host::access::can_make_files_in;
use lunkeep_host::replace::{file_at, leads_to};
use uuid::Uuid;

use super::gone;
use crate::backend::file::new_file::imitate;
use crate::backend::file::{HostFile, ParentFolders, bounded, host_children};
use crate::image::{BlockFile, DiskFormat, Format};
use crate::settings::paths::{folder_of, real_name};
use crate::store::children::{self, ChildRecord};
use crate::store::mounts::is_mount_point;
use crate::store::{StateLocation, StoreError, snapshots};
use crate::volume::rules::backing::parent_name;

/// Follows the path of a missing child whose name another child has taken.
const EARLIER: &str = " (an earlier file of that name)";

/// A recorded child image. `file` is its `ChildRecord` file, and `places` are the child's possible locations,
/// from the recorded relative and absolute paths.
pub(super) struct Recorded {
    pub(super) file: PathBuf,
    pub(super) places: [PathBuf; 2],
    pub(super) mount: Option<PathBuf>,
}

impl Recorded {
    /// Loads the record `file` of a parent in `folder`.
    pub(super) fn load(folder: &Path, file: &Path) -> Result<Option<Self>, StoreError> {
        let Some(record) = ChildRecord::load(file)? else { return Ok(None) };
        let mut places = [folder.join(record.relative), record.absolute];
        if ChildRecord::is_set_aside(file) {
            places.iter_mut().for_each(|place| place.as_mut_os_string().push(EARLIER));
        }
        Ok(Some(Self { file: file.into(), places, mount: record.mount }))
    }

    /// The records that `parent` has under `key`.
    pub(super) fn all(parent: &Path, key: Uuid) -> Result<Vec<Self>, StoreError> {
        let folder = folder_of(parent);
        let mut files = ChildRecord::all_files(folder)?;
        files.retain(|file| ChildRecord::has_key(file, key));
        files.iter().filter_map(|file| Self::load(folder, file).transpose()).collect()
    }

    /// Whether the child was deleted, as far as one can tell: it is neither unmounted nor known to have moved.
    pub(super) fn is_gone(&self) -> bool {
        self.places.iter().all(|place| is_absent(place))
            && self.is_mounted()
            && self.file.metadata().is_ok_and(|found| found.nlink() <= 1)
    }

    pub(super) fn is_mounted(&self) -> bool {
        self.mount.as_deref().is_none_or(|mount| mount.exists() && is_mount_point(mount))
    }

    /// For a record in a copied tree, whose absolute path leads to the original's child.
    pub(super) fn ignore_absolute(&mut self) {
        self.places[1] = real_name(&self.places[0]);
    }

    /// The path to report for a missing child.
    pub(super) fn expected_path(&self) -> PathBuf {
        let [relative, absolute] = &self.places;
        if relative.exists() { real_name(relative) } else { absolute.clone() }
    }
}

/// Whether `path` is known not to exist.
pub(super) fn is_absent(path: &Path) -> bool {
    path.symlink_metadata()
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

fn record_of(parent: &Path, child: &Path) -> (PathBuf, ChildRecord) {
    let (folder, absolute) = (folder_of(&real_name(parent)).to_owned(), real_name(child));
    let relative = pathdiff::diff_paths(&absolute, &folder).unwrap_or_else(|| absolute.clone());
    let mount = absolute.ancestors().skip(1).find(|folder| is_mount_point(folder)).map(Path::to_owned);
    (folder, ChildRecord { relative, absolute, mount })
}

/// The path of the `ChildRecord` file for `child`, which need not exist. `id` is the UUID of `parent`.
pub fn record_file(parent: &Path, id: Uuid, child: &Path) -> PathBuf {
    let (folder, record) = record_of(parent, child);
    record.file(&folder, id)
}

/// Records that `child` is about to be based on `parent`, whose identity is `id`.
pub fn record(parent: &Path, id: Uuid, child: &Path) -> Result<(), StoreError> {
    record_directory(&real_name(parent), folder_of(&real_name(child)))?;
    save_record(parent, id, child)
}

/// Records a `child` that does not exist yet. If its name is recorded already, the earlier child may have been
/// moved away, so that one stays recorded as missing.
pub(crate) fn record_new(parent: &Path, id: Uuid, child: &Path) -> Result<(), StoreError> {
    if record_file(parent, id, child).exists() && !child.exists() {
        let file = record_file(parent, id, child);
        // Each moved child keeps its own record. The others share one.
        let moved = file.metadata().ok().filter(|found| found.nlink() > 1 && !is_linked(&file, child));
        // Without the permission for this, saving the new record decides whether to continue.
        drop(ChildRecord::set_aside(&file, moved.map_or(0, |found| found.ino())));
    }
    record(parent, id, child)
}

/// Removes records of gone children, once the new `child` of `parent` exists. A failure is only logged.
pub(crate) fn prune_records(parent: &Path, id: Uuid, child: &Path) {
    let newest = record_file(parent, id, child);
    let parent = real_name(parent);
    let records = parent.with_file_name(children::FOLDER);
    if let Ok(Err(error)) = bounded::call(&records, move |_| gone::prune(&parent, &newest)) {
        tracing::debug!(%error, "cannot remove the records of deleted children");
    }
}

/// Hard-links `record` into the state directory beside `child`, if both exist on one file system.
fn link_record(record: &Path, child: &Path) {
    if record.exists() && !is_linked(record, child) {
        let link = link_of(child);
        drop(fs::remove_file(&link));
        if let Err(error) = fs::hard_link(record, &link) {
            tracing::debug!(%error, "cannot create {}", link.display());
        }
    }
}

fn link_of(child: &Path) -> PathBuf {
    StateLocation::BesideImage.folder_of(&real_name(child)).join("child.json")
}

fn is_linked(record: &Path, child: &Path) -> bool {
    file_at(record).is_ok_and(|record| leads_to(&link_of(child), record))
}

/// Records the directories of the open `chain`, which is about to get a child. A failure is only logged.
pub(crate) fn record_ancestors(chain: &[Arc<HostFile>]) {
    for pair in chain.windows(2) {
        let (child, parent) = (real_name(pair[0].path()), real_name(pair[1].path()));
        if folder_of(&child) != folder_of(&parent) {
            try_to_record(&parent, move |parent| record_directory(parent, folder_of(&child)));
        }
    }
}

/// Calls `save` with `parent`, and logs a warning if it fails or hangs.
fn try_to_record(parent: &Path, save: impl FnOnce(&Path) -> Result<(), StoreError> + Send + 'static) {
    let (records, parent) = (parent.with_file_name(children::FOLDER), parent.to_owned());
    if let Err(error) = bounded::call(&records, move |_| save(&parent).map_err(io::Error::other)).flatten() {
        tracing::warn!(%error, "cannot record a child in {}", records.display());
    }
}

/// Records that `directory` may contain children of `parent`. This covers children without a record of their
/// own: copies, merged children and the middle of a chain. Both paths are canonical.
pub fn record_directory(parent: &Path, directory: &Path) -> Result<(), StoreError> {
    host_children::note_folder(parent, directory);
    if folder_of(parent) == directory || !parent.is_file() {
        return Ok(());
    }
    update_record(parent, children::directory_key(parent), directory)
}

/// Saves the record of `child`, unless it is up to date.
fn update_record(parent: &Path, key: Uuid, child: &Path) -> Result<(), StoreError> {
    let (folder, record) = record_of(parent, child);
    let is_current =
        || ChildRecord::load(&record.file(&folder, key)).is_ok_and(|saved| saved.as_ref() == Some(&record));
    if is_current() {
        return Ok(());
    }
    // Another process may save the same record at this moment, and rename the staging file first.
    save_record(parent, key, child).or_else(|error| if is_current() { Ok(()) } else { Err(error) })
}

/// The directories that [`record_directory`] has recorded for the canonical path `parent`.
pub(super) fn recorded_directories(parent: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let records =
        Recorded::all(parent, children::directory_key(parent)).map_err(io::Error::other)?.into_iter();
    Ok(records.flat_map(|record| record.places).chain(host_children::noted_folders(parent)?).collect())
}

fn save_record(parent: &Path, id: Uuid, child: &Path) -> Result<(), StoreError> {
    let (folder, record) = record_of(parent, child);
    let file = record.file(&folder, id);
    let is_first = !folder_of(&file).exists();
    match record.save(&folder, id) {
        // Every user of the parent must be able to read the record, whatever this user's umask, and also if
        // the parent is shared only later.
        Ok(()) => {
            let models = [Some((&*file, parent)), is_first.then_some((folder_of(&file), &*folder))];
            for (new, model) in models.into_iter().flatten() {
                File::open(new).iter().for_each(|new| imitate(new, model));
            }
            let readable = |found: fs::Metadata| fs::Permissions::from_mode(found.mode() & 0o777 | 0o044);
            drop(file.metadata().and_then(|found| fs::set_permissions(&file, readable(found))));
            Ok(())
        }
        // Continue without a record, because golden images are often in a directory that their users cannot
        // write to.
        Err(StoreError::Host { source, .. })
            if matches!(source.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
                && can_make_files_in(&folder).is_err() =>
        {
            tracing::warn!(%source, "cannot record {} next to its parent, which must not be changed", child.display());
            Ok(())
        }
        saved => saved,
    }
}

/// Records the overlays in the open chain of `image`, and the differencing disks whose parent is in another
/// directory. They may have been moved, copied or made by another program. A failure is only logged.
pub(crate) fn record_chain(image: &Arc<HostFile>, depth: usize, format: DiskFormat, parents: &ParentFolders) {
    let is_differencing = matches!(format.builtin(), Some(Format::Vhd | Format::Vhdx));
    for pair in parents.files.chain(image, depth).windows(2) {
        let (child, parent) = (real_name(pair[0].path()), real_name(pair[1].path()));
        let is_overlay = !is_differencing && !pair[1].is_device() && parent_name(&pair[0]).is_some();
        let image = real_name(image.path());
        let is_own = |file: &Path| file == image || snapshots::name_of(&image, file).is_some();
        // Whether the image, with its snapshots, is a clone of `parent`.
        let is_clone = is_own(&child) && !is_own(&parent);
        let is_elsewhere = folder_of(&child) != folder_of(&parent);
        if !is_elsewhere && !is_overlay && !is_clone {
            continue;
        }
        try_to_record(&parent, move |parent| {
            record_directory(parent, folder_of(&child))?;
            let (key, child) = match format.builtin().filter(|_| is_clone && is_differencing) {
                _ if is_overlay => (Some(children::overlay_key(parent)), child),
                format => (format.and_then(|format| host_children::identity_at(parent, format).ok()), image),
            };
            let Some(key) = key else { return Ok(()) };
            let file = record_file(parent, key, &child);
            if is_overlay || is_elsewhere && !file.exists() {
                update_record(parent, key, &child)?;
            }
            link_record(&file, &child);
            Ok(())
        });
    }
}

/// Removes the `ChildRecord` of a `child` that is no longer based on `parent`. Errors are ignored: at worst,
/// a leftover record causes operations to be refused needlessly.
pub fn unrecord(parent: &Path, id: Uuid, child: &Path) {
    drop(ChildRecord::remove(&record_file(parent, id, child)));
}
