//! Finds reservations that were made for a LUN's blocks under another name: through a loop device or its file,
//! a partition or its disk, or a device that has since been renamed.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::state_index::{Disk, Holder, Index, is_device_link, root, unusable};
use super::user_index;
use crate::backend::file::bounded::Call;
use crate::backend::file::extent;
use crate::image::advice::shell;
use crate::image::{Access, Storage};
use crate::settings::paths::{folder_of, real_name};
use crate::store::claims::ImageId;
use crate::store::{LunFolder, LunIdentity, StateLocation, StoreError, stat};

/// A state directory whose reservations a LUN would not enforce.
pub(crate) struct OtherState {
    pub(crate) folder: PathBuf,
    /// The files or directories that associate `folder` with the LUN. Deleting them lets the LUN be served.
    records: Vec<PathBuf>,
}

impl OtherState {
    pub(crate) fn new(folder: PathBuf, record: PathBuf) -> Self {
        Self { folder, records: vec![record] }
    }

    /// The records, for an error message.
    fn records(&self) -> String {
        Vec::from_iter(self.records.iter().map(|it| it.to_string_lossy())).join(" and ")
    }

    /// The error for an `image` that lacks this state. `reason` says what connects them.
    pub(super) fn refusal(&self, reason: &str, image: &Path, state: &StateLocation) -> io::Error {
        let first = match (image.exists(), LunFolder::is_in_use(&self.folder)) {
            (false, _) => "create it without `naa`, stop the server and ",
            (true, true) => "stop serving the other image and ",
            (true, false) => "",
        };
        let (command, records) = (move_command(&real_name(&self.folder), image, state), self.records());
        let own = LunFolder::peek_state(state, image, Access::ReadWrite).ok().flatten();
        io::Error::other(match own.and_then(|(folder, _)| LunFolder::registered_in(&folder)) {
            Some(own) => format!(
                "{reason}. Both that state and its own, {}, have persistent reservations; reservations.jsonl in \
                 each lists their changes. An initiator that is fenced only in the state that you give up can \
                 write again. To replace its own state, {first}run `{command}`; to keep it, delete {records}",
                own.display()
            ),
            None => format!(
                "{reason}, whose persistent reservations it lacks. If this is the same disk, {first}run \
                 `{command}`, which replaces any state that it has; if it is another disk, or to do without \
                 them, delete {records}"
            ),
        })
    }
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

/// Lists the `*.lunkeep` directories next to `path`.
pub(super) fn states_beside(path: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = stat::entries(folder_of(path))?.into_iter().map(|entry| entry.path());
    Ok(entries.filter(|folder| folder.extension().is_some_and(|end| end == "lunkeep")).collect())
}

/// Searches the directories next to `path` for state with registrations for that file. Unreadable state is
/// skipped if it still has its image.
pub(crate) fn states_of(path: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(id) = stat::metadata(path)?.map(|found| ImageId::of(&found)) else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    for folder in states_beside(path)? {
        match LunFolder::has_registrations_of(&folder, id) {
            Ok(true) => found.push(folder),
            Err(error) if folder.with_extension("").symlink_metadata().is_err() => {
                return Err(io::Error::other(error));
            }
            _ => {}
        }
    }
    Ok(found)
}

fn device_number(path: &Path) -> io::Result<Option<u64>> {
    Ok(stat::metadata(path)?.filter(|it| it.file_type().is_block_device()).map(|it| it.rdev()))
}

/// The file behind `path`, if that is a loop device or one of its partitions.
pub(super) fn backing_file(path: &Path) -> io::Result<Option<PathBuf>> {
    device_number(path)?.map_or(Ok(None), |_| Ok(extent::identify(path)?.and_then(|it| it.file)))
}

/// Whether `device` has the same ID as another present disk, which was served as `name`.
fn has_duplicate_id(device: &Path, name: &Path) -> bool {
    !is_device_link(name) && extent::have_duplicate_id(device, name)
}

/// Whether `device` only shares its ID with the disk of the LUN `other`. Both disks must be present, and
/// have their own state directories: a new device may well be a second path.
fn is_separate_disk(device: &Path, state: &StateLocation, other: &Holder) -> bool {
    let has_own_state = |own: Option<LunIdentity>| match own {
        Some(own) => own.naa != other.naa && !LunFolder::may_be_new(state, device),
        None => state.folder_of(device).is_dir(),
    };
    user_index::image_of(other).is_some_and(|disk| has_duplicate_id(device, &disk))
        && LunFolder::peek(state, device, Access::ReadWrite).is_ok_and(has_own_state)
}

/// Fails if `device` is new, and has the ID of the disk whose state is in `other`. The usual advice, to
/// delete the index entry, would leave that disk unprotected.
fn refuse_duplicate_id(device: &Path, state: &StateLocation, other: &Path) -> io::Result<()> {
    let own = state.folder_of(device);
    let disk = LunFolder::readable_state_in(other).map(|(_, identity)| identity.image);
    let quoted = shell(&real_name(&own).to_string_lossy());
    let first = if own.exists() {
        format!("delete {quoted}, the state of a read-only LUN, and ")
    } else {
        String::new()
    };
    match disk.filter(|disk| has_duplicate_id(device, disk.as_ref()) && LunFolder::may_be_new(state, device))
    {
        None => Ok(()),
        Some(disk) => Err(io::Error::other(format!(
            "it has the same WWID as {disk}, which has persistent reservations. If this is the same disk, \
             run `{}`; if it is another disk, {first}run `mkdir -p {quoted}`",
            move_command(&real_name(other), device, state)
        ))),
    }
}

/// Lists the entries of all indexes for the blocks of `image`.
pub(super) fn holders(image: &Path, state: &StateLocation) -> io::Result<Vec<Holder>> {
    let mut holders = Vec::new();
    if let Some(root) = root()
        && stat::is_dir(&root).map_err(unusable)?
    {
        holders =
            Index { root: &root, name: &Disk::find(&root, image)?.extent }.holders().map_err(unusable)?;
    }
    if let StateLocation::Folder(folder) = state
        && stat::is_dir(&folder.join("index"))?
    {
        let root = real_name(folder);
        holders.extend(Index { root: &root, name: &Disk::find(&root, image)?.extent }.holders()?);
    }
    holders.extend(user_index::holders(image)?);
    holders.retain(|it| !is_separate_disk(image, state, it));
    // The advice must name the device's own state, not that of a disk with the same ID.
    holders
        .sort_by_cached_key(|it| user_index::image_of(it).is_some_and(|disk| has_duplicate_id(image, &disk)));
    Ok(holders)
}

/// Removes the index entries that tie `image` to the states in `replaced`, which the operator has given up.
#[cfg(feature = "cli")]
pub(crate) fn forget(image: &Path, state: &StateLocation, replaced: &[PathBuf]) {
    let is_replaced = |folder: &Path| replaced.iter().any(|it| real_name(it) == real_name(folder));
    for holder in holders(image, state).iter().flatten() {
        if holder.state.as_ref().is_some_and(|(folder, _)| is_replaced(folder)) {
            // After a failure, the next start names the entry.
            drop(fs::remove_file(&holder.link));
        }
    }
}

/// Lists the states of `holders`, and those of a loop device's file.
fn candidates(holders: &[Holder], image: &Path, state: &StateLocation) -> io::Result<Vec<OtherState>> {
    let mut found = Vec::<OtherState>::new();
    for holder in holders {
        if let Some(error) = &holder.error {
            let link = holder.link.display();
            return Err(io::Error::other(format!("{error}. To do without its reservations, delete {link}")));
        }
        let folder = match &holder.state {
            Some((folder, _)) => folder.clone(),
            None if holder.is_unavailable() => holder.folder.clone(),
            None => continue,
        };
        match found.iter_mut().find(|it| it.folder == folder) {
            Some(known) if known.records.contains(&holder.link) => {}
            Some(known) => known.records.push(holder.link.clone()),
            None => found.push(OtherState::new(folder, holder.link.clone())),
        }
    }
    // A file whose state was moved to its loop device is not a copy of that device.
    let beside = StateLocation::BesideImage.folder_of(image);
    let owner = LunFolder::readable_state_in(&beside).map(|(_, identity)| PathBuf::from(identity.image));
    if owner.and_then(|owner| backing_file(&owner).ok()?).is_some_and(|file| file == image) {
        found.push(OtherState::new(beside.clone(), beside));
    }
    if let Some(file) = backing_file(image)? {
        let named =
            [&StateLocation::BesideImage, state].map(|location| location.folder_of(extent::last_name(&file)));
        let folders =
            named.into_iter().filter(|folder| stat::is_dir(folder).unwrap_or(true)).chain(states_of(&file)?);
        found.extend(folders.map(|folder| OtherState::new(folder.clone(), folder)));
    }
    Ok(found)
}

/// Fails if the blocks of `image` may have a fence that its own state lacks. Every file or device that a LUN
/// opens for writing must pass this. `enforced` is the canonical path of that LUN's state, if it is open.
pub(crate) fn refuse(image: &Path, state: &StateLocation, enforced: Option<&Path>) -> io::Result<()> {
    user_index::require(image)?;
    refuse_second_state(image, state)?;
    match find(image, state, enforced)? {
        Some(other) => Err(other.refusal("its blocks were served with other state", image, state)),
        None => user_index::refuse_unmounted(image, state),
    }
}

/// Finds state with registrations for the blocks of `image`, which the image's own state does not include.
///
/// # Errors
/// Fails if an index is unreadable, or a state for these blocks is unavailable or outdated.
fn find(image: &Path, state: &StateLocation, enforced: Option<&Path>) -> io::Result<Option<OtherState>> {
    let holders = holders(image, state)?;
    for OtherState { folder: start, records } in candidates(&holders, image, state)? {
        LunFolder::check_readable(&start).map_err(io::Error::other)?;
        let unavailable = LunFolder::unavailable_in(&start);
        let Some(folder) = unavailable.clone().or_else(|| LunFolder::registered_in(&start)) else { continue };
        // An error in the image's own state is reported when it is opened.
        let own = LunFolder::peek_state(state, image, Access::ReadOnly).ok().flatten();
        let own = own.map(|(folder, _)| folder);
        let is_own = real_name(own.as_ref().unwrap_or(&state.folder_of(image))) == real_name(&folder);
        // Only a pointer in the state's former directory shows that a device's own state is missing.
        let is_missing = || unavailable.is_some() && folder != start && LunFolder::may_be_new(state, image);
        if is_own && !is_missing() || enforced == Some(&real_name(&folder)) {
            continue;
        }
        if own.map_or(Ok(false), |own| LunFolder::supersedes(&own, &start)).map_err(io::Error::other)? {
            continue;
        }
        return match unavailable {
            Some(_) => Err(state_unavailable("it", &OtherState { folder, records }, image, state)),
            None => refuse_duplicate_id(image, state, &folder).map(|()| Some(OtherState { folder, records })),
        };
    }
    user_index::check(&holders, image, state).map(|()| None)
}

/// The error for an `image` that may need the state `other`, which has no usable identity. `disk` is the
/// subject of the message.
pub(crate) fn state_unavailable(
    disk: &str,
    other: &OtherState,
    image: &Path,
    state: &StateLocation,
) -> io::Error {
    let folder = &other.folder;
    let problem = match folder.try_exists() {
        Ok(false) => format!(
            "which is missing. Mount it or put it back; if it is elsewhere now, run `{}`",
            move_command("THAT-DIRECTORY".as_ref(), image, state)
        ),
        _ => "whose identity.json is missing, damaged or another LUN's. Restore the state".into(),
    };
    io::Error::other(format!(
        "{disk} may have persistent reservations in {}, {problem}; or to do without them, delete {}",
        folder.display(),
        other.records()
    ))
}

/// If `folder` is the state of a block device with a unique ID, adds it to the index of its state directory.
pub(super) fn record(image: &Path, folder: &LunFolder) -> io::Result<()> {
    // A device's state is `ROOT/luns/NAME`, unless it has been moved out of there while it was served.
    let path = folder.moved_path()().unwrap_or_else(|| folder.path().into());
    let is_indexed =
        folder.is_authoritative() && folder_of(&path).ends_with("luns") && device_number(image)?.is_some();
    let Some(root) = path.ancestors().nth(2).filter(|_| is_indexed) else { return Ok(()) };
    let disk = Disk::find(root, image)?;
    if !disk.is_identified {
        return Ok(());
    }
    let (index, naa) = (Index { root, name: &disk.extent }, folder.identity().naa);
    // A leftover entry can only cause a refusal, which names it.
    let former = index.other_extents(naa).unwrap_or_default();
    if LunFolder::registered_in(&path).is_none() {
        // Later registrations do not concern the storage that the LUN has left.
        former.iter().try_for_each(fs::remove_file)?;
    } else if !former.is_empty() && !index.contains(naa) {
        tracing::warn!(
            image = %image.display(),
            "its persistent reservations were made for other storage; clearing them also unfences that storage"
        );
    }
    index.add(naa, &path)
}

/// Fails if `state` has registrations for `device` under another name, and the LUN would not use them; or
/// if the LUN would use another disk's state.
fn refuse_second_state(device: &Path, state: &StateLocation) -> io::Result<()> {
    let Some(own_number) = device_number(device)? else { return Ok(()) };
    if let Some((folder, name)) = outdated_alias(device, state)? {
        let reason = format!(
            "{name} leads to it too, but the state under that name was used for other storage. If this is \
             the same disk, run `{}`; otherwise correct or remove that link, or serve the other disk \
             first; if that disk is gone, delete {}",
            move_command(&real_name(&folder), device, state),
            real_name(&folder).display()
        );
        return Err(io::Error::other(reason));
    }
    // Names outside `/dev` may be on a file system that hangs, so they are resolved with a timeout.
    let number = |name: &Path| device_number(name).ok()?;
    let may_be_alias = |name: &Path| !name.starts_with("/dev") || number(name) == Some(own_number);
    let others =
        LunFolder::others_registered(state, device, may_be_alias).map_err(io::Error::other)?.into_iter();
    let others = Vec::from_iter(
        others.map(|(folder, name)| (Call::start(&name, Storage::default(), number), folder, name)),
    );
    for (call, folder, name) in others {
        if call.wait().ok().flatten() != Some(own_number) {
            continue;
        }
        let own = LunFolder::peek_state(state, device, Access::ReadWrite).map_err(io::Error::other)?;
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
            return Err(io::Error::other(reason));
        }
    }
    Ok(())
}

/// Finds state that `device` would adopt from another of its names, although it was used for other storage.
/// Returns its directory and that name.
fn outdated_alias(device: &Path, state: &StateLocation) -> io::Result<Option<(PathBuf, String)>> {
    let StateLocation::Folder(root) = state else { return Ok(None) };
    let (folder, identity) = match LunFolder::peek_state(state, device, Access::ReadWrite) {
        Ok(Some((folder, identity))) if Path::new(&identity.image) != device => (folder, identity),
        Err(error @ StoreError::Host { .. }) => return Err(io::Error::other(error)),
        _ => return Ok(None),
    };
    let index = Index { root, name: &Disk::find(root, device)?.extent };
    let is_outdated = !index.contains(identity.naa) && !index.other_extents(identity.naa)?.is_empty();
    Ok(is_outdated.then_some((folder, identity.image)))
}
