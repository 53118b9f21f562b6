//! Keeps fenced initiators fenced when a disk is served with a different state directory than before.
//!
//! Initiators treat images with the same configured NAA designator as the same disk, for example after a
//! conversion or a rename. The state directory of the last LUN that used a designator therefore has the
//! marker file `naa-HEX`, and those of earlier LUNs have `naa-HEX.former`. `tgtd` writes `naa-HEX.tgtd` for
//! `serve` to find, but relies on its own index instead, since tgt's default designators repeat between
//! targets.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::error::PrepareError;
use super::lun::PreparedLun;
use super::overlap::{self, OtherState, failed, move_command};
use super::user_index;
use crate::device::ChosenIdentity;
use crate::image::Access;
use crate::settings::lun::LunSettings;
use crate::settings::paths::{folder_of, is_remote, real_name};
use crate::store::files::can_make_files_in;
use crate::store::{LunFolder, StateLocation};

fn marker(identity: &ChosenIdentity) -> Option<String> {
    identity.naa.as_ref().map(|naa| format!("naa-{naa}"))
}

const FORMER: &str = ".former";
const TGTD: &str = ".tgtd";

/// Lists other LUNs' state directories: the `*.lunkeep` siblings of the state directory `own` and of `image`,
/// following any `moved.json`.
fn neighbours(own: &Path, image: &Path) -> Vec<PathBuf> {
    let states_in = |folder: &Path| {
        let entries = folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        entries.filter(|path| path.extension().is_some_and(|extension| extension == "lunkeep"))
    };
    let folders = states_in(folder_of(own)).chain(states_in(folder_of(image)));
    let mut seen = BTreeSet::from([own.to_owned()]);
    let states = folders.map(|folder| LunFolder::pointer_in(&folder).unwrap_or(folder));
    states.filter(|folder| seen.insert(folder.clone())).collect()
}

/// Finds earlier LUNs that used the NAA designator configured for `lun`. Returns none if the designator was
/// last used with `own`, the state directory of `lun` itself.
fn by_designator(lun: &LunSettings, own: &Path, image: &Path, is_tgtd: bool) -> Vec<OtherState> {
    let Some(marker) = marker(&lun.identity).filter(|marker| !own.join(marker).exists()) else {
        return Vec::new();
    };
    let suffixes = if is_tgtd { &["", FORMER][..] } else { &["", FORMER, TGTD] };
    let marked = |folder: PathBuf| {
        let mut records = suffixes.iter().map(|suffix| folder.join(format!("{marker}{suffix}")));
        let record = records.find(|record| record.exists())?;
        Some(OtherState::new(folder, record))
    };
    neighbours(own, image).into_iter().filter_map(marked).collect()
}

/// Fails if initiators would mistake `lun` for an earlier LUN that has persistent reservation registrations,
/// unless `lun` uses that LUN's state. A new, empty disk is allowed.
pub(crate) fn refuse_fenced(
    lun: &LunSettings,
    state: &StateLocation,
    is_tgtd: bool,
) -> Result<(), PrepareError> {
    if !lun.path.exists() && lun.from.is_none() {
        return Ok(());
    }
    // A block device's state directory is named after the configured path, without resolving links.
    let is_device = lun.path.exists() && !lun.path.is_file();
    let given = std::path::absolute(&lun.path).ok().filter(|_| is_device);
    let image = given.unwrap_or_else(|| real_name(&lun.path));
    if is_device && !lun.read_only {
        overlap::refuse_second_state(&image, state)?;
    }
    let refuse = |other: OtherState, reason: &str| {
        let first = match (lun.path.exists(), LunFolder::is_in_use(&other.folder)) {
            (false, _) => "create it without `naa`, stop the server and ",
            (true, true) => "stop serving the other image and ",
            (true, false) => "",
        };
        let command = move_command(&real_name(&other.folder), &image, state);
        let own = LunFolder::peek_state(state, &image, Access::ReadWrite).ok().flatten();
        if let Some(own) = own.and_then(|(folder, _)| LunFolder::registered_in(&folder)) {
            let text = format!(
                "{reason}. Both that state and its own, {}, have persistent reservations; reservations.jsonl in \
                 each lists their changes. An initiator that is fenced only in the state that you give up can \
                 write again. To replace its own state, {first}run `{command}`; to keep it, delete {}",
                own.display(),
                other.records()
            );
            return Err(failed(&lun.path, text));
        }
        Err(failed(
            &lun.path,
            format!(
                "{reason}, whose persistent reservations it lacks. If this is the same disk, {first}run \
                 `{command}`, which replaces any state that it has; if it is another disk, or to do without \
                 them, delete {}",
                other.records()
            ),
        ))
    };
    // Opening the LUN reports a missing `--state`, without which the advice below would fail.
    if !lun.read_only
        && lun.path.exists()
        && !(*state == StateLocation::BesideImage && user_index::lacks_pointer(&image))
        && let Some(other) = overlap::find(&image, state).map_err(|it| failed(&lun.path, it.to_string()))?
    {
        return refuse(other, "its blocks were served with other state");
    }
    // A read-only LUN is refused too, since its new state would let a writable one pass.
    if lun.path.exists() {
        user_index::refuse_unmounted(&image, state).map_err(|it| failed(&lun.path, it.to_string()))?;
    }
    let is_same_lun = |folder: &Path| {
        let own = LunFolder::peek(state, &lun.path, Access::ReadOnly).ok().flatten();
        LunFolder::readable_state_in(folder).zip(own).is_some_and(|((_, other), own)| other.naa == own.naa)
    };
    by_designator(lun, &state.folder_of(&image), &image, is_tgtd)
        .into_iter()
        .find(|it| LunFolder::registered_in(&it.folder).is_some() && !is_same_lun(&it.folder))
        .map_or(Ok(()), |other| refuse(other, "its `naa` belonged to another image"))
}

/// Records that `lun` is the most recent user of its blocks, and of the NAA designator in `identity`.
pub(crate) fn record(
    lun: &PreparedLun,
    identity: &ChosenIdentity,
    is_tgtd: bool,
) -> Result<(), PrepareError> {
    // `tgtd` updates its index itself.
    if !is_tgtd {
        overlap::record(&lun.path, &lun.folder)
            .map_err(|error| failed(&lun.path, format!("cannot index its state: {error}")))?;
        user_index::watch(&lun.folder);
    }
    let own = lun.folder.path();
    let Some(marker) = marker(identity).filter(|marker| !is_remote(&lun.path) && !own.join(marker).exists())
    else {
        return Ok(());
    };
    let sync = |folder: &Path| File::open(folder)?.sync_all();
    let [former, of_tgtd] = [FORMER, TGTD].map(|suffix| format!("{marker}{suffix}"));
    let (new, outdated) = if is_tgtd { (&of_tgtd, vec![]) } else { (&marker, vec![&former, &of_tgtd]) };
    neighbours(own, &lun.path)
        .into_iter()
        // Skip state directories that are not writable, such as those of another user.
        .filter(|folder| folder.join(&marker).exists() && can_make_files_in(folder).is_ok())
        .try_for_each(|folder| {
            fs::rename(folder.join(&marker), folder.join(&former)).and_then(|()| sync(&folder))
        })
        .and_then(|()| File::create(own.join(new)))
        .map(|_| outdated.iter().for_each(|name| drop(fs::remove_file(own.join(name)))))
        .and_then(|()| sync(own))
        .map_err(|error| failed(&lun.path, format!("cannot record its `naa` in {}: {error}", own.display())))
}
