//! Removes backups. A kept image whose parent is to be removed is first replaced by a copy that has no parent
//! but its golden image. The copy has the same identity, so the image's children stay valid.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Observer;
use super::batches::batches;
use super::directory::{Directory, Link, partial};
use super::error::{BackupError, at, named};
use super::image::{self, NewImage};
use super::manifest::{Checksum, Image, Manifest};
use super::verify::Checker;
use crate::backend::file::{HostFile, HostFileError, host_children};
use crate::image::{Access, BlockFile, Format};
use crate::volume::host::environment;
use crate::volume::parallel::parallel_map;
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
    let loses_base = |image: Image<'_>| image.base().is_some_and(|(base, _)| removed.contains(&base));
    let kept: Vec<_> =
        directory.intact().filter(|backup| !removed.contains(&backup.number)).cloned().collect();
    // Verify the kept backups first. Old backups may be removed only if the newer ones are intact, and
    // flattening a damaged image would give it a valid checksum.
    let is_by_age = matches!(choice, Choice::Keep(_)) && !removed.is_empty();
    let (mut checker, mut needed) = (Checker::new(observer), BTreeSet::new());
    for backup in kept.iter().filter(|backup| is_by_age || backup.images().any(loses_base)) {
        checker.backup(directory, backup.number).map_err(|error| match error {
            BackupError::Interrupted | BackupError::Unchecked(_) => error,
            error => BackupError::KeptIsDamaged { number: backup.number, source: Box::new(error) },
        })?;
        for image in backup.images() {
            needed.extend(directory.chain(backup, image)?.iter().map(|link| link.number));
        }
    }
    // A backup that holds a parent image for one LUN must stay restorable for all of its LUNs, so also mark
    // every backup that it is based on as needed.
    for backup in directory.intact() {
        if needed.contains(&backup.number) {
            needed.extend(backup.images().filter_map(|image| Some(image.base()?.0)));
        }
    }
    // Free space first by removing the backups that no kept backup needs. Children are removed before their
    // parents.
    let (later, first): (Vec<u64>, Vec<u64>) =
        removed.iter().rev().partition(|number| needed.contains(number));
    directory.remove(&first)?;
    for number in kept.iter().rev().map(|backup| backup.number) {
        // Read the manifest anew, as detaching a golden image changes all that list it.
        let backup = directory.backup(number)?.clone();
        let images = backup.images().filter(|image| loses_base(*image));
        for batch in batches(directory, &backup, images, |image| *image)? {
            detach(directory, &backup, batch, observer).inspect_err(|_| drop(directory.remove_garbage()))?;
        }
    }
    directory.remove(&later)?;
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
    let mut is_kept = BTreeMap::new();
    is_kept.extend(directory.images()?.into_iter().map(|(number, path)| (path, !removed.contains(&number))));
    for backup in directory.intact() {
        for golden in &backup.goldens {
            *is_kept.entry(directory.golden_path(&golden.id)).or_default() |=
                !removed.contains(&backup.number);
        }
    }
    let (own, mut dependents) = (Vec::from_iter(is_kept.keys().cloned()), Dependents::default());
    for (path, _) in is_kept.iter().filter(|(_, is_kept)| !**is_kept) {
        // Skip the checks for a damaged image, since no child image could use it as a parent.
        let Ok(id) = host_children::identity_at(path, Format::Vhdx) else { continue };
        let children = dependents.protect_children(path, Format::Vhdx, id, &own);
        children.map_err(|error| error.against_removal().about("nothing was removed")).map_err(at(path))?;
        if let Err(in_use @ HostFileError::InUse { .. }) = HostFile::open(path, Access::ReadWrite) {
            return Err(named(in_use));
        }
    }
    Ok(())
}

