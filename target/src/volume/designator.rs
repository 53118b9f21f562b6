//! Keeps a fence in force when a chosen NAA designator passes to another image.
//!
//! Initiators take that image for the same disk, as it is after a conversion or a rename, but it has its own
//! reservations. The state directory of the last LUN with a designator therefore has the marker `naa-HEX`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::error::PrepareError;
use super::images::ImageError;
use super::lun::PreparedLun;
use crate::backend::file::HostFileError;
use crate::device::ChosenIdentity;
use crate::image::Access;
use crate::image::advice::shell;
use crate::settings::lun::LunSettings;
use crate::settings::paths::{folder_of, is_remote, real_name};
use crate::store::{LunFolder, StateLocation};

fn marker(identity: &ChosenIdentity) -> Option<String> {
    identity.naa.as_ref().map(|naa| format!("naa-{naa}"))
}

/// The unused state directories beside `own` that have `marker`.
fn marked_beside(own: &Path, marker: &str) -> impl Iterator<Item = PathBuf> {
    let folders = folder_of(own).read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    folders.filter(move |folder| {
        let is_state = folder.extension().is_some_and(|extension| extension == "lunkeep");
        is_state && folder != own && folder.join(marker).exists() && !LunFolder::is_in_use(folder)
    })
}

fn failed(image: &Path, reason: String) -> PrepareError {
    ImageError::from(HostFileError::Io { path: image.into(), source: io::Error::other(reason) }).into()
}

/// Refuses a LUN that takes its designator from one with registrations, unless it is a new, empty disk.
pub(crate) fn refuse_fenced(lun: &LunSettings, state: &StateLocation) -> Result<(), PrepareError> {
    let Some(marker) = marker(&lun.identity).filter(|_| lun.path.exists() || lun.from.is_some()) else {
        return Ok(());
    };
    let kept = LunFolder::peek(state, &lun.path, Access::ReadOnly).ok().flatten();
    let image = real_name(&lun.path);
    let own = state.folder_of(&image);
    if own.join(&marker).exists() {
        return Ok(());
    }
    for folder in marked_beside(&own, &marker).filter(|folder| LunFolder::registered_in(folder).is_some()) {
        let identity = LunFolder::state_in(&folder).map(|(_, identity)| identity);
        if identity.as_ref().zip(kept.as_ref()).is_some_and(|(other, own)| other.naa == own.naa) {
            continue;
        }
        let beside = |image: &Path| StateLocation::BesideImage.folder_of(image);
        let pointer = identity.map(|other| beside(other.image.as_ref())).filter(|pointer| pointer.exists());
        let (from, to) = pointer.map_or_else(|| (folder.clone(), own.clone()), |from| (from, beside(&image)));
        let first = if to.exists() { format!("delete {} and ", to.display()) } else { String::new() };
        return Err(failed(
            &lun.path,
            format!(
                "its `naa` belonged to another image, whose persistent reservations it lacks. If this is the same \
                 disk, {first}run `mv -T {} {}`; if it is another disk, or to do without them, delete {}",
                shell(&from.to_string_lossy()),
                shell(&to.to_string_lossy()),
                folder.join(&marker).display()
            ),
        ));
    }
    Ok(())
}

/// Marks `lun` as the last with the designator of `identity`.
pub(crate) fn record(lun: &PreparedLun, identity: &ChosenIdentity) -> Result<(), PrepareError> {
    let own = lun.folder.path();
    let Some(marker) = marker(identity).filter(|marker| !is_remote(&lun.path) && !own.join(marker).exists())
    else {
        return Ok(());
    };
    let sync = |folder: &Path| File::open(folder)?.sync_all();
    marked_beside(own, &marker)
        .try_for_each(|folder| fs::remove_file(folder.join(&marker)).and_then(|()| sync(&folder)))
        .and_then(|()| File::create(own.join(&marker)))
        .and_then(|_| sync(own))
        .map_err(|error| failed(&lun.path, format!("cannot record its `naa` in {}: {error}", own.display())))
}
