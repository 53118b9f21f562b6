//! Decides whether a backing store keeps the reservations that it had when it was last served.
//!
//! tgt forgets them with the LUN, so a fenced node can write again after a restart. Here they stay, unless the
//! disk is certainly a new one: another file, holding nothing but zeros. A file with data may be a restored
//! copy of the old disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirEntryExt as _, FileExt as _};
use std::path::Path;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::image::Access;
use crate::settings::paths::folder_of;
use crate::store::claims::ImageId;
use crate::store::lun_folder::aside_of;
use crate::store::{LunFolder, StateLocation};

/// Sets the state of an earlier file aside. Returns a note if registrations remain. State that cannot be read
/// is left for the server to refuse.
pub(super) fn prepare(path: &Path, state: &StateLocation) -> io::Result<Option<String>> {
    let (Ok(Some(identity)), Ok(Some((_, record)))) =
        (LunFolder::peek(state, path, Access::ReadWrite), LunFolder::peek_reservations(state, path))
    else {
        return Ok(None);
    };
    if record.registrations.is_empty() {
        return Ok(None);
    }
    let (metadata, served) = (path.metadata()?, ImageId { inode: identity.inode, born: identity.born });
    let real = if metadata.is_file() { path.canonicalize()? } else { path.into() };
    let folder = state.folder_of(&real);
    if metadata.is_file() && !is_near(&real, served)? && is_blank(&real)? {
        // The earlier file may still be served, although it was deleted.
        let lock = File::open(folder.join("lock")).ok().filter(|lock| lock.try_lock().is_ok());
        if lock.is_some() {
            return fs::rename(&folder, aside_of(&folder)).map(|()| None);
        }
    }
    Ok(Some(format!(
        "note: {} keeps its persistent reservations (registrations: {}). To discard them, delete the LUN and {}",
        path.display(),
        record.registrations.len(),
        folder.display()
    )))
}

/// Refuses a file whose registrations are in the state of another name: beside it, or in `fallback`.
pub(super) fn refuse_renamed(path: &Path, state: &StateLocation, fallback: Option<&Path>) -> io::Result<()> {
    let (metadata, real) = (path.metadata()?, path.canonicalize()?);
    let (own, id) = (state.folder_of(&real), ImageId::of(&metadata));
    if !metadata.is_file() || LunFolder::has_registrations_of(&own, id) {
        return Ok(());
    }
    let list = |folder: &Path| folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let beside =
        list(folder_of(&real)).filter(|folder| folder.extension().is_some_and(|end| end == "lunkeep"));
    let elsewhere = fallback.map(|folder| StateLocation::Folder(folder.into()).folder_of(&real));
    let mut folders = beside.chain(elsewhere.iter().map(|place| folder_of(place)).flat_map(list));
    match folders.find(|folder| LunFolder::has_registrations_of(folder, id)) {
        Some(folder) => Err(io::Error::other(format!(
            "it has persistent reservations under another name. To keep them, rename {0} to {1}; to discard them, delete {0}",
            folder.display(),
            own.display()
        ))),
        None => Ok(()),
    }
}

/// Whether the file `id` is `path` or is in its directory, from where it may be renamed back.
fn is_near(path: &Path, id: ImageId) -> io::Result<bool> {
    let is_it = |path: &Path| {
        let found = path.metadata().map(|found| ImageId::of(&found));
        found
            .is_ok_and(|found| found.inode == id.inode && found.born.zip(id.born).is_none_or(|(a, b)| a == b))
    };
    let mut entries = folder_of(path).read_dir()?.flatten();
    Ok(is_it(path) || entries.any(|entry| entry.ino() == id.inode && is_it(&entry.path())))
}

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
