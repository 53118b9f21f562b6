//! Refuses an image that was renamed, moved or hard-linked without its state directory, if that state has
//! registrations. The image would otherwise become a new LUN, to which fenced initiators could write.
//!
//! If another file has taken the old name, that file continues the LUN, as a restored backup must.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::designator::move_command;
use super::images::ImageError;
use crate::backend::file::HostFileError;
use crate::backend::file::host_file::served_as;
use crate::settings::paths::{folder_of, real_name};
use crate::store::claims::ImageId;
use crate::store::{LunFolder, LunIdentity, StateLocation};

/// Checks that `image` may be served writable with the state that it has at its present path.
pub(super) fn refuse(image: &Path, state: &StateLocation) -> Result<(), ImageError> {
    let Some(old) = registered_name(image, state) else { return Ok(()) };
    let folder = StateLocation::BesideImage.folder_of(&old);
    let source = io::Error::other(format!(
        "it has persistent reservations under the name {}. To keep them, run `{}`; to discard them, delete {}",
        old.display(),
        move_command(&folder, &real_name(image), state),
        folder.display()
    ));
    Err(HostFileError::Io { path: image.into(), source }.into())
}

/// The former name of `image`, if the state under that name has registrations and `image` has no state yet.
fn registered_name(image: &Path, state: &StateLocation) -> Option<PathBuf> {
    let found = image.metadata().ok().filter(std::fs::Metadata::is_file)?;
    if !LunFolder::is_new(state, image) {
        return None;
    }
    let (image, id) = (real_name(image), ImageId::of(&found));
    let has_registrations = |name: &Path, is_own: &dyn Fn(&LunIdentity) -> bool| {
        let folder = StateLocation::BesideImage.folder_of(name);
        LunFolder::state_in(&folder).is_some_and(|(_, identity)| is_own(&identity))
            && LunFolder::registered_in(&folder).is_some()
    };
    let is_vacated = |name: &Path| match name.metadata() {
        Ok(other) => (other.dev(), other.ino()) == (found.dev(), found.ino()),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let recorded = served_as::read(&image).filter(|(naa, name)| {
        is_vacated(name) && has_registrations(name, &|it| it.naa == *naa && Path::new(&it.image) == name)
    });
    // Earlier releases, and some file systems, leave no attribute.
    let is_same_file = |it: &LunIdentity| (it.inode, it.born) == (id.inode, id.born);
    let nearby = || vacated_names(&image, id.inode).find(|name| has_registrations(name, &is_same_file));
    recorded.map(|(_, name)| name).or_else(nearby)
}

/// The names in the directory of `image` that have a `.lunkeep`, and either no file or the one with `inode`.
/// Uses the listing alone, because other images may be links to a file system that hangs.
fn vacated_names(image: &Path, inode: u64) -> impl Iterator<Item = PathBuf> {
    let entries = folder_of(image).read_dir().into_iter().flatten().flatten();
    let inodes: HashMap<_, _> = entries.map(|entry| (entry.path(), entry.ino())).collect();
    let states = inodes.keys().filter(|path| path.extension().is_some_and(|it| it == "lunkeep"));
    let mut names: Vec<_> = states.map(|state| state.with_extension("")).collect();
    names.retain(|name| inodes.get(name).is_none_or(|other| *other == inode));
    names.sort();
    names.into_iter()
}
