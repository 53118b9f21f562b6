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
use crate::store::{LunFolder, LunIdentity, StateLocation, stat};

/// Checks that `image` is not one of several files in its directory that have taken each other's names.
pub(super) fn refuse(image: &Path, state: &StateLocation, access: Access) -> Result<(), ImageError> {
    let start = real_name(image);
    let mut ring = vec![start.clone()];
    let failed = |source| HostFileError::Io { path: image.into(), source };
    while let Some(name) = ring.last()
        && let Some(next) = renamed_from(name, state, access).map_err(failed)?
    {
        let is_old_name = ring.len() == 1 && is_former_name(&next, &start);
        if next == start || is_old_name {
            let source = io::Error::other(format!(
                "has swapped names with {}, and would be served with the identity of another disk. Rename the \
                 images back, or rename their .lunkeep directories in the same way",
                ring.last().filter(|_| !is_old_name).unwrap_or(&next).display()
            ));
            return Err(failed(source).into());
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
fn renamed_from(name: &Path, state: &StateLocation, access: Access) -> io::Result<Option<PathBuf>> {
    let served = match LunFolder::peek(state, name, access) {
        // Require the creation time too, because restoring a directory could assign the same inode numbers
        // to different files.
        Ok(Some(LunIdentity { inode, born: born @ Some(_), .. })) => ImageId { inode, born },
        Err(error) if error.failed_path().is_some() => return Err(io::Error::other(error)),
        _ => return Ok(None),
    };
    if stat::metadata(name)?.is_none_or(|found| !found.is_file() || ImageId::of(&found) == served) {
        return Ok(None);
    }
    for entry in stat::entries(folder_of(name))?.iter().filter(|entry| entry.ino() == served.inode) {
        if stat::metadata(&entry.path())?.is_some_and(|found| ImageId::of(&found) == served) {
            return Ok(Some(entry.path()));
        }
    }
    Ok(None)
}