/// Replaces the files of `images` with ones that need no other backup. Meanwhile, the manifests hold the checksums
/// of both files.
fn detach(
    directory: &mut Directory,
    backup: &Manifest,
    images: Vec<Image<'_>>,
    observer: Observer<'_>,
) -> Result<(), BackupError> {
    let built = parallel_map(images, |image| {
        let path = directory.path_of(backup, image);
        let chain = directory.chain(directory.backup(backup.number)?, image)?;
        let golden = image.golden().map(|id| directory.golden_path(id));
        // An interrupted `prune` may have replaced the file already.
        if chain.get(1).map(|parent| &parent.path) == golden.as_ref() {
            return Ok(Replacement { image, checksum: chain[0].checksum.clone(), pending: None });
        }
        let root = golden.as_ref().unwrap_or(&chain[chain.len() - 1].path);
        Ok(Replacement {
            image,
            checksum: rebuild(&path, image, &chain, root, observer)?,
            pending: Some(path),
        })
    });
    let mut new = built.into_iter().collect::<Result<Vec<_>, BackupError>>()?;
    record(directory, backup.number, &new)?;
    for path in new.iter_mut().filter_map(|it| it.pending.take()) {
        fs::rename(partial(&path), &path).map_err(at(&path))?;
    }
    directory.sync()?;
    record(directory, backup.number, &new)
}

/// The new file of an image.
struct Replacement<'a> {
    image: Image<'a>,
    checksum: Checksum,
    /// The image's path, until the new file has it.
    pending: Option<PathBuf>,
}

/// Writes the checksums of the `new` files of backup `number` to each manifest that lists their images.
fn record(directory: &mut Directory, number: u64, new: &[Replacement<'_>]) -> Result<(), BackupError> {
    let lists = |backup: &Manifest, image| match image {
        Image::Lun(_) => backup.number == number,
        Image::Golden(golden) => backup.golden(&golden.id).is_some(),
    };
    let listing = directory.intact().filter(|backup| new.iter().any(|it| lists(backup, it.image)));
    for mut manifest in Vec::from_iter(listing.cloned()) {
        for Replacement { image, checksum, pending } in new {
            let (file, replacement) = match pending {
                None => (checksum.clone(), None),
                Some(_) => (image.checksums().0.clone(), Some(checksum.clone())),
            };
            match *image {
                Image::Lun(lun) => {
                    let own = manifest.luns.iter_mut().find(|own| own.disk.name == lun.disk.name);
                    if let Some(own) = own.filter(|_| manifest.number == number) {
                        own.base = lun.base.filter(|_| pending.is_some());
                        (own.file, own.replacement) = (file, replacement);
                    }
                }
                Image::Golden(golden) => {
                    if let Some(own) = manifest.goldens.iter_mut().find(|own| own.id == golden.id) {
                        own.base = golden.base.clone().filter(|_| pending.is_some());
                        (own.file, own.replacement) = (file, replacement);
                    }
                }
            }
        }
        directory.update(manifest)?;
    }
    Ok(())
}

/// Writes the `.partial` file of `path`, which begins `chain`. `root` is the golden image, if `image` has one,
/// and otherwise the end of the chain.
fn rebuild(
    path: &Path,
    image: Image<'_>,
    chain: &[Link<'_>],
    root: &Path,
    observer: Observer<'_>,
) -> Result<Checksum, BackupError> {
    let layers = image::layers_above(chain, root)?;
    let (top, root, new) = (image::open(path)?, image::open(root)?, NewImage::saved(path)?);
    let (content, size): (Arc<dyn BlockFile>, _) = (new.content.clone(), image.shape().size);
    if image.golden().is_some() {
        new.format(image.shape(), Some(&root))?;
    } else {
        // A copy keeps the Virtual Disk ID, which all files of a chain share (MS-VHDX 2.6.1.2).
        new.duplicate(&root.file, observer)?;
        if root.disk.geometry().size < size {
            Format::Vhdx.resize(&content, size, &environment()).map_err(at(&new.path))?;
        }
    }
    new.fill(Some(&root), observer, &mut |writer| Ok(writer.copy_held(&*top.disk, &layers, 0..size)?))?;
    let id = Format::Vhdx.identity(&(top.file as _)).map_err(at(path))?;
    Format::Vhdx.set_identity(&content, id, &environment()).map_err(at(&new.path))?;
    new.finish()
}
