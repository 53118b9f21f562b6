//! Refuses an image that has registrations and would be served without them, because it was separated from
//! its state. Fenced initiators could otherwise write to it.
//!
//! The served file [records](served_as) that it has registrations, so it is refused whatever has become of
//! the state. Any other file, such as one that was moved to another file system, is refused only if a search
//! finds the state, or if its present state contradicts the record. A file that has taken the old name
//! continues the LUN, as a restored backup must.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::dependents::{Dependents, DependentsError};
use super::images::ImageError;
use super::overlap::{OtherState, backing_file, holders, move_command};
#[cfg(feature = "cli")]
use super::user_index;
use crate::backend::file::host_file::served_as::{self, Bearer, ServedAs};
use crate::backend::file::{HostFileError, host_children};
use crate::image::advice::shell;
use crate::image::{Access, Format};
use crate::settings::paths::{folder_of, real_name};
use crate::store::claims::ImageId;
use crate::store::lun_folder::copies::forget_command;
use crate::store::reservations::deletable_record;
use crate::store::{LunFolder, LunIdentity, Naa, StateLocation, StoreError, stat};

/// The most symbolic links that Linux follows in one path (`path_resolution(7)`).
const LINKS_MAX: usize = 40;

/// State with registrations that an image has left behind.
struct FormerState {
    /// The directory through which it was found, which may hold only a pointer.
    start: PathBuf,
    folder: PathBuf,
    identity: LunIdentity,
}

impl FormerState {
    fn find(start: PathBuf, is_own: impl Fn(&LunIdentity) -> bool) -> io::Result<Option<Self>> {
        let state = match LunFolder::state_in(&start) {
            Err(error) if error.failed_path().is_some() => return Err(io::Error::other(error)),
            state => state.ok().flatten().filter(|(_, identity)| is_own(identity)),
        };
        Ok(state.map(|(folder, identity)| Self { start, folder, identity }).filter(Self::has_registrations))
    }

    fn has_registrations(&self) -> bool {
        LunFolder::registered_in(&self.folder).is_some()
    }
}

/// An image that is about to be served writable.
struct Image<'a> {
    /// Its canonical path.
    path: PathBuf,
    file: Metadata,
    state: &'a StateLocation,
    served: Option<(ServedAs, Bearer)>,
    /// The state that it has at its present path.
    own: Result<Option<(PathBuf, LunIdentity)>, StoreError>,
}

/// Checks that `image` may be served writable with the state that it has at its present path.
pub(crate) fn refuse(image: &Path, state: &StateLocation) -> Result<(), ImageError> {
    let failed = |source| ImageError::from(HostFileError::Io { path: image.into(), source });
    let Some(found) = Image::inspect(image, state).map_err(failed)? else {
        return refuse_loop_device(image, state).map_err(failed);
    };
    found
        .refusal()
        .or_else(|| found.refusal_to_move())
        .map_or_else(|| found.refuse_links(image, None), |text| Err(io::Error::other(text)))
        .map_err(failed)
}

/// Fails if the file behind `device` was separated from its registrations, and the device lacks them too.
fn refuse_loop_device(device: &Path, state: &StateLocation) -> io::Result<()> {
    let Some(path) = backing_file(device)? else { return Ok(()) };
    let Some(file) = Image::inspect(&path, state)? else { return Ok(()) };
    let Some((served, bearer)) = file.served.as_ref().filter(|(it, _)| it.has_registrations) else {
        return Ok(());
    };
    // An error in the device's own state is reported when it is opened.
    if let Ok(Some((folder, own))) = LunFolder::peek_state(state, device, Access::ReadWrite) {
        let is_newer = if own.naa == served.naa {
            served.is_current(&folder).map_err(io::Error::other)?
        } else {
            // Serving a device leaves the attribute as it is. The file cannot have been served since if it is
            // still marked as a copy, or if the device has registrations for these blocks.
            (*bearer == Bearer::Copy || LunFolder::registered_in(&folder).is_some())
                && holders(device, state)?.iter().any(|it| it.naa == own.naa)
        };
        if is_newer {
            return Ok(());
        }
    }
    let (missing, former) = (file.missing_state().map_err(io::Error::other)?, file.former_state()?);
    if missing.is_none() && former.is_none() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "its file {} has persistent reservations under the name {}{}{}",
        path.display(),
        served.path.display(),
        file.advice_to_keep(former.as_ref(), missing, &std::path::absolute(device)?),
        file.advice_to_discard(former.as_ref(), missing.is_some())
    )))
}

