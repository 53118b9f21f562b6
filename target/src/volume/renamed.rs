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
use crate::backend::file::host_file::served_as;
use crate::image::Access;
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
pub(super) fn refuse(image: &Path, state: &StateLocation) -> Result<(), ImageError> {
    let Some(file) = image.metadata().ok().filter(Metadata::is_file) else { return Ok(()) };
    let (real, id) = (real_name(image), ImageId::of(&file));
    let is_same_file = |it: &LunIdentity| (it.inode, it.born) == (id.inode, id.born);
    let own = LunFolder::peek(state, image, Access::ReadWrite).ok().flatten().map(|own| own.naa);
    let recorded = served_as::read(&real).filter(|(naa, name)| own != Some(*naa) && is_vacated(name, &file));
    let recorded = recorded.and_then(|(naa, name)| {
        let is_own = |it: &LunIdentity| it.naa == naa && Path::new(&it.image) == name;
        [&StateLocation::BesideImage, state]
            .iter()
            .find_map(|it| FormerState::find(it.folder_of(&name), is_own))
    });
    // Earlier releases, and some file systems, leave no attribute.
    let nearby = || {
        let is_own = |it: &LunIdentity| is_same_file(it) && own != Some(it.naa);
        let mut states =
            LunFolder::is_new(state, image).then(|| vacated_states(&real, id.inode))?.into_iter();
        states.find_map(|start| FormerState::find(start, is_own))
    };
    let Some(FormerState { start, folder, identity }) = recorded.or_else(nearby) else { return Ok(()) };
    let copy = if is_same_file(&identity) {
        String::new()
    } else {
        format!(". If it is a copy and another disk, run `{}`", served_as::removal_command(&real))
    };
    let source = io::Error::other(format!(
        "it has persistent reservations under the name {}. To keep them, run `{}`; to discard them, delete {}{copy}",
        identity.image,
        move_command(&start, &real, state),
        folder.display()
    ));
    Err(HostFileError::Io { path: image.into(), source }.into())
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
