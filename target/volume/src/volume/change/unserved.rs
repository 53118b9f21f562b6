//! What a command owes to the hosts of a disk that no server has open.
//!
//! Those hosts may only be waiting for the server to return. So a command that replaces the disk's content makes
//! the same checks as a server, and leaves the same record.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use lunkeep_host::replaced;

use crate::backend::file::{HostFile, HostFileError, ParentFolders};
use crate::backend::write_cache_of;
use crate::image::{Access, Format};
use crate::settings::lun::LunSettings;
use crate::settings::paths::state_name;
use crate::store::lun_folder::{StoredState, beside};
use crate::store::{LunFolder, StateLocation, StoreError};
use crate::volume::error::VolumeError;
use crate::volume::images;
use crate::volume::open::inspect::trace_of;
use crate::volume::owner::Owner;
use crate::volume::rules::Trace;
use crate::volume::rules::dependents::Dependents;

/// Fails if a host has reserved the disk `image`. Writers are no obstacle, because none is logged in.
pub fn refuse_reserved(image: &Path) -> Result<(), VolumeError> {
    match state_of(image)? {
        Some(state) if state.is_reserved() => Err(VolumeError::Reserved(image.into())),
        _ => Ok(()),
    }
}

/// Ends the claims on the disk `image`, and makes its writers attach it again. Call it just before the disk gets
/// other content, with the image locked if it exists.
pub fn replace_content(image: &Path) -> Result<(), VolumeError> {
    if let Some(state) = state_of(image)? {
        let replaced = state.replace_content();
        Owner::of(&state.folder).give_folder(&state.folder);
        return Ok(replaced?);
    }
    // The state may be inside a container. A file that does not exist yet cannot take the note.
    if let Ok(file) = File::open(image) {
        replaced::note(&file).map_err(|source| HostFileError::Io { path: image.into(), source })?;
    }
    Ok(())
}

/// If a server was killed with unflushed writes, opens and closes the image as the next server would. Any other
/// change of the image could hide that those writes were lost, or make them look lost.
pub fn close_after_kill(
    file: &Arc<HostFile>,
    format: Format,
    parents: &Arc<ParentFolders>,
) -> Result<(), VolumeError> {
    let Some(state) = state_of(file.path())? else { return Ok(()) };
    let attachments = state.attachments();
    // An image with children is not served writable again, and opening it so could break them.
    if !attachments.has_unflushed()? || Dependents::default().protect(file, Some(format)).is_err() {
        return Ok(());
    }
    let settings = LunSettings { format: Some(format.into()), ..LunSettings::of(file.path()) };
    // The command may be the one that repairs the image. The next server then cannot prove that nothing was lost.
    let Ok(image) = images::open_file(&settings.image(), file.clone(), Access::ReadWrite, parents) else {
        return Ok(());
    };
    attachments.recover(write_cache_of(&*image.disk).as_ref())?;
    let closed = image.disk.close();
    attachments.close(closed.is_ok());
    Ok(closed?)
}

/// The state of the disk at the path `image`, which need not exist.
fn state_of(image: &Path) -> Result<Option<StoredState>, StoreError> {
    let name = state_name(image);
    let found = match LunFolder::inspect(&StateLocation::BesideImage, image, Access::ReadWrite) {
        Ok(Some(state)) => Some(state),
        Err(error @ StoreError::Host { .. }) if image.exists() => return Err(error),
        _ => StoredState::at(&beside(&name)).or_else(|| state_elsewhere(&name)),
    };
    // A server that has the state but not the image has changed its medium, and has dealt with the writers then.
    Ok(found.filter(|state| !state.is_reader && !LunFolder::is_in_use(&state.folder)))
}

/// Finds state in a server's `--state` through the disk's mark. A snapshot or a copy has that mark too.
fn state_elsewhere(name: &Path) -> Option<StoredState> {
    match trace_of(name, &StateLocation::BesideImage)? {
        Trace::Marked { state, .. } if Path::new(&state.identity.image) == name => Some(*state),
        _ => None,
    }
}