/// The part of [`refuse`] that concerns the links in `image`, for a medium of the open LUN `naa`.
pub(super) fn refuse_links(image: &Path, state: &StateLocation, naa: Naa) -> Result<(), ImageError> {
    Image::inspect(image, state)
        .and_then(|found| found.map_or(Ok(()), |found| found.refuse_links(image, Some(naa))))
        .map_err(|source| HostFileError::Io { path: image.into(), source }.into())
}

/// Whether `image` is the file that the LUN `naa` has served as `name`, and no other file has that name now.
pub(super) fn has_moved(image: &Path, name: &Path, naa: Naa) -> bool {
    matches!(served_as::read(image), Ok(Some((served, Bearer::Original))) if served.naa == naa)
        && image.metadata().and_then(|file| is_vacated(name, &file)).unwrap_or(false)
}

/// Refuses to give `image` the state in `from` if that image, the state's own image or the user's index shows
/// it to be outdated.
#[cfg(feature = "cli")]
pub(crate) fn refuse_outdated(image: &Path, from: &Path) -> Result<(), String> {
    if from.is_file() {
        // The transfer reports this.
        return Ok(());
    }
    let Some((folder, identity)) = LunFolder::state_in(from).map_err(|e| e.to_string())? else {
        return Ok(());
    };
    // The path in the identity is outdated if a directory has been renamed.
    for image in [image, identity.image.as_ref(), &from.with_extension("")] {
        let served = served_as::read(image).map_err(|error| {
            format!(
                "cannot check whether {} has a newer fence: {error}. If that file is lost, remove it or unmount its \
                 file system",
                image.display()
            )
        })?;
        if let Some((served, _)) = served
            && is_outdated(&folder, &identity, &served).map_err(|e| e.to_string())?
        {
            return Err(format!(
                "{} is out of date: {} has been served with a newer copy, which may have a fence{}. To use it anyway, \
                 first run `{}`",
                folder.display(),
                image.display(),
                gap_note(&folder, &served),
                forget_command(image)
            ));
        }
    }
    // Only state below `--state` can depend on the index.
    let original = folder_of(&real_name(from)).ends_with("luns").then_some(identity.image.as_ref());
    original.into_iter().chain([image]).try_for_each(user_index::require).map_err(|e| e.to_string())?;
    user_index::refuse_outdated(&folder, identity.naa).map_err(|e| e.to_string())
}

fn is_outdated(folder: &Path, identity: &LunIdentity, served: &ServedAs) -> Result<bool, StoreError> {
    Ok(identity.naa == served.naa && !served.is_current(folder)?)
}

/// Qualifies the claim that the state in `folder` is outdated, if only the proof of the opposite is missing.
fn gap_note(folder: &Path, served: &ServedAs) -> &'static str {
    match LunFolder::has_revision(folder, served.naa, served.revision) {
        Ok(None) => " (unless no other copy was ever served: its file \"revisions\" is incomplete)",
        _ => "",
    }
}

impl<'a> Image<'a> {
    /// Returns `None` if `image` is no regular file.
    fn inspect(image: &Path, state: &'a StateLocation) -> io::Result<Option<Self>> {
        let Some(file) = stat::metadata(image)?.filter(Metadata::is_file) else { return Ok(None) };
        let path = real_name(image);
        let (served, own) = (served_as::read(&path)?, LunFolder::peek_state(state, &path, Access::ReadWrite));
        Ok(Some(Self { path, file, state, served, own }))
    }

