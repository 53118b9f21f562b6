//! Removes backups. A kept image whose parent is to be removed is first replaced by a flattened copy. The
//! copy has the same identity, so the image's children stay valid.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;

use super::Observer;
use super::directory::{Directory, Link, partial, rename};
use super::error::{BackupError, at, named};
use super::image::{self, NewImage, Scope};
use super::manifest::{Checksum, SavedLun};
use super::verify::Checker;
use crate::backend::file::{HostFile, HostFileError, host_children};
use crate::image::{Access, BlockFile, Format};
use crate::volume::host::environment;
use crate::volume::rules::dependents::Dependents;

/// Which backups to remove.
pub enum Choice<'a> {
    /// Remove a backup if each of its LUNs has at least this many newer backups.
    Keep(NonZeroUsize),
    Remove(&'a [u64]),
}

/// The numbers of the backups that `choice` removes.
pub fn select(directory: &Directory, choice: &Choice<'_>) -> Result<BTreeSet<u64>, BackupError> {
    let keep = match choice {
        Choice::Keep(keep) => keep.get(),
        Choice::Remove(numbers) => {
            return match numbers.iter().find(|number| !directory.backups.contains_key(number)) {
                Some(number) => {
                    Err(BackupError::Absent { path: directory.path.clone(), number: Some(*number) })
                }
                None => Ok(numbers.iter().copied().collect()),
            };
        }
    };
    let (mut seen, mut removed) = (BTreeMap::<&str, usize>::new(), BTreeSet::new());
    for backup in directory.intact() {
        backup.luns.iter().for_each(|lun| *seen.entry(&lun.disk.state.naa).or_default() += 1);
        if backup.luns.iter().all(|lun| seen.get(&*lun.disk.state.naa).is_some_and(|count| *count > keep)) {
            removed.insert(backup.number);
        }
    }
    Ok(removed)
}

/// Removes the backups that `choice` selects, and returns their numbers. The remaining backups are complete
/// after every step.
pub fn prune(
    directory: &mut Directory,
    choice: &Choice<'_>,
    observer: Observer<'_>,
) -> Result<BTreeSet<u64>, BackupError> {
    let removed = select(directory, choice)?;
    check_unused(directory, &removed)?;
    let loses_base = |lun: &SavedLun| lun.base.is_some_and(|base| removed.contains(&base));
    let kept: Vec<_> =
        directory.intact().filter(|backup| !removed.contains(&backup.number)).cloned().collect();
    // Verify the kept backups first. Old backups may be removed only if the newer ones are intact, and
    // flattening a damaged image would give it a valid checksum.
    let is_by_age = matches!(choice, Choice::Keep(_)) && !removed.is_empty();
    let (mut checker, mut needed) = (Checker::new(observer), BTreeSet::new());
    for backup in kept.iter().filter(|backup| is_by_age || backup.luns.iter().any(loses_base)) {
        checker.backup(directory, backup.number).map_err(|error| match error {
            BackupError::Interrupted | BackupError::Unchecked(_) => error,
            error => BackupError::KeptIsDamaged { number: backup.number, source: Box::new(error) },
        })?;
        for lun in &backup.luns {
            needed.extend(directory.chain(backup.number, lun)?.iter().map(|link| link.number));
        }
    }
    // A backup that holds a parent image for one LUN must stay restorable for all of its LUNs, so also mark
    // every backup that it is based on as needed.
    for backup in directory.intact() {
        if needed.contains(&backup.number) {
            needed.extend(backup.luns.iter().filter_map(|lun| lun.base));
        }
    }
    // Free space first by removing the backups that no kept backup needs. Children are removed before their
    // parents.
    let (later, first): (Vec<u64>, Vec<u64>) =
        removed.iter().rev().partition(|number| needed.contains(number));
    first.into_iter().try_for_each(|number| directory.remove(number))?;
    for backup in kept.iter().rev() {
        for (index, lun) in backup.luns.iter().enumerate().filter(|(_, lun)| loses_base(lun)) {
            let done = detach(directory, backup.number, (index, lun), observer);
            done.inspect_err(|_| drop(directory.remove_garbage()))?;
        }
    }
    later.into_iter().try_for_each(|number| directory.remove(number))?;
    Ok(removed)
}

