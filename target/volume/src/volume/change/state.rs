//! The two ways out of a [refusal](crate::volume::rules::refusal), `image state move` and `image state reset`, and
//! the state that `image convert` copies.

use std::path::{Path, PathBuf};

use lunkeep_common::disk_format::{Kind, Served};

use crate::backend::file::HostFile;
use crate::image::Access;
use crate::settings::paths::state_name;
use crate::store::lun_folder::transfer::transfer;
use crate::store::lun_folder::{Keep, StoredState, beside};
use crate::store::{LunFolder, ServedImage, StateLocation, StoreError};
use crate::volume::error::{PrepareError, VolumeError};
use crate::volume::formats;
use crate::volume::images::ImageError;
use crate::volume::lun::set_mark;
use crate::volume::open::inspect::trace_of;
use crate::volume::open::sector_size;
use crate::volume::owner::Owner;
use crate::volume::rules::refusal::Cause;
use crate::volume::rules::{Trace, mount_points};

/// Gives `image` the state in the directory `from`. Returns the directories with the state that it had.
pub fn give(from: &Path, image: &Path, location: &StateLocation) -> Result<Vec<PathBuf>, PrepareError> {
    let file = lock(image)?;
    let old = StoredState::at(from).map(|it| it.folder);
    let folders = Vec::from_iter(old.into_iter().chain(folders_of(image, location)));
    // The new file may be a conversion to raw, with a header that a guest wrote.
    let is_stale = StoredState::at(from).and_then(|it| it.image).is_some_and(
        |it| matches!(formats::compare(&it, &file), Ok(Served::Original(kind)) if kind != Kind::Raw),
    );
    let (folder, kept) = for_owner_of(folders, || Ok(transfer(from, (image, location), random()?)?))?;
    if is_stale {
        folder.forget_image()?;
    }
    set_mark(&file, &folder);
    Ok(kept)
}

/// The state of the existing `image`, if that has registrations. It may have been left behind by a rename.
pub fn with_registrations(
    image: &Path,
    location: &StateLocation,
) -> Result<Option<StoredState>, VolumeError> {
    match LunFolder::inspect(location, image, Access::ReadWrite) {
        Ok(Some(state)) if state.has_registrations() => return Ok(Some(state)),
        Ok(Some(state)) if !state.is_reader => return Ok(None),
        Ok(_) | Err(StoreError::NeedsStateFolder { .. } | StoreError::NotUtf8 { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let cause = match trace_of(&state_name(image), location) {
        Some(Trace::Marked { state, has_registrations: true, is_copy: false }) => return Ok(Some(*state)),
        Some(Trace::Hidden(folder)) => Cause::Hidden(folder),
        Some(Trace::Unmounted(point)) => Cause::Unmounted(point),
        _ => return Ok(None),
    };
    Err(VolumeError::StateUnknown { path: image.into(), cause: Box::new(cause) })
}

/// Makes each of `images` a new disk. Returns, for each, the directories with the state that it had. Changes
/// nothing if one of them is in use.
pub fn reset(images: &[PathBuf], location: &StateLocation) -> Result<Vec<Vec<PathBuf>>, PrepareError> {
    // The locks are not kept, since there may be more images than descriptors.
    images.iter().filter(|image| image.exists()).try_for_each(|image| lock(image).map(drop))?;
    let reset = |image: &Path| {
        if image.exists() {
            return reset_disk(image, location);
        }
        mount_points::forget(&state_name(image), location);
        Ok(LunFolder::set_aside(location, &state_name(image), Keep::Always)?)
    };
    images.iter().map(|image| for_owner_of(folders_of(image, location), || reset(image))).collect()
}

/// Runs `change`, and then gives what root has created in `folders` to the owner of the first that exists.
fn for_owner_of<T>(
    mut folders: Vec<PathBuf>,
    change: impl FnOnce() -> Result<T, PrepareError>,
) -> Result<T, PrepareError> {
    let owner = Owner::of_first(&folders);
    folders.retain(|folder| !folder.exists() || Owner::of(folder) == owner);
    let changed = change();
    for folder in folders {
        // The entries of the server's directories are not this command's.
        if folder.extension().is_some_and(|extension| extension == "lunkeep") {
            owner.give_folder(&folder);
        } else {
            owner.give(&folder);
        }
    }
    changed
}

fn reset_disk(image: &Path, location: &StateLocation) -> Result<Vec<PathBuf>, PrepareError> {
    let file = lock(image)?;
    let before = match LunFolder::inspect(location, image, Access::ReadWrite) {
        Err(StoreError::Outdated { folder, .. } | StoreError::Rival { folder, .. }) => {
            StoredState::at(&folder)
        }
        Err(error @ StoreError::NeedsStateFolder { .. }) => return Err(error.into()),
        found => found.ok().flatten(),
    };
    let kept = LunFolder::set_aside(location, image, Keep::Always)?;
    let folder = LunFolder::settle(location, image, Access::ReadWrite, random()?)?.begin()?;
    // The data stays, and with it the format and the sector size.
    let size = before
        .as_ref()
        .and_then(|it| it.sector_size)
        .or_else(|| sector_size::of_device(image, before.as_ref()));
    size.iter().try_for_each(|size| folder.keep_sector_size(*size))?;
    let applies = |it: &ServedImage| !matches!(formats::compare(it, &file), Ok(Served::Replaced));
    before.and_then(|it| it.image).filter(applies).iter().try_for_each(|format| folder.keep_image(format))?;
    set_mark(&file, &folder);
    Ok(kept)
}

/// Records that the raw disk `file`, which had `old` bytes, was resized, so that it is still known to be raw.
pub fn keep_raw_length(file: &HostFile, old: u64, new: u64) -> Result<(), StoreError> {
    // Errors are ignored, because a disk without readable state has no record to keep.
    let found = LunFolder::inspect(&StateLocation::BesideImage, file.path(), Access::ReadOnly);
    let Ok(Some(state)) = found else { return Ok(()) };
    let Some(image) = state.image.clone().filter(|it| it.raw_length == Some(old)) else { return Ok(()) };
    let kept = state.keep_image(&ServedImage { raw_length: Some(new), ..image });
    Owner::of(&state.folder).give_folder(&state.folder);
    kept
}

/// Excludes a server that writes `image` but uses another state directory.
fn lock(image: &Path) -> Result<HostFile, ImageError> {
    Ok(HostFile::open(image, Access::ReadOnly)?)
}

fn random() -> Result<[u8; 8], PrepareError> {
    Ok(getrandom::u64().map_err(PrepareError::Random)?.to_be_bytes())
}

/// The state directories of `image`, followed by the server's directories above them.
fn folders_of(image: &Path, location: &StateLocation) -> Vec<PathBuf> {
    let name = state_name(image);
    let mut folders = vec![location.folder_of(&name), beside(&name)];
    if let StateLocation::Folder(state) = location {
        folders.extend([state.join("luns"), state.clone()]);
    }
    folders
}