    fn refusal(&self) -> Option<String> {
        if let Err(error @ StoreError::Copied { folder, aside, original, .. }) = &self.own
            && !self.has_foreign_copy()
        {
            let Some((state, _)) =
                LunFolder::readable_state_in(folder).filter(|_| LunFolder::is_transferred(folder))
            else {
                return Some(self.advice_to_replace(original).unwrap_or_default() + &error.to_string());
            };
            return Some(format!(
                "its identity and reservations were moved to {}, whose data may be newer. Serve that image, and repeat \
                 `image state move` if it has failed. To serve this one as another disk, rename {} to {}. To move \
                 them back, run `{}`",
                original.display(),
                folder.display(),
                aside.display(),
                move_command(&state, &self.path, self.state)
            ));
        }
        let (missing, former) = match (self.missing_state().map_err(io::Error::other), self.former_state()) {
            (Ok(missing), Ok(former)) => (missing, former),
            (Err(error), _) | (_, Err(error)) => return Some(error.to_string()),
        };
        if missing.is_none() && former.is_none() {
            self.warn_if_discarded();
        }
        let name = match (&former, missing, &self.own) {
            (Some(former), ..) => Path::new(&former.identity.image),
            (None, Some(_), Err(error)) if !self.has_foreign_copy() => return Some(error.to_string()),
            (None, missing, _) => &missing?.path,
        };
        let mut text = format!("it has persistent reservations under the name {}", name.display());
        let has_copy = missing.is_some_and(|served| self.own().is_some_and(|own| own.naa == served.naa));
        if has_copy {
            text += ", and its present state is an outdated copy";
            if let (Some(served), Ok(Some((folder, _)))) = (missing, &self.own) {
                text += gap_note(folder, served);
            }
            if matches!(self.served, Some((_, Bearer::Copy))) {
                text += ". The file is a copy too, and may lack data; if the original still exists, put it back \
                         with its state";
            }
        } else if name == self.path && self.has_state() {
            text += match self.own {
                Ok(None) => ", and identity.json is missing from its present state",
                _ => ", and its present state has another identity",
            };
        }
        let children = self.children();
        text += &match &children {
            Some(children) => {
                format!(", and {children}. Serve it read-only (`ro`) or serve a clone (`from=`)")
            }
            None => self.advice_to_keep(former.as_ref(), missing, &self.path),
        };
        if has_copy {
            if let Ok(Some((folder, _))) = &self.own
                && let Some(record) = deletable_record(folder)
            {
                text += &format!(
                    ". If they are lost, delete {}, which refuses all I/O until an initiator replaces the lost \
                     reservations",
                    record.display()
                );
            }
            let forget = forget_command(&self.path);
            return Some(
                text + &format!(". To use the copy, which enforces only its own fences, run `{forget}`"),
            );
        }
        // The children may still need the state.
        let former = former.filter(|_| children.is_none());
        Some(text + &self.advice_to_discard(former.as_ref(), missing.is_some()))
    }

    /// Fails if a link on the way from `name` to this file has replaced an image with registrations. A plain
    /// copy of that image has no attribute.
    fn refuse_links(&self, name: &Path, enforced: Option<Naa>) -> io::Result<()> {
        for link in links_from(name)? {
            let is_replaced = |it: &LunIdentity| {
                Path::new(&it.image) == link
                    && enforced != Some(it.naa)
                    && self.own().is_none_or(|own| own.naa != it.naa)
            };
            for start in [&StateLocation::BesideImage, self.state].map(|it| it.folder_of(&link)) {
                if let Some(FormerState { folder, .. }) = FormerState::find(start, is_replaced)? {
                    let reason = "this link has replaced an image with other state";
                    return Err(
                        OtherState::new(folder.clone(), folder).refusal(reason, &self.path, self.state)
                    );
                }
            }
        }
        Ok(())
    }

