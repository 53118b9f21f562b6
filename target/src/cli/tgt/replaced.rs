//! Decides whether a file inherits the reservations of an earlier file at the same path.
//!
//! They are inherited unless the file is certainly a new disk, that is, a different file that contains only
//! zeros. A file with data may be a restored copy of the old disk.

use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::{DirEntryExt as _, FileExt as _};
use std::path::Path;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::image::Access;
use crate::settings::paths::folder_of;
use crate::store::claims::ImageId;
use crate::store::lun_folder::retired_name;
use crate::store::{LunFolder, StateLocation, stat};

/// If a new, all-zero file has replaced the file last served at the canonical `path`, renames the old state
/// directory to `old-NAA.lunkeep` and returns true. Unreadable state is left in place, so that the server
/// rejects it.
pub(super) fn set_aside(path: &Path, state: &StateLocation) -> io::Result<bool> {
    let Ok(Some(identity)) = LunFolder::peek(state, path, Access::ReadWrite) else { return Ok(false) };
    let served = ImageId { inode: identity.inode, born: identity.born };
    if !path.is_file() || is_in_same_directory(path, served)? || !is_blank(path, u64::MAX)? {
        return Ok(false);
    }
    let folder = state.folder_of(path);
    // Leave the state alone if it is in use: the previous file may still be served after being deleted.
    let Some(_lock) = LunFolder::lock_unused(&folder) else { return Ok(false) };
    fs::rename(&folder, retired_name(&folder, identity.naa)).map(|()| true)
}

/// Whether the file with identity `id` is still at `path` or elsewhere in the same directory, from where it
/// could be renamed back.
fn is_in_same_directory(path: &Path, id: ImageId) -> io::Result<bool> {
    let entries = folder_of(path).read_dir()?.collect::<io::Result<Vec<_>>>()?;
    let others = entries.iter().filter(|entry| entry.ino() == id.inode).map(DirEntry::path);
    for path in others.chain([path.into()]) {
        let found = stat::metadata(&path)?.map(|found| ImageId::of(&found));
        if found.is_some_and(|it| it.inode == id.inode && it.born.zip(id.born).is_none_or(|(a, b)| a == b)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether `path` holds only zeros. Returns false if it has allocated data beyond offset `limit`.
pub(super) fn is_blank(path: &Path, limit: u64) -> io::Result<bool> {
    let (file, mut offset) = (File::open(path)?, 0);
    let (mut buffer, zeros) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    loop {
        offset = match seek(&file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => return Ok(true),
            found => found.unwrap_or(offset),
        };
        match file.read_at(&mut buffer, offset)? {
            0 => return Ok(true),
            len if offset < limit && buffer[..len] == zeros[..len] => offset += len as u64,
            _ => return Ok(false),
        }
    }
}
