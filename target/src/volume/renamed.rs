//! Refuses an image that was renamed, moved or hard-linked without its state directory, if that state has
//! registrations. The image would otherwise become another LUN, to which fenced initiators could write.
//!
//! If another file has taken the old name, that file continues the LUN, as a restored backup must.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::designator::move_command;
use super::images::ImageError;
use crate::backend::file::HostFileError;
use crate::backend::file::host_file::served_as::{self, ServedAs};
use crate::image::Access;
use crate::image::advice::shell;
use crate::settings::paths::{folder_of, real_name};
use crate::store::claims::ImageId;
use crate::store::{LunFolder, LunIdentity, StateLocation};

/// State with registrations that an image has left behind.
struct FormerState {
    /// The directory through which it was found, which may hold only a pointer.
    start: PathBuf,
    folder: PathBuf,
    identity: LunIdentity,
}

impl FormerState {
    fn find(start: PathBuf, is_own: impl Fn(&LunIdentity) -> bool) -> Option<Self> {
        let (folder, identity) = LunFolder::state_in(&start).filter(|(_, identity)| is_own(identity))?;
        LunFolder::registered_in(&folder).map(|_| Self { start, folder, identity })
    }
}

/// Checks that `image` may be served writable with the state that it has at its present path.
pub(crate) fn refuse(image: &Path, state: &StateLocation) -> Result<(), ImageError> {
    let Some(file) = image.metadata().ok().filter(Metadata::is_file) else { return Ok(()) };
    let real = real_name(image);
    let Some(former) = former_state(&real, &file, state) else { return Ok(()) };
    let mut text = format!("it has persistent reservations under the name {}. ", former.identity.image);
    text += &format!("To keep them, run `{}`", move_command(&former.start, &real, state));
    if LunFolder::registered_in(&state.folder_of(&real)).is_some() {
        text += ", which replaces the reservations under its present name";
    }
    text += &format!("; to discard them, delete {}", former.folder.display());
    if former.start != former.folder {
        text += &format!(" and {}", former.start.display());
    }
    if !is_of(&former.identity, &file) && served_as::read(&real).is_some_and(|it| !it.is_original) {
        let forget = format!("lunkeep-target image forget --name {}", shell(&real.to_string_lossy()));
        text += &format!(". If it is only a copy of that disk, run `{forget}` instead");
    }
    Err(HostFileError::Io { path: image.into(), source: io::Error::other(text) }.into())
}

/// Finds the state that `file`, whose canonical path is `image`, had under another name.
fn former_state(image: &Path, file: &Metadata, state: &StateLocation) -> Option<FormerState> {
    let own = LunFolder::peek(state, image, Access::ReadWrite).ok().flatten().map(|own| own.naa);
    let of_file = |start| FormerState::find(start, |it| is_of(it, file) && own != Some(it.naa));
    let recorded = served_as::read(image).filter(|it| own != Some(it.naa) && is_vacated(&it.path, file));
    let recorded = recorded.and_then(|ServedAs { naa, path: name, is_original }| {
        // A snapshot replaces the image file, so the inode number in its state may be outdated.
        let is_own =
            |it: &LunIdentity| own != Some(it.naa) && (is_of(it, file) || is_original && it.naa == naa);
        let of_file = |start| FormerState::find(start, is_own);
        let adjacent = StateLocation::BesideImage.folder_of(&name);
        // If that directory is gone, it may have moved with the original of which `file` is a copy.
        FormerState::find(adjacent, |it| it.naa == naa && Path::new(&it.image) == name)
            .or_else(|| of_file(state.folder_of(&name)))
            .or_else(|| vacated_states(&name, file.ino()).into_iter().find_map(of_file))
    });
    // Earlier releases, and some file systems, leave no attribute.
    let nearby = || LunFolder::is_new(state, image).then(|| vacated_states(image, file.ino()));
    recorded.or_else(|| nearby()?.into_iter().find_map(of_file))
}

fn is_of(identity: &LunIdentity, file: &Metadata) -> bool {
    ImageId { inode: identity.inode, born: identity.born } == ImageId::of(file)
}

/// Whether `name` leads to no file, or to `file`.
fn is_vacated(name: &Path, file: &Metadata) -> bool {
    match name.metadata() {
        Ok(other) => (other.dev(), other.ino()) == (file.dev(), file.ino()),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Each `NAME.lunkeep` in the directory of `image` whose `NAME` is missing or has `inode`. Uses the listing
/// alone, because other images may be links to a file system that hangs.
fn vacated_states(image: &Path, inode: u64) -> Vec<PathBuf> {
    let entries = folder_of(image).read_dir().into_iter().flatten().flatten();
    let inodes: BTreeMap<_, _> = entries.map(|entry| (entry.path(), entry.ino())).collect();
    let states = inodes.keys().filter(|path| path.extension().is_some_and(|it| it == "lunkeep"));
    states
        .filter(|state| inodes.get(&state.with_extension("")).is_none_or(|it| *it == inode))
        .cloned()
        .collect()
}
