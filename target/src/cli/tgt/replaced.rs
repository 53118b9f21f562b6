//! Decides whether a file inherits the reservations of an earlier file at the same path.
//!
//! They are inherited unless the file is certainly a new disk, that is, a different file that contains only
//! zeros, beside the state of the earlier one. A file with data may be a restored copy of the old disk.

use std::fs::{DirEntry, File};
use std::io;
use std::os::unix::fs::{DirEntryExt as _, FileExt as _};
use std::path::Path;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::settings::paths::folder_of;
use crate::store::audit::timestamp;
use crate::store::claims::ImageId;
use crate::store::lun_folder::StoredState;
use crate::store::{AuditTrail, stat};

/// Whether a new file of zeros has replaced the one at `path` that was served with `state`. A symbolic link
/// there leads to where that file has been moved.
pub(super) fn is_new_disk(path: &Path, state: &StoredState) -> io::Result<bool> {
    let served = ImageId { inode: state.identity.inode, born: state.identity.born };
    Ok(path.symlink_metadata()?.is_file()
        && has_stayed(&state.folder)
        && !is_in_same_directory(path, served)?
        && is_blank(path)?)
}

/// Whether the lock file of the state is older than its last reservation change. Otherwise it was copied or unpacked,
/// presumably together with the file.
fn has_stayed(folder: &Path) -> bool {
    let created = folder.join("lock").metadata().and_then(|it| it.created()).map(timestamp);
    let last = AuditTrail::in_folder(folder).last(1).unwrap_or_default();
    created.is_ok_and(|created| last.iter().any(|entry| entry["time"].as_str() > Some(&created)))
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

/// Whether `path` holds only zeros.
fn is_blank(path: &Path) -> io::Result<bool> {
    let (file, mut offset) = (File::open(path)?, 0);
    let (mut buffer, zeros) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    loop {
        offset = match seek(&file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => return Ok(true),
            found => found.unwrap_or(offset),
        };
        match file.read_at(&mut buffer, offset)? {
            0 => return Ok(true),
            len if buffer[..len] == zeros[..len] => offset += len as u64,
            _ => return Ok(false),
        }
    }
}
