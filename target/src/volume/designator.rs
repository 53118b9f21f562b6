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
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::error::PrepareError;
use super::images::ImageError;
use super::lun::PreparedLun;
use super::overlap::{self, OtherState};
use crate::backend::file::HostFileError;
use crate::backend::file::bounded::Call;
use crate::device::ChosenIdentity;
use crate::image::advice::shell;
use crate::image::{Access, Storage};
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

/// The command that gives `image` the state in the directory `from`.
pub(crate) fn move_command(from: &Path, image: &Path, state: &StateLocation) -> String {
    let quoted = |path: &Path| shell(&path.to_string_lossy());
    let flag = match state {
        StateLocation::BesideImage => String::new(),
        StateLocation::Folder(folder) => format!(" --state {}", quoted(&real_name(folder))),
    };
    format!("lunkeep-target image state move {} {}{flag}", quoted(from), quoted(image))
}

fn failed(image: &Path, reason: String) -> PrepareError {
    ImageError::from(HostFileError::Io { path: image.into(), source: io::Error::other(reason) }).into()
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
        Some(OtherState { folder, record })
    };
    neighbours(own, image).into_iter().filter_map(marked).collect()
}

/// Fails if `state` has registrations for `device` under another name, and the LUN would not use them; or
/// if the LUN would use another disk's state.
fn refuse_second_state(device: &Path, state: &StateLocation) -> Result<(), PrepareError> {
    let number =
        |path: &Path| path.metadata().ok().filter(|it| it.file_type().is_block_device()).map(|it| it.rdev());
    let Some(own_number) = number(device) else { return Ok(()) };
    if let Some((folder, name)) = overlap::outdated_alias(device, state) {
        let reason = format!(
            "{name} leads to it too, but the state under that name was used for other storage. If this is the \
             same disk, run `{}`; otherwise correct or remove that link, or serve the other disk first",
            move_command(&real_name(&folder), device, state)
        );
        return Err(failed(device, reason));
    }
    // The other images may be on a file system that hangs.
    let others = LunFolder::others_registered(state, device)?.into_iter();
    let others = Vec::from_iter(
        others.map(|(folder, name)| (Call::start(&name, Storage::default(), number), folder, name)),
    );
    for (call, folder, name) in others {
        if call.wait().ok().flatten() != Some(own_number) {
            continue;
        }
        let own = LunFolder::peek_state(state, device, Access::ReadWrite)?;
        let folder = real_name(&folder);
        if own.is_none_or(|(own, _)| real_name(&own) != folder) {
            let reason = format!(
                "it has other state, with persistent reservations, under the name {}. To use that state, run \
                 `{}`; if that name is a link to the wrong device, correct it; if the state is outdated or \
                 belongs to a disk that is gone, delete {}",
                name.display(),
                move_command(&folder, device, state),
                folder.display()
            );
            return Err(failed(device, reason));
        }
    }
    Ok(())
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
        refuse_second_state(&image, state)?;
    }
    let refuse = |OtherState { folder, record }, reason: &str| {
        let first = match (lun.path.exists(), LunFolder::is_in_use(&folder)) {
            (false, _) => "create it without `naa`, stop the server and ",
            (true, true) => "stop serving the other image and ",
            (true, false) => "",
        };
        let command = move_command(&real_name(&folder), &image, state);
        Err(failed(
            &lun.path,
            format!(
                "{reason}, whose persistent reservations it lacks. If this is the same disk, {first}run \
                 `{command}`, which replaces any state that it has; if it is another disk, or to do without \
                 them, delete {}",
                record.display()
            ),
        ))
    };
    if !lun.read_only
        && lun.path.exists()
        && let Some(other) = overlap::find(&image, state).map_err(|it| failed(&lun.path, it.to_string()))?
    {
        return refuse(other, "its blocks were served with other state");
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