    /// The state is about to be moved to its configured directory, which may hold another copy.
    fn refusal_to_move(&self) -> Option<String> {
        let (source, identity) = self.own.as_ref().ok()?.as_ref()?;
        let destination = self.state.folder_of(&self.path);
        Some(LunFolder::check_copies(source, &destination, identity.naa, &self.path).err()?.to_string())
    }

    fn own(&self) -> Option<&LunIdentity> {
        Some(&self.own.as_ref().ok()?.as_ref()?.1)
    }

    /// Whether the image has state other than what a reader or a failed start leaves.
    fn has_state(&self) -> bool {
        match &self.own {
            Ok(Some((folder, own))) => {
                !is_of(own, &self.file)
                    || LunFolder::was_served_writable(folder)
                    || LunFolder::summary_in(folder, own.naa).map_or(true, |it| it.is_lost)
            }
            Ok(None) => [&StateLocation::BesideImage, self.state]
                .iter()
                .any(|it| LunFolder::was_served_writable(&it.folder_of(&self.path))),
            Err(_) => self.has_foreign_copy(),
        }
    }

    /// Whether a copy of another LUN's state has replaced the one in which the image has registrations.
    fn has_foreign_copy(&self) -> bool {
        let (Err(StoreError::Copied { folder, .. }), Some((served, _))) = (&self.own, &self.served) else {
            return false;
        };
        served.has_registrations
            && served.path == self.path
            && LunFolder::readable_state_in(folder).is_some_and(|(_, other)| other.naa != served.naa)
    }

    fn warn_if_discarded(&self) {
        if let (Some((served, _)), Ok(_)) = (&self.served, &self.own)
            && served.has_registrations
            && self.own().is_none_or(|own| own.naa != served.naa)
            && is_vacated(&served.path, &self.file).unwrap_or(true)
        {
            tracing::warn!(image = %self.path.display(), "its state is gone, so serving it discards its reservations");
        }
    }

    /// The LUN whose registrations the file records, unless its own state is the newest state of that LUN.
    fn missing_state(&self) -> Result<Option<&ServedAs>, StoreError> {
        let Some((served, bearer)) = &self.served else { return Ok(None) };
        let is_in_order = match &self.own {
            Ok(Some((folder, own))) if own.naa == served.naa => served.is_current(folder)?,
            // The state may be readable again when the LUN opens it.
            Err(StoreError::Host { .. }) => false,
            _ if *bearer == Bearer::Copy && served.path != self.path => true,
            // Deleting the state of an image that stays in place discards it on purpose.
            _ => served.path == self.path && !self.has_state(),
        };
        Ok((served.has_registrations && !is_in_order).then_some(served))
    }

    /// Finds the state that the file had under a name that no other file has taken.
    fn former_state(&self) -> io::Result<Option<FormerState>> {
        let Self { path: image, file, state, .. } = self;
        let own = self.own().map(|own| own.naa);
        if let Some((served, bearer)) = self.served.as_ref().filter(|(it, _)| own != Some(it.naa)) {
            match self.recorded_state(served, *bearer) {
                Ok(Some(former)) => return Ok(Some(former)),
                // The original is refused whether or not its state is found.
                Err(error) if served.has_registrations && *bearer == Bearer::Copy => {
                    return Err(io::Error::other(format!(
                        "it may have persistent reservations under the name {}: {error}. To do without them, \
                         run `{}`",
                        served.path.display(),
                        forget_command(image)
                    )));
                }
                _ => {}
            }
        }
        if !LunFolder::may_be_new(state, image) {
            return Ok(None);
        }
        // Earlier releases, and some file systems, leave no attribute.
        self.left_in(vacated_states(image, file.ino())?, |it| is_of(it, file) && own != Some(it.naa))
    }

