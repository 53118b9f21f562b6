//! Gives the state of one image to another, at the administrator's request.

use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use super::moves::{mark, save_pointer, write};
use super::place::{Found, StatePaths, aside_of, follow, is_same, retired_name};
use super::{LOCK, LunFolder, StateLocation, TRANSFERRED, lock, make_folder};
use crate::image::Access;
use crate::store::error::StoreError;
use crate::store::files::{Files as _, HostFiles};
use crate::store::identity::Naa;

fn adjacent(image: impl AsRef<Path>) -> PathBuf {
    StateLocation::BesideImage.folder_of(image.as_ref())
}

fn refusal(from: &Path, reason: impl Into<String>) -> StoreError {
    StoreError::host("move", from)(io::Error::other(reason.into()))
}

/// Finds the LUN state in the directory `from`, following any `moved.json`, and checks that the state may be
/// transferred to `place.image`.
fn source(from: &Path, place: &StatePaths<'_>) -> Result<Found, StoreError> {
    let from = &from.canonicalize().map_err(StoreError::host("find", from))?;
    let lookup = if from.is_dir() { follow(&HostFiles, from)? } else { None };
    let lookup = lookup.ok_or_else(|| refusal(from, "it is not the state directory of a LUN"))?;
    let folder = &lookup.folder;
    let away =
        || refusal(from, format!("the state is no longer in {}; name its new place", folder.display()));
    let (found, old) = (lookup.found().ok_or_else(away)?, lookup.image());
    if old != place.image
        && !is_same(from, folder)
        && !is_same(from, &adjacent(&old))
        && adjacent(&old).exists()
    {
        return Err(refusal(from, format!("it only points to the state of {}", old.display())));
    }
    let at_old = StatePaths { image: old.clone(), folder: folder.clone(), ..*place };
    if at_old.is_stale(&HostFiles, &found.identity)? {
        return Err(StoreError::Outdated { beside: adjacent(&old), image: old, folder: found.folder });
    }
    if place.image.starts_with(folder) {
        return Err(refusal(from, "the image is one of its files"));
    }
    // Refuse to run as root on another user's state, because the server could not write the files that root
    // creates.
    let owner = folder.metadata().map_err(StoreError::host("look at", folder))?.uid();
    if geteuid().is_root() && owner != 0 {
        return Err(refusal(from, format!("run this command as its owner, user {owner}")));
    }
    Ok(found)
}

/// Whether the state of LUN `naa` in `copy` has registrations, and changes that the one in `folder` lacks.
fn is_newer(copy: &Path, folder: &Path, naa: Naa) -> Result<bool, StoreError> {
    let (other, own) = (LunFolder::summary_in(copy, naa)?, LunFolder::summary_in(folder, naa)?);
    // State of earlier releases has no history, so the number of changes decides.
    Ok(other.has_registrations
        && LunFolder::has_revision(copy, naa, own.revision)? != Some(false)
        && LunFolder::has_revision(folder, naa, other.revision)? == Some(false))
}

/// A server keeps its control socket in the state directory of its first LUN, even after that LUN is removed.
fn return_sockets(renamed: &Path, folder: &Path) {
    for entry in renamed.read_dir().into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            // After a failure, the socket still works at its new path.
            drop(HostFiles.rename(&entry.path(), &folder.join(entry.file_name())));
        }
    }
}

/// Moves the state in the directory `from` to `image`. An interrupted transfer can be repeated.
///
/// Any state directories that `image` already has are renamed, never deleted, since they may belong to a
/// third disk. Returns the moved state, and their new names.
///
/// `has_same_data` receives the old image's path. It returns true if one of the two images is a loop device and
/// the other is its backing file.
pub(crate) fn transfer(
    from: &Path,
    (image, location): (&Path, &StateLocation),
    has_same_data: impl FnOnce(&Path) -> bool,
    random: [u8; 8],
) -> Result<(LunFolder, Vec<PathBuf>), StoreError> {
    let files = &HostFiles;
    let Found { folder, identity } = source(from, &StatePaths::find(location, image)?)?;
    // Create the server's state directory first, because the names of the per-LUN directories depend on its
    // canonical path.
    if let StateLocation::Folder(state) = location {
        make_folder(files, state)?;
    }
    let place = StatePaths::find(location, image)?;
    let (old_adjacent, new_adjacent) = (adjacent(&identity.image), adjacent(&place.image));
    let mut leading_to_state = Vec::new();
    for start in [&folder, &new_adjacent, &place.folder, &old_adjacent] {
        match LunFolder::state_in(start)? {
            Some((at, _)) if is_same(&at, &folder) => leading_to_state.push(start.clone()),
            Some((at, other)) if other.naa == identity.naa && is_newer(&at, &folder, other.naa)? => {
                let reason = format!(
                    "it is an outdated copy of {}, and may lack a fence. To use it anyway, delete that directory",
                    at.display()
                );
                return Err(refusal(from, reason));
            }
            _ => {}
        }
    }
    let leads_to_state = |start: &PathBuf| leading_to_state.contains(start);
    if leads_to_state(&place.folder) {
        LunFolder::check_copies(&folder, &place.folder, identity.naa, &place.image)?;
    }

    let mut occupied = vec![new_adjacent.clone(), place.folder.clone()];
    occupied.dedup();
    occupied.retain(|other| other.try_exists().unwrap_or(true) && !leads_to_state(other));
    let mut locks = vec![lock(&folder, identity.image.as_ref())?];
    let mut renames = Vec::new();
    for other in occupied {
        // A copy made with `cp -al` shares the lock file.
        if !is_same(&other.join(LOCK), &folder.join(LOCK)) {
            locks.push(lock(&other, image)?);
        }
        if LunFolder::registered_in(&other).is_some()
            && !LunFolder::summary_in(&folder, identity.naa)?.has_registrations
        {
            let reason = format!("it has no registrations, and would replace those in {}", other.display());
            return Err(refusal(from, reason));
        }
        let retired = LunFolder::state_in(&other)?.map(|(_, own)| retired_name(&other, own.naa));
        renames.push((retired.filter(|name| !name.exists()).unwrap_or_else(|| aside_of(&other)), other));
    }
    let mut vacated = vec![folder.clone(), old_adjacent];
    vacated.retain(|old| leads_to_state(old) && !is_same(old, &place.folder) && !is_same(old, &new_adjacent));

    if !has_same_data(identity.image.as_ref()) {
        vacated.iter().try_for_each(|old| mark(files, old, TRANSFERRED))?;
    }
    for (to, other) in &renames {
        files.rename(other, to).map_err(StoreError::host("rename", other))?;
    }
    let found = Found { identity: place.bind_to_image(identity)?, folder };
    write(files, &found.folder, &found.identity)?;
    if !is_same(&found.folder, &place.folder) {
        make_folder(files, &place.folder)?;
        save_pointer(files, &place.folder, &found)?;
    }
    drop(locks);
    let settled = LunFolder::settle(location, image, Access::ReadWrite, random)?.begin()?;
    // Point the old state directories at the new location, so that serving the old image is refused.
    // Otherwise that image would get new state, and fenced initiators could write to it.
    // Use the new start number, or the state would look outdated when it is moved back.
    let moved = Found { identity: place.own(files)?.unwrap_or(found.identity), folder: place.folder };
    vacated.iter().try_for_each(|old| save_pointer(files, old, &moved))?;
    renames.iter().for_each(|(to, other)| return_sockets(to, other));
    Ok((settled, renames.into_iter().map(|(to, _)| to).collect()))
}
