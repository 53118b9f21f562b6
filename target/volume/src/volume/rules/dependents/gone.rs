//! Removes the records of children that are gone, so that throwaway clones leave nothing behind.

use std::cell::LazyCell;
use std::path::Path;

use uuid::Uuid;

use super::records::{Recorded, is_absent, record_file};
use crate::backend::file::host_children;
use crate::backend::file::new_file::is_temporary;
use crate::image::{DiskFormat, Format};
use crate::settings::paths::folder_of;
use crate::store::children::{self, ChildRecord};
use crate::store::{StoreError, snapshots};

/// A directory with at most this many records is not pruned. A child that was moved before it was served looks
/// gone, and its record still stops a merge.
const KEPT_RECORDS: usize = 8;

/// How many records a new child examines, so that creating many takes linear time.
const EXAMINED_MAX: usize = 32;

/// Removes some records of gone children from the directory of the canonical path `parent`, whichever image
/// they belong to, except those of snapshots. `newest` is the record of the child that was just created.
pub(super) fn prune(parent: &Path, newest: &Path) -> Result<(), StoreError> {
    let folder = folder_of(parent);
    let files = ChildRecord::all_files(folder)?;
    let Some(new) = Recorded::load(folder, newest)?.filter(|_| files.len() > KEPT_RECORDS) else {
        return Ok(());
    };
    let snapshots = LazyCell::new(|| snapshot_identities(folder));
    let (before, after) = files.split_at(files.partition_point(|file| file.as_path() < newest));
    for file in after.iter().chain(before).take(EXAMINED_MAX) {
        // Other file systems are left alone, because they may hang.
        let record = Recorded::load(folder, file).ok().flatten().filter(|it| it.mount == new.mount);
        let Some(record) = record else { continue };
        // Another process records its child before the temporary file gets the child's name.
        let is_being_created = || has_file(folder_of(&record.places[1]), is_temporary);
        let is_gone = record.is_gone() && !is_being_created() && record.is_gone();
        let is_of_snapshot = || snapshots.iter().any(|id| ChildRecord::has_key(file, *id));
        if is_gone && !is_of_snapshot() || is_emptied(parent, &record) {
            ChildRecord::remove(file)?;
        }
    }
    forget_attributes(parent);
    Ok(())
}

/// Forgets the directories in which the canonical path `parent` can no longer have children. Errors are
/// ignored, because a leftover only makes a search longer.
pub(super) fn forget_directories(parent: &Path) {
    for record in Recorded::all(parent, children::directory_key(parent)).unwrap_or_default() {
        if record.is_gone() || is_emptied(parent, &record) {
            drop(ChildRecord::remove(&record.file));
        }
    }
    forget_attributes(parent);
}

/// Whether `record` names a directory of `parent` that is still there, but without images.
fn is_emptied(parent: &Path, record: &Recorded) -> bool {
    let is_image = |file: &Path| DiskFormat::of_extension(file).is_some() || is_temporary(file);
    ChildRecord::has_key(&record.file, children::directory_key(parent))
        && record.is_mounted()
        && record.places.iter().all(|place| !has_file(place, is_image))
}

/// Whether `folder` may have a file for which `is_wanted` is true.
fn has_file(folder: &Path, is_wanted: impl Fn(&Path) -> bool) -> bool {
    match folder.read_dir() {
        Ok(mut entries) => entries.any(|entry| entry.map_or(true, |entry| is_wanted(&entry.path()))),
        Err(_) => !is_absent(folder),
    }
}

/// Removes the attributes of `parent` that name a directory which has neither a record nor images.
fn forget_attributes(parent: &Path) {
    for folder in host_children::noted_folders(parent).unwrap_or_default() {
        let has_images = || has_file(&folder, |file| DiskFormat::of_extension(file).is_some());
        if !record_file(parent, children::directory_key(parent), &folder).exists() && !has_images() {
            host_children::forget_folder(parent, &folder);
        }
    }
}

fn snapshot_identities(folder: &Path) -> Vec<Uuid> {
    let files = folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let identity = |file: &Path| {
        let format = Format::of_extension(file).filter(|it| matches!(it, Format::Vhd | Format::Vhdx))?;
        // The catalog lacks the snapshots of `image snapshot`.
        let owns = |(image, name): &(std::path::PathBuf, String)| {
            snapshots::Catalog::load(image).is_ok_and(|it| it.is_some_and(|it| it.entry(name).is_some()))
                || host_children::link_at(image, format).is_ok_and(|link| link.is_some())
        };
        snapshots::possible_owners(file)
            .iter()
            .any(owns)
            .then(|| host_children::identity_at(file, format).ok())?
    };
    files.filter_map(|file| identity(&file)).collect()
}
