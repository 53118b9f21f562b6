//! Sets the state at a disk's name aside, so that the name can have a new identity.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::place::{Found, aside_of, follow, is_same};
use super::{BACKING, IDENTITY, LOCK, LUNS, LunFolder, MOVED, StateLocation, lock, make_folder, with_suffix};
use crate::store::error::StoreError;
use crate::store::files::{Files, HostFiles};
use crate::store::identity::{LunIdentity, Naa};
use crate::store::{record, reservations, stat};

/// The suffix of the directory that holds the state of the last disk that a new one has replaced.
const PREVIOUS: &str = ".old";

/// Files that describe the image or the directory, not the LUN.
const STAYING: [&str; 3] = [BACKING, LOCK, "child.json"];

/// How long state that is set aside is kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// As `old-NAA.lunkeep`, until the user deletes it.
    Always,
    /// As `NAME.lunkeep.old`, until another disk's state takes its place.
    Last,
}

/// The places to which the state of LUN `naa` in `folder` may have been set aside.
pub fn aside_places(folder: &Path, naa: Naa) -> [PathBuf; 2] {
    [folder.with_file_name(format!("old-{naa}.lunkeep")), with_suffix(folder, PREVIOUS)]
}

/// An unused name under which the state in `folder` can stay.
pub(super) fn lasting_place(folder: &Path, naa: Option<Naa>) -> PathBuf {
    let Some(naa) = naa else { return aside_of(folder) };
    let [named, _] = aside_places(folder, naa);
    let numbered = (2..u32::MAX).map(|number| folder.with_file_name(format!("old-{naa}-{number}.lunkeep")));
    [named].into_iter().chain(numbered).find(|it| !it.exists()).unwrap_or_else(|| aside_of(folder))
}

/// Renames the unused state of an image that has left its name, so that a new disk there does not inherit it.
/// If that image still exists, it finds the state by its designator. A failure leaves the state in place.
pub(super) fn free_name(files: &impl Files, state: &Found) {
    let naa = state.identity.naa;
    let name = state.folder.file_name().unwrap_or_default().to_string_lossy();
    if state.folder.parent().is_some_and(|above| above.ends_with(LUNS))
        && !name.starts_with(&format!("old-{naa}"))
        && let Ok(_held) = lock(&state.folder, state.identity.image.as_ref())
    {
        drop(files.rename(&state.folder, &lasting_place(&state.folder, Some(naa))));
    }
}

impl LunFolder {
    /// Sets aside all state at the name `image`, which need not exist. Pointers are dropped, not followed,
    /// because they may lead to another disk's state. Returns the directories that hold the old state.
    #[doc(hidden)]
    pub fn set_aside(location: &StateLocation, image: &Path, keep: Keep) -> Result<Vec<PathBuf>, StoreError> {
        let mut folders = location.starts(image);
        let is_named = |folder: &PathBuf| {
            let own = follow(&HostFiles, folder).ok().flatten();
            own.is_some_and(|own| own.folder == *folder && is_same(&own.image(), image))
        };
        folders.extend(location.renamed(image)?.into_iter().filter(is_named));
        let mut locked: Vec<(PathBuf, fs::File)> = Vec::new();
        for folder in folders {
            // A copy made with `cp -al` shares the lock file.
            if folder.is_dir()
                && !locked.iter().any(|(other, _)| is_same(&other.join(LOCK), &folder.join(LOCK)))
            {
                let held = lock(&folder, image)?;
                locked.push((folder, held));
            }
        }
        locked.iter().filter_map(|(folder, _)| vacate(folder, image, keep).transpose()).collect()
    }
}

/// Empties the locked `folder`, and returns where its state is kept. The directory stays, with its owner and
/// a running server's control socket.
pub(super) fn vacate(folder: &Path, image: &Path, keep: Keep) -> Result<Option<PathBuf>, StoreError> {
    let entries = stat::entries(folder).map_err(StoreError::host("list", folder))?.into_iter();
    let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    let mut names: Vec<_> = files.map(|entry| entry.file_name()).collect();
    names.retain(|name| !STAYING.iter().any(|staying| name == staying));
    // After a crash, the directory must still be valid state of the old LUN.
    names.sort_by_key(|name| (name != reservations::MARKER, name == MOVED, name == IDENTITY));
    let has_state =
        [IDENTITY.into(), reservations::file_in(folder)].iter().any(|it| folder.join(it).exists());
    let destination = if has_state { destination(folder, image, keep)? } else { None };
    for name in names {
        let path = folder.join(&name);
        let done = match &destination {
            Some(destination) => fs::rename(&path, destination.join(&name)),
            None => fs::remove_file(&path),
        };
        done.map_err(StoreError::host("move", &path))?;
    }
    for changed in destination.iter().map(PathBuf::as_path).chain([folder]) {
        HostFiles.sync_folder(changed).map_err(StoreError::host("sync", changed))?;
    }
    Ok(destination)
}

/// Creates the directory for the state in `folder`. `None` if that state is not worth keeping.
fn destination(folder: &Path, image: &Path, keep: Keep) -> Result<Option<PathBuf>, StoreError> {
    let identity = record::load::<LunIdentity>(&HostFiles, &folder.join(IDENTITY)).ok().flatten();
    let destination = match identity {
        Some(identity) if keep == Keep::Last && Path::new(&identity.image) == image => {
            let [_, previous] = aside_places(folder, identity.naa);
            if LunFolder::registered_in(folder).is_none() && LunFolder::registered_in(&previous).is_some() {
                return Ok(None);
            }
            match fs::remove_dir_all(&previous) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.map_err(StoreError::host("remove", &previous))?,
            }
            previous
        }
        _ => lasting_place(folder, identity.map(|it| it.naa)),
    };
    make_folder(&HostFiles, &destination)?;
    Ok(Some(destination))
}
