//! Checks the images of backups against their manifests.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use super::directory::{Directory, Link};
use super::error::{BackupError, damaged};
use super::files::open_or_create;
use super::manifest::{Image, Manifest, SavedLun};
use super::{Observer, checksum, image};

/// The result of `backup verify`.
#[derive(Serialize)]
pub struct Verified {
    pub intact: bool,
    /// Damage to the directory that is not specific to one backup.
    pub errors: Vec<String>,
    pub backups: Vec<Verdict>,
}

#[derive(Serialize)]
pub struct Verdict {
    pub number: u64,
    /// Whether damage was found. Files that could not be opened do not count as damaged.
    pub damaged: bool,
    /// Why it cannot be restored.
    pub errors: Vec<String>,
}

/// Reads each file once, however many backups depend on it.
pub(super) struct Checker<'a> {
    observer: Observer<'a>,
    /// The result for each file already read: a description of its damage, or `None` if it is intact.
    known: HashMap<PathBuf, Option<String>>,
    /// The files that have been opened, if only as a parent.
    opened: HashSet<PathBuf>,
}

impl<'a> Checker<'a> {
    pub(super) fn new(observer: Observer<'a>) -> Self {
        Self { observer, known: HashMap::new(), opened: HashSet::new() }
    }

    pub(super) fn lun(
        &mut self,
        directory: &Directory,
        backup: &Manifest,
        lun: &SavedLun,
    ) -> Result<(), BackupError> {
        self.image(directory, backup, Image::Lun(lun))
    }

    pub(super) fn image(
        &mut self,
        directory: &Directory,
        backup: &Manifest,
        image: Image<'_>,
    ) -> Result<(), BackupError> {
        let chain = directory.chain(backup, image)?;
        for link in &chain {
            if !self.known.contains_key(&link.path) {
                let damage = match check(link, self.observer) {
                    Err(error @ (BackupError::Interrupted | BackupError::Unchecked(_))) => return Err(error),
                    checked => checked.err().map(|error| error.to_string()),
                };
                self.known.insert(link.path.clone(), damage);
            }
            if let Some(Some(damage)) = self.known.get(&link.path) {
                return Err(BackupError::Named(damage.clone().into()));
            }
        }
        // Opening checks that each parent is the one that its child was made from.
        let path = directory.path_of(backup, image);
        if !self.opened.contains(&path) {
            image::open(&path).map_err(|error| BackupError::Unchecked(error.into()))?;
            self.opened.extend(chain.into_iter().map(|link| link.path));
        }
        Ok(())
    }
}

fn check(link: &Link<'_>, observer: Observer<'_>) -> Result<(), BackupError> {
    let error = match matches_manifest(link, observer) {
        Ok(true) => return Ok(()),
        Ok(false) => damaged(&link.path, "its checksum does not match the manifest"),
        Err(error @ (BackupError::Interrupted | BackupError::Unchecked(_))) => return Err(error),
        Err(error) => error,
    };
    // Mark the backup as damaged. Ignore errors, because the directory may be read-only.
    drop(open_or_create(&link.marker));
    Err(error)
}

fn matches_manifest(link: &Link<'_>, observer: Observer<'_>) -> Result<bool, BackupError> {
    if link.is_being_merged {
        return Ok(true);
    }
    if let Some(merge) = link.image.merge() {
        let image = image::open(&link.path).map_err(|error| BackupError::Unchecked(error.into()))?;
        return Ok(checksum::of_content(&*image.disk, &link.path, observer)? == merge.digest);
    }
    let expected = link.image.checksum();
    let found = checksum::of(&link.path, expected.algorithm, observer)?;
    Ok(found.length == expected.length && found.digest == expected.digest)
}

/// Verifies an image that is to become the parent of a new image. Skips reading it if its length and
/// modification time match the manifest, and its backup is not marked as damaged.
pub(super) fn check_base(link: &Link<'_>, observer: Observer<'_>) -> Result<(), BackupError> {
    if link.is_being_merged || link.image.merge().is_some() {
        return check(link, observer);
    }
    let expected = link.image.checksum();
    let is_untouched = checksum::modified(&link.path) == expected.modified
        && link.path.metadata().is_ok_and(|found| found.len() == expected.length);
    if is_untouched && !link.marker.exists() {
        return Ok(());
    }
    check(link, observer)?;
    // The content is intact; the file may just have been copied. Restore the recorded modification time, so
    // that the next run need not read the file again.
    let time = UNIX_EPOCH + Duration::from_nanos(expected.modified);
    drop(File::open(&link.path).and_then(|file| file.set_modified(time)));
    Ok(())
}

/// Checks one backup or all, with the images that they are based on.
pub fn verify(
    directory: &Directory,
    only: Option<u64>,
    observer: Observer<'_>,
) -> Result<Verified, BackupError> {
    let chosen = Vec::from_iter(directory.backups().filter(|(own, _)| only.is_none_or(|only| only == *own)));
    if chosen.is_empty() {
        return Err(BackupError::Absent { path: directory.path.clone(), number: only });
    }
    let (mut checker, mut backups) = (Checker::new(observer), Vec::new());
    // The newest backup comes first, because opening it also opens the others of its chain.
    for (number, manifest) in chosen.into_iter().rev() {
        let mut errors = Vec::from_iter(manifest.as_ref().err().cloned());
        let mut damaged = manifest.is_err();
        for (backup, lun) in manifest.iter().flat_map(|it| it.luns.iter().map(move |lun| (it, lun))) {
            match checker.lun(directory, backup, lun) {
                Err(BackupError::Interrupted) => return Err(BackupError::Interrupted),
                Err(error) => {
                    damaged |= !matches!(error, BackupError::Unchecked(_));
                    errors.push(error.to_string());
                }
                Ok(()) => {}
            }
        }
        // The clones of a damaged golden image all report it.
        errors.dedup();
        for backup in manifest.iter().filter(|_| errors.is_empty()) {
            let chains = backup.luns.iter().filter_map(|lun| directory.chain(backup, Image::Lun(lun)).ok());
            chains
                .flatten()
                .filter(|link| link.number == number)
                .for_each(|it| drop(fs::remove_file(it.marker)));
        }
        backups.push(Verdict { number, damaged, errors });
    }
    backups.reverse();
    let series =
        directory.series().err().map(|error| format!("{error}; the next `backup create` replaces it"));
    let intact = series.is_none() && backups.iter().all(|backup| backup.errors.is_empty());
    Ok(Verified { intact, errors: Vec::from_iter(series), backups })
}