    /// Searches for the state of the LUN that the file's attribute describes.
    fn recorded_state(&self, served: &ServedAs, bearer: Bearer) -> io::Result<Option<FormerState>> {
        let (Self { path: image, file, state, .. }, name) = (self, &served.path);
        if !is_vacated(name, file)? {
            return Ok(None);
        }
        // A snapshot replaces the image file, so the inode number in its state may be outdated.
        let of_file = |it: &LunIdentity| {
            self.own().is_none_or(|own| own.naa != it.naa)
                && (is_of(it, file) || bearer == Bearer::Original && it.naa == served.naa)
        };
        let of_name = |it: &LunIdentity| it.naa == served.naa && Path::new(&it.image) == name;
        let searches: [&dyn Fn() -> _; _] = [
            &|| self.left_in([StateLocation::BesideImage.folder_of(name)], of_name),
            // If that directory is gone, it may have moved with the original of which `file` is a copy.
            &|| self.left_in([state.folder_of(name)], of_file),
            &|| self.left_in(vacated_states(name, file.ino())?, of_file),
            &|| self.left_in(vacated_states(image, file.ino())?, of_name),
        ];
        searches.iter().find_map(|search| search().transpose()).transpose()
    }

    /// The first state that one of `starts` leads to, that `is_own` accepts and that no other file has now.
    fn left_in(
        &self,
        starts: impl IntoIterator<Item = PathBuf>,
        is_own: impl Fn(&LunIdentity) -> bool,
    ) -> io::Result<Option<FormerState>> {
        for start in starts {
            if let Some(former) = FormerState::find(start, &is_own)?
                && self.has_left(&former)?
            {
                return Ok(Some(former));
            }
        }
        Ok(None)
    }

    /// Whether the state is current, and no other file has it now.
    fn has_left(&self, FormerState { start, folder, identity }: &FormerState) -> io::Result<bool> {
        let is_outdated = self.served.as_ref().is_some_and(|(served, bearer)| {
            *bearer == Bearer::Original && is_outdated(folder, identity, served).unwrap_or(false)
        });
        Ok(!is_outdated
            && (is_of(identity, &self.file)
                || !LunFolder::is_transferred(start) && is_vacated(identity.image.as_ref(), &self.file)?))
    }

    /// The images that are based on this one. A snapshot keeps the attribute, but must not get the state.
    fn children(&self) -> Option<DependentsError> {
        [Format::Vhdx, Format::Vhd].into_iter().find_map(|format| {
            let id = host_children::identity_at(&self.path, format).ok()?;
            let found = Dependents::default().protect_children(&self.path, format, id, &[]).err();
            found.filter(|found| matches!(found, DependentsError::Children(_)))
        })
    }

    /// For an image that was copied with its state: how to keep the reservations of its `original`.
    fn advice_to_replace(&self, original: &Path) -> Option<String> {
        let state = LunFolder::registered_in(&StateLocation::BesideImage.folder_of(original))?;
        Some(format!(
            "if it replaces {}, whose data may be newer, run `{}`, which keeps fenced initiators out. \
             Otherwise: ",
            original.display(),
            move_command(&state, &self.path, self.state)
        ))
    }

