//! Finds the LUN that a user names.

use std::path::{Path, PathBuf};

use super::error::BackupError;
use super::manifest::{Manifest, SavedLun};
use crate::settings::paths::folder_of;

/// Whether `name` is `target`, or whole words at its end.
pub(super) fn is_target(name: &str, target: &str) -> bool {
    let name = name.to_lowercase();
    let splits_word =
        |start: &str| start.ends_with(char::is_alphanumeric) && name.starts_with(char::is_alphanumeric);
    !name.is_empty() && target.to_lowercase().strip_suffix(&name).is_some_and(|start| !splits_word(start))
}

/// The canonical path of `name`, which need not exist.
pub(super) fn as_path(name: impl AsRef<Path>) -> PathBuf {
    let path = name.as_ref();
    let in_folder = || Some(folder_of(path).canonicalize().ok()?.join(path.file_name()?));
    path.canonicalize().ok().or_else(in_folder).unwrap_or_else(|| path.into())
}

/// The candidate that `name` fits: as `TARGET/NUMBER`, as `NUMBER`, or as its image's path, name or stem.
/// `describe` gives a candidate's address and image.
pub(super) fn find<'a, T>(
    name: &str,
    candidates: &'a [T],
    describe: impl Fn(&'a T) -> (&'a str, &'a Path),
) -> Result<Option<&'a T>, BackupError> {
    let path = as_path(name);
    let is_address = |(address, _): (&str, &Path)| {
        let (target, number) = address.rsplit_once('/').unwrap_or_default();
        name.rsplit_once('/').map_or(name == number, |own| own.1 == number && is_target(own.0, target))
    };
    let is_path = |(_, image): (&str, &Path)| image == path;
    let is_name =
        |(_, image): (&str, &Path)| [image.file_name(), image.file_stem()].contains(&Some(name.as_ref()));
    for fits in [&is_address as &dyn Fn(_) -> bool, &is_path, &is_name] {
        match Vec::from_iter(candidates.iter().filter(|it| fits(describe(it))))[..] {
            [] => {}
            [only] => return Ok(Some(only)),
            ref all => {
                let luns = all.iter().map(|it| describe(it).0.to_owned()).collect();
                return Err(BackupError::Ambiguous { name: name.into(), luns });
            }
        }
    }
    Ok(None)
}

impl Manifest {
    pub(super) fn named(&self, name: &str) -> Result<Option<&SavedLun>, BackupError> {
        find(name, &self.luns, |lun| (&lun.disk.lun, lun.path.as_deref().unwrap_or(lun.disk.name.as_ref())))
    }
}