/// Checks that nothing uses the images of the `removed` backups, except other backups in this directory.
fn check_unused(directory: &Directory, removed: &BTreeSet<u64>) -> Result<(), BackupError> {
    let Some(oldest) = removed.first() else { return Ok(()) };
    // A kept backup with an unreadable manifest may be based on any earlier backup.
    for (number, manifest) in
        directory.backups.range(oldest..).filter(|(number, _)| !removed.contains(number))
    {
        if let Err(reason) = manifest {
            let source = Box::new(BackupError::Named(reason.clone().into()));
            return Err(BackupError::KeptIsDamaged { number: *number, source });
        }
    }
    let (images, mut dependents) = (directory.images()?, Dependents::default());
    let own: Vec<_> = images.iter().map(|(_, path)| path.clone()).collect();
    for (_, path) in images.iter().filter(|(number, _)| removed.contains(number)) {
        // Skip the checks for a damaged image, since no child image could use it as a parent.
        let Ok(id) = host_children::identity_at(path, Format::Vhdx) else { continue };
        let children = dependents.protect_children(path, Format::Vhdx, id, &own);
        children
            .map_err(|error| format!("nothing was removed: {error}{}", error.advice()))
            .map_err(at(path))?;
        if let Err(in_use @ HostFileError::InUse { .. }) = HostFile::open(path, Access::ReadWrite) {
            return Err(named(in_use));
        }
    }
    Ok(())
}

/// Replaces a LUN's image in a backup with a flattened copy. During the replacement, the manifest holds the
/// checksums of both files.
fn detach(
    directory: &mut Directory,
    number: u64,
    (index, lun): (usize, &SavedLun),
    observer: Observer<'_>,
) -> Result<(), BackupError> {
    let path = directory.image_path(number, &lun.disk.name);
    let update = |directory: &mut Directory, new: SavedLun| {
        let mut manifest = directory.backup(number)?.clone();
        manifest.luns.get_mut(index).into_iter().for_each(|own| *own = new.clone());
        directory.update(manifest)
    };
    let file = match &directory.chain(number, lun)?[..] {
        // An interrupted `prune` has already flattened the image.
        [only] => only.checksum.clone(),
        [] => return Ok(()),
        [children @ .., root] => {
            let file = flatten(&path, children, &root.path, observer)?;
            update(directory, SavedLun { replacement: Some(file.clone()), ..lun.clone() })?;
            rename(&partial(&path), &path).map(|()| file)?
        }
    };
    update(directory, SavedLun { base: None, file, replacement: None, ..lun.clone() })
}

/// Writes a flattened copy of the image at `path` to its `.partial` file. `root` is the base of the image's
/// chain, and `children` are the differencing disks above it.
fn flatten(
    path: &Path,
    children: &[Link<'_>],
    root: &Path,
    observer: Observer<'_>,
) -> Result<Checksum, BackupError> {
    let (top, new) = (image::open_saved(path)?, NewImage::begin(path)?);
    // Start from a copy of `root` to keep the Virtual Disk ID, which all files of a chain share (MS-VHDX
    // 2.6.1.2).
    new.duplicate(root, observer)?;
    let (content, top_content): (Arc<dyn BlockFile>, Arc<dyn BlockFile>) =
        (new.file.clone(), top.file.clone());
    let size = top.disk.geometry().size;
    if Format::Vhdx.inspect(&content).map_err(at(root))?.virtual_size < size {
        Format::Vhdx.resize(&content, size, &environment()).map_err(at(&new.path))?;
    }
    let parents = Arc::default();
    let open = |link: &Link<'_>| image::open(&link.path, Format::Vhdx, None, &parents).map(|open| open.disk);
    let layers: Vec<_> = children.iter().map(open).collect::<Result<_, _>>().map_err(named)?;
    new.fill(&top, Scope::HeldBy(&layers), observer)?;
    let id = Format::Vhdx.identity(&top_content).map_err(at(path))?;
    Format::Vhdx.set_identity(&content, id, &environment()).map_err(at(&new.path))?;
    drop(content);
    new.finish(observer)
}
