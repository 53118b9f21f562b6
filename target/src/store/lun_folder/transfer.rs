//! Gives the state of one image to another, at the administrator's request.

use std::io;
use std::path::{Path, PathBuf};

use super::moves::{remove_pointer_durably, save_pointer, write};
use super::place::{Found, StatePaths, aside_of, follow, is_same};
use super::{BACKING, IDENTITY, LOCK, LunFolder, StateLocation, lock, make_folder};
use crate::image::Access;
use crate::store::backing::BackingFiles;
use crate::store::error::StoreError;
use crate::store::files::{Files as _, HostFiles};
use crate::store::identity::Naa;
use crate::store::record;

/// The name under which the state of LUN `naa` is kept when another LUN takes its `folder`.
pub(crate) fn retired_name(folder: &Path, naa: Naa) -> PathBuf {
    folder.with_file_name(format!("old-{naa}.lunkeep"))
}

fn adjacent(image: impl AsRef<Path>) -> PathBuf {
    StateLocation::BesideImage.folder_of(image.as_ref())
}

/// Moves the state in the directory `from` to `image`. The image's present state is renamed, never deleted, since
/// it may belong to a third disk; the result lists its new names. An interrupted transfer can be repeated.
pub(crate) fn transfer(
    from: &Path,
    (image, location): (&Path, &StateLocation),
    random: [u8; 8],
) -> Result<Vec<PathBuf>, StoreError> {
    let files = &HostFiles;
    let from = from.canonicalize().map_err(StoreError::host("find", from))?;
    let missing = || StoreError::host("use", &from)(io::Error::other("it holds no state of a LUN"));
    let Found { folder, identity } = follow(files, &from)?.and_then(|it| it.found()).ok_or_else(missing)?;
    if let StateLocation::Folder(state) = location {
        make_folder(files, state)?;
    }
    let place = StatePaths::find(location, image)?;
    let (old_adjacent, new_adjacent) = (adjacent(&identity.image), adjacent(&place.image));

    let mut occupied = vec![new_adjacent.clone(), place.folder.clone()];
    occupied.dedup();
    occupied.retain(|other| other.exists() && !is_same(other, &folder));
    let mut locks = vec![lock(&folder, identity.image.as_ref())?];
    let mut renames = Vec::new();
    for other in occupied {
        locks.push(lock(&other, image)?);
        let retired = LunFolder::state_in(&other).map(|(_, own)| retired_name(&other, own.naa));
        renames.push((retired.filter(|name| !name.exists()).unwrap_or_else(|| aside_of(&other)), other));
    }
    // The record of backing files describes a file, so it follows the file and not the state.
    let described = if place.is_file_of(&identity) { &old_adjacent } else { &new_adjacent };
    let backing: Option<BackingFiles> = record::load(files, &described.join(BACKING))?;
    let is_linked = LunFolder::state_in(&old_adjacent).is_some_and(|(_, own)| own.naa == identity.naa);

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
    backing.iter().try_for_each(|backing| settled.keep_backing(&place.image, backing))?;

    // Remove the old pointers, so that the old image no longer finds the state.
    for old in [Some(found.folder), is_linked.then_some(old_adjacent)].into_iter().flatten() {
        let is_current = is_same(&old, &place.folder) || is_same(&old, &new_adjacent);
        if old.exists() && !is_current && !old.join(IDENTITY).exists() {
            remove_pointer_durably(files, &old)?;
            // The directory stays if it has other files.
            drop(std::fs::remove_file(old.join(LOCK)).and_then(|()| std::fs::remove_dir(&old)));
        }
    }
    Ok(renames.into_iter().map(|(to, _)| to).collect())
}
