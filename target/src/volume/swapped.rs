//! Refuses images whose file names were swapped while their state directories were not.
//!
//! A file that replaces an image inherits the LUN's identity, as a restored backup must. After a swap, each
//! disk would thus have the identity and the reservations of the other, and no initiator could detect that.

use std::io;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};

use super::images::ImageError;
use crate::backend::file::HostFileError;
use crate::backend::file::host_file::served_as::{self, Bearer};
use crate::image::Access;
use crate::settings::paths::{folder_of, real_name};
use crate::store::claims::ImageId;
use crate::store::{LunFolder, StateLocation};

/// Checks that `image` is not one of several files in its directory that have taken each other's names.
pub(super) fn refuse(image: &Path, state: &StateLocation) -> Result<(), ImageError> {
    let start = real_name(image);
    let mut ring = vec![start.clone()];
    while let Some(next) = ring.last().and_then(|name| renamed_from(name, state)) {
        let is_old_name = ring.len() == 1 && is_former_name(&next, &start);
        if next == start || is_old_name {
            let source = io::Error::other(format!(
                "has swapped names with {}, and would be served with the identity of another disk. Rename the \
                 images back, or rename their .lunkeep directories in the same way",
                ring.last().filter(|_| !is_old_name).unwrap_or(&next).display()
            ));
            return Err(HostFileError::Io { path: image.into(), source }.into());
        }
        if ring.contains(&next) {
            break;
        }
        ring.push(next);
    }
    Ok(())
}

/// Whether `image state move` has moved the state of `former`, which therefore cannot close a ring, and the
/// file at `name` is not the one that has been served there since.
fn is_former_name(former: &Path, name: &Path) -> bool {
    let was_served_as_name =
        |file| matches!(served_as::read(file), Ok(Some((it, Bearer::Original))) if it.path == name);
    LunFolder::is_transferred(&StateLocation::BesideImage.folder_of(former))
        && was_served_as_name(former)
        && !was_served_as_name(name)
}

/// If another file has taken the path `name`, returns the new path of the file that was last served as
/// `name`.
fn renamed_from(name: &Path, state: &StateLocation) -> Option<PathBuf> {
    let identity = LunFolder::peek(state, name, Access::ReadOnly).ok()??;
    // Require the creation time too, because restoring a directory could assign the same inode numbers to
    // different files.
    let served = ImageId { inode: identity.inode, born: Some(identity.born?) };
    let is_served = |path: &Path| path.metadata().is_ok_and(|found| ImageId::of(&found) == served);
    if !name.is_file() || is_served(name) {
        return None;
    }
    let entries = folder_of(name).read_dir().ok()?.flatten();
    entries.filter(|entry| entry.ino() == served.inode).map(|entry| entry.path()).find(|path| is_served(path))
}
