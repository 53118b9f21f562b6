//! Keeps fenced initiators fenced when a disk is served with a different state directory than before.
//!
//! Initiators treat images with the same configured NAA designator as the same disk, for example after a
//! conversion or a rename. The state directory of the last LUN that used a designator therefore has the
//! marker file `naa-HEX`, and those of earlier LUNs have `naa-HEX.former`. `tgtd` writes `naa-HEX.tgtd` for
//! `serve` to find, but relies on its own index instead, since tgt's default designators repeat between
//! targets.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::error::PrepareError;
use super::images::ImageError;
use super::lun::PreparedLun;
use super::overlap::{self, OtherState};
use super::user_index;
use crate::backend::file::HostFileError;
use crate::device::ChosenIdentity;
use crate::image::Access;
use crate::settings::lun::LunSettings;
use crate::settings::paths::{is_remote, real_name};
use crate::store::files::can_make_files_in;
use crate::store::{LunFolder, StateLocation, StoreError, stat};

fn failed(image: &Path, reason: String) -> PrepareError {
    ImageError::from(HostFileError::Io { path: image.into(), source: io::Error::other(reason) }).into()
}

fn marker(identity: &ChosenIdentity) -> Option<String> {
    identity.naa.as_ref().map(|naa| format!("naa-{naa}"))
}

const FORMER: &str = ".former";
const TGTD: &str = ".tgtd";

/// Lists other LUNs' state directories: the `*.lunkeep` siblings of the state directory `own` and of `image`,
/// following any `moved.json`. Each pointer that cannot be read is an error in the list.
fn neighbours(own: &Path, image: &Path) -> io::Result<Vec<io::Result<PathBuf>>> {
    let folders = overlap::states_beside(own)?.into_iter().chain(overlap::states_beside(image)?);
    let mut seen = BTreeSet::from([own.to_owned()]);
    let states = folders.map(|folder| LunFolder::destination_of(&folder).map_err(io::Error::other));
    Ok(states.filter(|folder| folder.as_ref().map_or(true, |it| seen.insert(it.clone()))).collect())
}

/// Finds earlier LUNs that used the NAA designator configured for `lun`. Returns none if the designator was
/// last used with the state directory of `lun` itself.
fn by_designator(
    lun: &LunSettings,
    state: &StateLocation,
    image: &Path,
    is_tgtd: bool,
) -> io::Result<Vec<OtherState>> {
    let (own, mut found) = (state.folder_of(image), Vec::new());
    let Some(marker) = marker(&lun.identity).filter(|marker| !own.join(marker).exists()) else {
        return Ok(found);
    };
    let suffixes = if is_tgtd { &["", FORMER][..] } else { &["", FORMER, TGTD] };
    let marked = |folder: PathBuf| {
        for record in suffixes.iter().map(|suffix| folder.join(format!("{marker}{suffix}"))) {
            if stat::exists(&record)? {
                return Ok(Some(OtherState::new(folder, record)));
            }
        }
        Ok(None)
    };
    for folder in neighbours(&own, image)? {
        match folder.and_then(marked) {
            // Another LUN's failed storage stops only a disk that has no state yet.
            Err(_) if !LunFolder::may_be_new(state, image) => {}
            other => found.extend(other?),
        }
    }
    Ok(found)
}

/// The path after which the state of `image` is named. Links to a block device are not resolved.
pub(super) fn state_name(image: &Path, is_device: bool) -> PathBuf {
    std::path::absolute(image).ok().filter(|_| is_device).unwrap_or_else(|| real_name(image))
}

/// Fails if initiators would mistake `lun` for an earlier LUN that has persistent reservation registrations,
/// unless `lun` uses that LUN's state. A new, empty disk is allowed.
pub(crate) fn refuse_fenced(
    lun: &LunSettings,
    state: &StateLocation,
    is_tgtd: bool,
) -> Result<(), PrepareError> {
    let refused = |error: io::Error| failed(&lun.path, error.to_string());
    let file = stat::metadata(&lun.path).map_err(refused)?;
    let exists = file.is_some();
    if !exists && lun.from.is_none() {
        return Ok(());
    }
    let is_device = file.is_some_and(|it| !it.is_file());
    let image = state_name(&lun.path, is_device);
    if exists && lun.read_only {
        // Its new state would let a writable LUN pass.
        user_index::refuse_unmounted(&image, state).map_err(refused)?;
    } else if exists && let Err(error) = overlap::refuse(&image, state, None) {
        // Report a missing `--state` first, because the advice would fail without it.
        state.check(&image)?;
        if is_device && *state == StateLocation::BesideImage {
            return Err(StoreError::NeedsStateFolder { image }.into());
        }
        return Err(refused(error));
    }
    let is_same_lun = |folder: &Path| {
        let own = LunFolder::peek(state, &lun.path, Access::ReadOnly).ok().flatten();
        LunFolder::readable_state_in(folder).zip(own).is_some_and(|((_, other), own)| other.naa == own.naa)
    };
    by_designator(lun, state, &image, is_tgtd)
        .map_err(refused)?
        .into_iter()
        .find(|it| LunFolder::registered_in(&it.folder).is_some() && !is_same_lun(&it.folder))
        .map_or(Ok(()), |other| {
            Err(refused(other.refusal("its `naa` belonged to another image", &image, state)))
        })
}

/// Records that `lun` is the most recent user of its blocks, and of the NAA designator in `identity`.
pub(crate) fn record(
    lun: &PreparedLun,
    identity: &ChosenIdentity,
    is_tgtd: bool,
) -> Result<(), PrepareError> {
    // `tgtd` updates its index itself, and so does a LUN that loads its device again.
    if !is_tgtd && !lun.folder.summary().is_indexed() {
        overlap::record(&lun.path, &lun.folder)
            .map_err(|error| failed(&lun.path, format!("cannot index its state: {error}")))?;
        user_index::watch(&lun.folder, lun.folder.identity().image.as_ref());
    }
    let own = lun.folder.path();
    let Some(marker) = marker(identity).filter(|marker| !is_remote(&lun.path) && !own.join(marker).exists())
    else {
        return Ok(());
    };
    let sync = |folder: &Path| File::open(folder)?.sync_all();
    let [former, of_tgtd] = [FORMER, TGTD].map(|suffix| format!("{marker}{suffix}"));
    let (new, outdated) = if is_tgtd { (&of_tgtd, vec![]) } else { (&marker, vec![&former, &of_tgtd]) };
    let unrecorded =
        |error| failed(&lun.path, format!("cannot record its `naa` in {}: {error}", own.display()));
    neighbours(own, &lun.path)
        .map_err(unrecorded)?
        .into_iter()
        .flatten()
        // Skip state directories that are not writable, such as those of another user.
        .filter(|folder| folder.join(&marker).exists() && can_make_files_in(folder).is_ok())
        .try_for_each(|folder| {
            fs::rename(folder.join(&marker), folder.join(&former)).and_then(|()| sync(&folder))
        })
        .and_then(|()| File::create(own.join(new)))
        .map(|_| outdated.iter().for_each(|name| drop(fs::remove_file(own.join(name)))))
        .and_then(|()| sync(own))
        .map_err(unrecorded)
}
