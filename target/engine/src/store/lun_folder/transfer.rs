//! Gives the state of one disk to another, at the administrator's request.

use std::io;
use std::path::{Path, PathBuf};

use super::aside::{Keep, lock_all, retire, vacate};
use super::copy::copy_state;
use super::location::{StateLocation, beside};
use super::migration::resolve;
use super::place::{Found, StatePaths, is_same};
use super::{IMAGE, LunFolder, StoredState, lock, make_folder};
use crate::image::Access;
use crate::store::error::StoreError;
use crate::store::files::HostFiles;
use crate::store::identity::LunIdentity;
use crate::store::lun_state::LunStateStore as _;
use crate::store::reservations::{self, FileState};

/// Moves the state in the directory `from` to `image`. If its former file still exists, that keeps a copy, so
/// that it stays fenced. An interrupted transfer can be repeated.
///
/// Any state that `image` already has is set aside, never deleted, since it may belong to a third disk.
/// Returns the moved state, and the directories with that other state.
pub fn transfer(
    from: &Path,
    (image, location): (&Path, &StateLocation),
    random: [u8; 8],
) -> Result<(LunFolder, Vec<PathBuf>), StoreError> {
    let files = &HostFiles;
    let refusal = |reason: String| StoreError::host("move", from)(io::Error::other(reason));
    let place = StatePaths::prepare(files, location, image, Access::ReadWrite)?;
    let home = place.home()?;
    let real = from.canonicalize().map_err(StoreError::host("find", from))?;
    let found = if real.is_dir() { resolve(files, &place, &real)? } else { None };
    let found = found.ok_or_else(|| refusal("it is not the state directory of a LUN".into()))?;
    if place.image.starts_with(&found.folder) {
        return Err(refusal("the image is one of its files".into()));
    }
    make_folder(files, home)?;
    let mut others = place.starts();
    others.retain(|other| other.is_dir() && !is_same(other, &found.folder));
    let locks = lock_all([&found.folder].into_iter().chain(&others), &place.image)?;
    let registered = others.iter().find(|other| LunFolder::registered_in(other).is_some());
    if let Some(other) = registered.filter(|_| LunFolder::registered_in(&found.folder).is_none()) {
        return Err(refusal(format!(
            "it has no registrations, and would replace those in {}",
            other.display()
        )));
    }
    let mut kept = Vec::new();
    for other in &others {
        kept.extend(make_room(other, &place.image, &found.identity)?);
    }
    if !is_same(&found.folder, home) {
        copy_state(files, [&found.folder, home], &found.identity, false, &[])?;
        let is_needed = found.image().is_file() && place.is_other_disk(found.image());
        if !is_needed || place.starts().iter().any(|start| is_same(start, &found.folder)) {
            retire(files, &found);
        }
    }
    drop(locks);
    Ok((LunFolder::settle(location, image, Access::ReadWrite, random)?.begin()?, kept))
}

/// Whether a copy of `state` could admit a node that `image` has excluded while it was served.
pub fn would_lift_fences(state: &StoredState, image: &Path) -> bool {
    let load =
        |state: &StoredState| FileState::new(reservations::file_in(&state.folder), state.identity.naa).load();
    let is_covered = |own: &StoredState| {
        let (Ok((old, _)), Ok((new, _))) = (load(own), load(state)) else { return false };
        own.identity.naa == state.identity.naa
            && (old.lost, &old.reservation) == (new.lost, &new.reservation)
            && new.registrations.keys().all(|nexus| old.registrations.contains_key(nexus))
    };
    StoredState::at(&beside(image))
        .is_some_and(|own| own.identity != state.identity && own.has_registrations() && !is_covered(&own))
}

/// Gives a copy of `state` to the new file that is about to get the canonical path `image`.
pub fn copy_to(state: &StoredState, image: &Path) -> Result<(), StoreError> {
    let home = beside(image);
    make_folder(&HostFiles, &home)?;
    let _held = lock(&home, image)?;
    if is_same(&state.folder, &home) {
        return Ok(());
    }
    make_room(&home, image, &state.identity)?;
    copy_state(&HostFiles, [&state.folder, &home], &state.identity, false, &[IMAGE])
}

/// Sets the state in `folder` aside, unless it is a copy of `coming` that was never served.
fn make_room(folder: &Path, image: &Path, coming: &LunIdentity) -> Result<Option<PathBuf>, StoreError> {
    let is_unused =
        |it: Found| it.identity == *coming && it.image() != image && is_same(folder, &beside(image));
    if Found::read(&HostFiles, folder).is_ok_and(|it| it.is_some_and(is_unused)) {
        return Ok(None);
    }
    vacate(folder, image, Keep::Always)
}