    /// `disk` is this file or its loop device.
    fn advice_to_keep(
        &self,
        former: Option<&FormerState>,
        missing: Option<&ServedAs>,
        disk: &Path,
    ) -> String {
        let folder = self.state.folder_of(&self.path);
        let lacks_only_identity = |served: &ServedAs| {
            let record = LunFolder::summary_in(&folder, served.naa);
            record.is_ok_and(|it| it.has_registrations && !it.is_lost)
                && LunFolder::readable_state_in(&folder).is_none_or(|(_, it)| it.naa != served.naa)
        };
        if missing.is_some_and(lacks_only_identity) {
            return format!(". To keep them, restore {}/identity.json from a backup", folder.display());
        }
        let at_old_name = missing.and_then(|served| {
            let starts = [&StateLocation::BesideImage, self.state].map(|it| it.folder_of(&served.path));
            let renamed = starts.clone().map(|start| {
                start.with_file_name(format!("old-{}", start.file_name().unwrap_or_default().display()))
            });
            let found = starts
                .into_iter()
                .chain(renamed)
                .filter_map(|start| FormerState::find(start, |it| it.naa == served.naa).ok()?);
            // `image state move` refuses a pointer to the state of another image.
            found
                .map(|it| FormerState { start: it.folder.clone(), ..it })
                .find(|it| served.is_current(&it.folder).unwrap_or(false))
        });
        let command = |from: &Path| move_command(from, disk, self.state);
        let Some(found) = former.or(at_old_name.as_ref()) else {
            let command = command(Path::new("DIRECTORY"));
            return format!(
                ". To keep them, find the state directory that it last had (IMAGE.lunkeep, or \
                 luns/NAME-HASH.lunkeep below --state), and run `{command}`"
            );
        };
        let mut text = format!(". To keep them, run `{}`", command(&found.start));
        if !is_vacated(found.identity.image.as_ref(), &self.file).unwrap_or(false) {
            let holder = &found.identity.image;
            text +=
                &format!(", which takes them from the file that is now {holder}, whose data may be newer");
        } else if LunFolder::registered_in(&self.state.folder_of(disk)).is_some() {
            text += ", which replaces the reservations under its present name";
        }
        text
    }

    fn advice_to_discard(&self, former: Option<&FormerState>, is_recorded: bool) -> String {
        let image = shell(&self.path.to_string_lossy());
        let delete = former.map(|FormerState { start, folder, .. }| match start == folder {
            true => format!("delete {}", folder.display()),
            false => format!("delete {} and {}", folder.display(), start.display()),
        });
        let forget = is_recorded.then(|| format!("run `{}`", forget_command(&self.path)));
        let steps = Vec::from_iter(delete.into_iter().chain(forget)).join(" and ");
        if steps.is_empty() {
            return steps;
        }
        let mut text = format!(". To discard them, which lets fenced initiators write, {steps}");
        let may_be_copy = matches!(self.served, Some((_, Bearer::Copy)));
        if may_be_copy && former.is_some_and(|former| !is_of(&former.identity, &self.file)) {
            let forget = format!("lunkeep-target image forget --name {image}");
            text += &format!(". If it is only a copy of that disk, run `{forget}` instead");
        }
        text
    }
}

fn is_of(identity: &LunIdentity, file: &Metadata) -> bool {
    ImageId { inode: identity.inode, born: identity.born } == ImageId::of(file)
}

/// Whether `name` leads to no file, or to `file`.
fn is_vacated(name: &Path, file: &Metadata) -> io::Result<bool> {
    match name.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        found => {
            Ok(stat::optional(name, found)?
                .is_some_and(|it| (it.dev(), it.ino()) == (file.dev(), file.ino())))
        }
    }
}

/// Lists the symbolic links that lead from `name` to a file, each in its canonical directory.
fn links_from(name: &Path) -> io::Result<Vec<PathBuf>> {
    let (mut links, mut next) = (Vec::new(), name.to_owned());
    while links.len() < LINKS_MAX && stat::is_symlink(&next)? {
        let folder = folder_of(&next).canonicalize()?;
        links.push(folder.join(next.file_name().unwrap_or_default()));
        next = folder.join(next.read_link()?);
    }
    Ok(links)
}

/// Each `NAME.lunkeep` in the directory of `image` whose `NAME` is missing or has `inode`. Uses the listing
/// alone, because other images may be links to a file system that hangs.
fn vacated_states(image: &Path, inode: u64) -> io::Result<Vec<PathBuf>> {
    let entries = stat::entries(folder_of(image))?.into_iter();
    let inodes: BTreeMap<_, _> = entries.map(|entry| (entry.path(), entry.ino())).collect();
    let states = inodes.keys().filter(|path| path.extension().is_some_and(|it| it == "lunkeep"));
    Ok(states
        .filter(|state| inodes.get(&state.with_extension("")).is_none_or(|it| *it == inode))
        .cloned()
        .collect())
}
