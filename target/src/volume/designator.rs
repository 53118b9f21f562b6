//! Keeps a fence in force when a disk is served with other state than before.
//!
//! Initiators take an image with the same chosen NAA designator for the same disk, as it is after a conversion or
//! a rename. The state directory of the last LUN with a designator therefore has the marker `naa-HEX`. Those of
//! earlier LUNs have `naa-HEX.former`.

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

fn former(marker: &str) -> String {
    format!("{marker}.former")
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

/// State that initiators may expect a LUN to have.
struct Predecessor {
    folder: PathBuf,
    /// Says why, in the error.
    reason: &'static str,
    /// The file that records this. Deleting it overrides the refusal.
    record: PathBuf,
}

/// The other state directories that have had the NAA designator of `lun`. Empty if `own` had it last.
fn by_designator(lun: &LunSettings, own: &Path) -> Vec<Predecessor> {
    let Some(marker) = marker(&lun.identity).filter(|marker| !own.join(marker).exists()) else {
        return Vec::new();
    };
    let reason = "its `naa` belonged to another image";
    let marked = |marker: &String| {
        let found = marked_beside(own, marker);
        Vec::from_iter(found.map(|folder| Predecessor { record: folder.join(marker), folder, reason }))
    };
    [&marker, &former(&marker)].into_iter().flat_map(marked).collect()
}

/// The state directories with which `tgtd` has served any bytes of `lun`. For a device, they can be found
/// only through `tgtd`'s index.
#[cfg(feature = "cli")]
fn under_tgtd(lun: &LunSettings) -> io::Result<Vec<Predecessor>> {
    use super::tgtd_index::{Disk, Index, root};
    let Some(root) = root().filter(|root| !lun.read_only && lun.path.exists() && root.is_dir()) else {
        return Ok(Vec::new());
    };
    let holders = Index { root: &root, name: &Disk::find(&root, &lun.path)?.extent }.holders()?.into_iter();
    let reason = "`tgtd` has served it with other state";
    Ok(holders.filter_map(|it| Some(Predecessor { folder: it.state?.0, reason, record: it.link })).collect())
}

#[cfg(not(feature = "cli"))]
fn under_tgtd(_: &LunSettings) -> io::Result<Vec<Predecessor>> {
    Ok(Vec::new())
}

/// Refuses a LUN that takes the place of one with registrations, unless it is a new, empty disk.
pub(crate) fn refuse_fenced(lun: &LunSettings, state: &StateLocation) -> Result<(), PrepareError> {
    if !lun.path.exists() && lun.from.is_none() {
        return Ok(());
    }
    // The state of a device is found by its given name.
    let is_device = lun.path.exists() && !lun.path.is_file();
    let given = std::path::absolute(&lun.path).ok().filter(|_| is_device);
    let image = given.unwrap_or_else(|| real_name(&lun.path));
    let own = state.folder_of(&image);
    let mut predecessors = under_tgtd(lun).map_err(|error| failed(&lun.path, error.to_string()))?;
    predecessors.extend(by_designator(lun, &own));
    predecessors.retain(|it| LunFolder::registered_in(&it.folder).is_some());
    for Predecessor { folder, reason, record } in predecessors {
        let kept = LunFolder::peek(state, &lun.path, Access::ReadOnly).ok().flatten();
        let identity = LunFolder::state_in(&folder).map(|(_, identity)| identity);
        if identity.as_ref().zip(kept).is_some_and(|(other, own)| other.naa == own.naa) {
            continue;
        }
        let beside = |image: &Path| StateLocation::BesideImage.folder_of(image);
        let pointer = identity.map(|other| beside(other.image.as_ref()));
        let pointer = pointer.filter(|pointer| pointer.exists() && !is_device);
        let (from, to) = pointer.map_or_else(|| (folder, own.clone()), |from| (from, beside(&image)));
        let first = if to.exists() { format!("delete {} and ", to.display()) } else { String::new() };
        let [from, parent, quoted] = [&*from, folder_of(&to), &to].map(|path| shell(&path.to_string_lossy()));
        let make = if folder_of(&to).exists() { String::new() } else { format!("mkdir -p {parent} && ") };
        return Err(failed(
            &lun.path,
            format!(
                "{reason}, whose persistent reservations it lacks. If this is the same disk, {first}run \
                 `{make}mv -T {from} {quoted}`; if it is another disk, or to do without them, delete {}",
                record.display()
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
    let former = former(&marker);
    marked_beside(own, &marker)
        .try_for_each(|folder| {
            fs::rename(folder.join(&marker), folder.join(&former)).and_then(|()| sync(&folder))
        })
        .and_then(|()| File::create(own.join(&former)))
        .and_then(|_| fs::rename(own.join(&former), own.join(&marker)))
        .and_then(|()| sync(own))
        .map_err(|error| failed(&lun.path, format!("cannot record its `naa` in {}: {error}", own.display())))
}
