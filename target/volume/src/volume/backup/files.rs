//! Creates the files of backups and restored labs. They are private, and belong to the owner of their directory.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use lunkeep_host::replace::{folder_of, with_suffix};

use super::error::{BackupError, at};
use crate::backend::file::HostFile;
use crate::limits::BACKUP_MANIFEST_LEN_MAX;
use crate::store::lun_folder::{StoredState, beside, relocation};
use crate::store::record::{self, Record};
use crate::volume::owner::Owner;

pub(super) const PARTIAL: &str = ".partial";

/// The names in a directory, except `lost+found`, which even an empty ext4 file system has.
pub(super) fn names_in(directory: &Path) -> Result<Vec<String>, BackupError> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    let names: io::Result<Vec<_>> = directory.read_dir().and_then(|entries| entries.map(name).collect());
    Ok(names.map_err(at(directory))?.into_iter().filter(|name| name != "lost+found").collect())
}

pub(super) fn partial(path: &Path) -> PathBuf {
    with_suffix(path, PARTIAL)
}

/// Creates a directory with mode 0700, unless it exists. A missing parent is not created, since it may be on
/// an unmounted file system.
pub(super) fn make_private(path: &Path) -> Result<(), BackupError> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.and_then(|()| File::open(path.join(".."))?.sync_all()).map_err(at(path)),
    }
}

/// Creates a file that only its owner can read.
pub(super) fn create_private(path: &Path) -> Result<File, BackupError> {
    create(path).map_err(at(path))
}

fn create(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)?;
    Owner::of(folder_of(path)).give_file(&file, path);
    Ok(file)
}

/// Opens a lock file or a marker, which is created if it is missing.
pub(super) fn open_or_create(path: &Path) -> io::Result<File> {
    match create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            OpenOptions::new().read(true).append(true).open(path)
        }
        created => created,
    }
}

/// Creates a file with [`create_private`], writes `bytes` to it, and syncs the file and its directory.
pub(super) fn write_private(path: &Path, bytes: &[u8]) -> Result<(), BackupError> {
    let mut file = create_private(path)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    let written = written.and_then(|()| HostFile::sync_folder_of(path));
    written.inspect_err(|_| drop(fs::remove_file(path))).map_err(at(path))
}

pub(super) fn write_record(path: &Path, record: &impl Record) -> Result<(), BackupError> {
    let bytes = record::encode(record, 0).map_err(at(path))?;
    if bytes.len() as u64 > BACKUP_MANIFEST_LEN_MAX {
        return Err(at(path)(io::Error::from(io::ErrorKind::FileTooLarge)));
    }
    write_private(path, &bytes)
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), BackupError> {
    fs::rename(from, to).and_then(|()| HostFile::sync_folder_of(to)).map_err(at(to))
}

/// Durably replaces the record at `path`.
pub(super) fn replace_record(path: &Path, record: &impl Record) -> Result<(), BackupError> {
    write_record(&partial(path), record)?;
    rename(&partial(path), path)
}

/// Removes a file, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), BackupError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(at(path)),
    }
}

/// Removes an image, and the state that a server has left beside it when it served the image read-only.
pub(super) fn remove_image(path: &Path) -> Result<(), BackupError> {
    remove(path)?;
    if let Some(state) = StoredState::at(&beside(path)).filter(|state| state.is_reader) {
        // It may be another user's.
        drop(relocation::remove_state(&state.folder, (path, state.identity.naa), false));
    }
    Ok(())
}
