//! Gives the state of one image to another, at the administrator's request.

use std::io;
use std::path::{Path, PathBuf};

use super::aside::{Keep, vacate};
use super::moves::{mark, save_pointer, write};
use super::place::{Found, StatePaths, follow, is_same};
use super::{LOCK, LunFolder, StateLocation, StoredState, TRANSFERRED, lock, make_folder};
use crate::image::Access;
use crate::store::error::StoreError;
use crate::store::files::HostFiles;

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
    if place.image.starts_with(folder) {
        return Err(refusal(from, "the image is one of its files"));
    }
    Ok(found)
}

/// Moves the state in the directory `from` to `image`. An interrupted transfer can be repeated.
///
/// Any state that `image` already has is set aside, never deleted, since it may belong to a third disk.
/// Returns the moved state, and the directories with that other state.
pub fn transfer(
    from: &Path,
    (image, location): (&Path, &StateLocation),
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
    let mut leading_to_state =
        vec![folder.clone(), new_adjacent.clone(), place.folder.clone(), old_adjacent.clone()];
    leading_to_state.retain(|start| StoredState::at(start).is_some_and(|it| is_same(&it.folder, &folder)));
    let leads_to_state = |start: &PathBuf| leading_to_state.contains(start);

    let mut occupied = vec![new_adjacent.clone(), place.folder.clone()];
    occupied.dedup();
    occupied.retain(|other| other.try_exists().unwrap_or(true) && !leads_to_state(other));
    let mut locks = vec![lock(&folder, identity.image.as_ref())?];
    for other in &occupied {
        // A copy made with `cp -al` shares the lock file.
        if !is_same(&other.join(LOCK), &folder.join(LOCK)) {
            locks.push(lock(other, image)?);
        }
        if LunFolder::registered_in(other).is_some() && LunFolder::registered_in(&folder).is_none() {
            let reason = format!("it has no registrations, and would replace those in {}", other.display());
            return Err(refusal(from, reason));
        }
    }
    let mut vacated = vec![folder.clone(), old_adjacent];
    vacated.retain(|old| leads_to_state(old) && !is_same(old, &place.folder) && !is_same(old, &new_adjacent));

    vacated.iter().try_for_each(|old| mark(files, old, TRANSFERRED))?;
    let set_aside = occupied.iter().filter_map(|other| vacate(other, &place.image, Keep::Always).transpose());
    let set_aside = set_aside.collect::<Result<Vec<_>, _>>()?;
    let found = Found { identity: place.bind_to_image(identity)?, folder };
    write(files, &found.folder, &found.identity)?;
    if !is_same(&found.folder, &place.folder) {
        make_folder(files, &place.folder)?;
        save_pointer(files, &place.folder, &found)?;
    }
    // Overrule a later start number in the image's pointer.
    if leads_to_state(&new_adjacent) && !is_same(&found.folder, &new_adjacent) {
        save_pointer(files, &new_adjacent, &found)?;
    }
    drop(locks);
    let settled = LunFolder::settle(location, image, Access::ReadWrite, random)?.begin()?;
    // Point the old state directories at the new location, so that serving the old image is refused.
    // Otherwise that image would get new state, and fenced initiators could write to it.
    // Use the new start number, or the state would look outdated when it is moved back.
    let moved = Found { identity: place.own(files)?.unwrap_or(found.identity), folder: place.folder };
    vacated.iter().try_for_each(|old| save_pointer(files, old, &moved))?;
    Ok((settled, set_aside))
}
