//! Sets the state at a disk's name aside, so that the name can have a new identity.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::copy::{clear, remove, state_files, sync};
use super::location::{StateLocation, names_of};
use super::place::{Found, is_same};
use super::{IDENTITY, LOCK, LUNS, LunFolder, MOVED, lock, make_folder, with_suffix};
use crate::store::error::StoreError;
use crate::store::files::{Files, HostFiles};
use crate::store::folder_lock::FolderLock;
use crate::store::identity::{LunIdentity, Naa};
use crate::store::{modes, record, reservations};

/// The suffix of the directory that holds the state of the last disk that a new one has replaced.
const PREVIOUS: &str = ".old";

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
fn lasting_place(folder: &Path, naa: Option<Naa>) -> PathBuf {
    let name = naa.map_or_else(|| "unknown".into(), |naa| naa.to_string());
    let named = |suffix: &str| folder.with_file_name(format!("old-{name}{suffix}.lunkeep"));
    let mut places = [named("")].into_iter().chain((2..u32::MAX).map(|number| named(&format!("-{number}"))));
    places.find(|it| !it.exists()).unwrap_or_else(|| named(""))
}

/// Takes the locked `state` out of use, after it has been copied. In a server's state directory it is only
/// renamed, because copies of the image may still point to it. A failure is only logged.
pub(super) fn retire(files: &impl Files, state: &Found) {
    let Found { folder, identity, .. } = state;
    let is_aside = folder
        .file_name()
        .is_some_and(|it| it.to_string_lossy().starts_with(&format!("old-{}", identity.naa)));
    let retired = match folder.parent().filter(|above| above.ends_with(LUNS)) {
        Some(_) if is_aside => Ok(()),
        Some(above) => {
            let renamed = files.rename(folder, &lasting_place(folder, Some(identity.naa)));
            renamed.map_err(StoreError::host("rename", folder)).and_then(|()| sync(files, above))
        }
        None => clear(files, folder).and_then(|()| {
            [MOVED, LOCK].iter().try_for_each(|name| remove(files, &folder.join(name)))?;
            sync(files, folder).map(|()| drop(fs::remove_dir(folder)))
        }),
    };
    if let Err(error) = retired {
        tracing::warn!(%error, "{} is out of date; delete it", folder.display());
    }
}

/// Locks the existing directories `folders`.
pub(super) fn lock_all<'a>(
    folders: impl Iterator<Item = &'a PathBuf>,
    image: &Path,
) -> Result<Vec<FolderLock>, StoreError> {
    let mut locked: Vec<(PathBuf, FolderLock)> = Vec::new();
    for folder in folders {
        // A copy made with `cp -al` shares the lock file.
        if !locked.iter().any(|(other, _)| is_same(other, &folder.join(LOCK))) {
            locked.push((folder.join(LOCK), lock(folder, image)?));
        }
    }
    Ok(locked.into_iter().map(|(_, held)| held).collect())
}

impl LunFolder {
    /// Sets aside all state at the names of `image`, which need not exist. Returns the directories that hold
    /// the old state.
    #[doc(hidden)]
    pub fn set_aside(location: &StateLocation, image: &Path, keep: Keep) -> Result<Vec<PathBuf>, StoreError> {
        Ok(Self::vacate_names(location, image, keep)?.into_iter().filter_map(|it| it.kept).collect())
    }

    /// As [`Self::set_aside`], with a result that can be undone.
    #[doc(hidden)]
    pub fn vacate_names(
        location: &StateLocation,
        image: &Path,
        keep: Keep,
    ) -> Result<Vec<Vacated>, StoreError> {
        let names = names_of(image).map_err(StoreError::host("find", image))?;
        let image = &names[0];
        let mut folders = location.starts(&names);
        let is_named = |folder: &PathBuf| {
            Found::read(&HostFiles, folder).is_ok_and(|it| it.is_some_and(|it| is_same(it.image(), image)))
        };
        folders.extend(location.renamed(image)?.into_iter().filter(is_named));
        folders.retain(|folder| folder.is_dir());
        let _held = lock_all(folders.iter(), image)?;
        let mut vacated = Vec::new();
        for folder in folders {
            vacated.push(Vacated { kept: vacate(&folder, image, keep)?, folder });
        }
        Ok(vacated)
    }
}

/// A state directory that was emptied for a new disk.
#[derive(Debug)]
pub struct Vacated {
    folder: PathBuf,
    /// Where its state is now, if it had any worth keeping.
    pub kept: Option<PathBuf>,
}

impl Vacated {
    /// Removes the state of the new disk `image`, which was never served, and puts the earlier state back.
    pub fn undo(&self, image: &Path) -> Result<(), StoreError> {
        let _held = lock(&self.folder, image)?;
        clear(&HostFiles, &self.folder)?;
        let Some(kept) = &self.kept else { return Ok(()) };
        let mut names = state_files(kept, &[])?;
        // The reverse of the order in `vacate`, for the same reason.
        names.sort_by_key(|name| (name != IDENTITY, name != MOVED, name == reservations::MARKER));
        for name in names {
            let path = kept.join(&name);
            fs::rename(&path, self.folder.join(&name)).map_err(StoreError::host("move", &path))?;
        }
        sync(&HostFiles, &self.folder)?;
        fs::remove_dir(kept).map_err(StoreError::host("remove", kept))
    }
}

/// Empties the locked `folder`, and returns where its state is kept. The directory stays, with its owner and
/// a running server's control socket.
pub(super) fn vacate(folder: &Path, image: &Path, keep: Keep) -> Result<Option<PathBuf>, StoreError> {
    let mut names = state_files(folder, &[])?;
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
        sync(&HostFiles, changed)?;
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
    modes::follow_image(&destination, image);
    Ok(Some(destination))
}
