//! Saves and loads the records that tell where an image's children are.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use crate::backend::file::new_file::imitate;
use crate::backend::file::{HostFile, ParentFolders, bounded, host_children};
use crate::image::{BlockFile, DiskFormat, Format};
use crate::settings::paths::{folder_of, real_name, relative};
use crate::store::children::{self, ChildRecord};
use crate::store::files::can_make_files_in;
use crate::store::mounts::is_mount_point;
use crate::store::{StoreError, snapshots};
use crate::volume::backing::parent_name;

/// A recorded child image. `file` is its `ChildRecord` file, and `places` are the child's possible locations,
/// from the recorded relative and absolute paths.
pub(super) struct Recorded {
    pub(super) file: PathBuf,
    pub(super) places: [PathBuf; 2],
}

impl Recorded {
    /// The path to report for a missing child. In a copied tree, the absolute path is the original's child.
    pub(super) fn expected_path(&self) -> PathBuf {
        let [relative, absolute] = &self.places;
        match (absolute.exists(), folder_of(relative).exists()) {
            (false, _) => absolute.clone(),
            (true, true) => real_name(relative),
            (true, false) => relative.clone(),
        }
    }
}

pub(super) fn records(parent: &Path, id: Uuid) -> Result<Vec<Recorded>, StoreError> {
    let (folder, mut records) = (folder_of(parent), Vec::new());
    for file in ChildRecord::files(folder, id)? {
        if let Some(ChildRecord { relative, absolute, .. }) = ChildRecord::load(&file)? {
            records.push(Recorded { file, places: [folder.join(relative), absolute] });
        }
    }
    Ok(records)
}

fn record_of(parent: &Path, child: &Path) -> (PathBuf, ChildRecord) {
    let (folder, absolute) = (folder_of(&real_name(parent)).to_owned(), real_name(child));
    let relative = relative(&absolute, &folder);
    let mount = absolute.ancestors().skip(1).find(|folder| is_mount_point(folder)).map(Path::to_owned);
    (folder, ChildRecord { relative, absolute, mount })
}

/// The path of the `ChildRecord` file for `child`, which need not exist. `id` is the UUID of `parent`.
pub(crate) fn record_file(parent: &Path, id: Uuid, child: &Path) -> PathBuf {
    let (folder, record) = record_of(parent, child);
    record.file(&folder, id)
}

/// Records that `child` is about to be based on `parent`, whose identity is `id`.
pub(crate) fn record(parent: &Path, id: Uuid, child: &Path) -> Result<(), StoreError> {
    record_directory(&real_name(parent), folder_of(&real_name(child)))?;
    save_record(parent, id, child)
}

/// Records a `child` that does not exist yet. If its name is recorded already, the earlier child may have been
/// moved away, so that one stays recorded as missing.
pub(crate) fn record_new(parent: &Path, id: Uuid, child: &Path) -> Result<(), StoreError> {
    if record_file(parent, id, child).exists() && !child.exists() {
        let mut earlier = child.as_os_str().to_owned();
        earlier.push(" (an earlier file of that name)");
        update_record(parent, id, earlier.as_ref())?;
    }
    record(parent, id, child)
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
pub(crate) fn record_directory(parent: &Path, directory: &Path) -> Result<(), StoreError> {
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
    let records = records(parent, children::directory_key(parent)).map_err(io::Error::other)?.into_iter();
    Ok(records.flat_map(|record| record.places).chain(host_children::noted_folders(parent)?).collect())
}

fn save_record(parent: &Path, id: Uuid, child: &Path) -> Result<(), StoreError> {
    let (folder, record) = record_of(parent, child);
    let file = record.file(&folder, id);
    let is_first = !folder_of(&file).exists();
    match record.save(&folder, id) {
        // Every user of the parent must be able to read the record, whatever this user's umask.
        Ok(()) => {
            let models = [Some((&*file, parent)), is_first.then_some((folder_of(&file), &*folder))];
            for (new, model) in models.into_iter().flatten() {
                File::open(new).iter().for_each(|new| imitate(new, model));
            }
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
        if folder_of(&child) == folder_of(&parent) && !is_overlay {
            continue;
        }
        let image = real_name(image.path());
        try_to_record(&parent, move |parent| {
            record_directory(parent, folder_of(&child))?;
            if is_overlay {
                host_children::note_backing_path(parent);
                return update_record(parent, children::overlay_key(parent), &child);
            }
            let is_own = child == image || snapshots::name_of(&image, &child).is_some();
            let id = format.builtin().and_then(|format| host_children::identity_at(parent, format).ok());
            let id = id.filter(|id| is_own && !record_file(parent, *id, &image).exists());
            id.map_or(Ok(()), |id| record(parent, id, &image))
        });
    }
}

/// Removes the `ChildRecord` of a `child` that is no longer based on `parent`. Errors are ignored: at worst,
/// a leftover record causes operations to be refused needlessly.
pub(crate) fn unrecord(parent: &Path, id: Uuid, child: &Path) {
    drop(ChildRecord::remove(&record_file(parent, id, child)));
}
