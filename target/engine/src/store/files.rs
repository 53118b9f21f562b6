//! The file operations that persistent state needs, as a trait, so that tests can substitute a file system
//! that loses unsynced changes.

pub mod followed;

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;

use lunkeep_host::descriptors::with_file;
use lunkeep_host::replace::Backup;
use rustix::fs::{CWD, IFlags, RenameFlags, ioctl_getflags, ioctl_setflags, renameat_with};

use crate::limits::STATE_FILE_LEN_MAX;

/// Where a record is while it is replaced.
pub(super) const RECORD_BACKUP: Backup = Backup::with_suffix(".old");

/// File and directory operations. A file's content is durable only after the file is synced, and its name
/// only after its directory is.
pub trait Files {
    /// Reads the whole file, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails on an I/O error, or with `FileTooLarge` above [`STATE_FILE_LEN_MAX`].
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>>;

    /// Creates or truncates `path` and writes `bytes` to it.
    ///
    /// # Errors
    /// Fails if the file cannot be created or written.
    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Like [`Files::write`], for a file that [`Files::overwrite`] must be able to change on a full file
    /// system.
    ///
    /// # Errors
    /// As [`Files::write`].
    fn write_reusable(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write(path, bytes)
    }

    /// Overwrites the start of the existing file `path` in place, extending it if necessary.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or written. It may then be partly overwritten.
    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Waits until the file's content is on stable storage.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or synced.
    fn sync_file(&self, path: &Path) -> io::Result<()>;

    /// Renames `from` to `to` in the same directory, atomically replacing any existing file.
    ///
    /// # Errors
    /// Fails if the rename fails.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Atomically swaps the names of two files in one directory.
    ///
    /// # Errors
    /// Fails, changing nothing, if a file is missing or the file system does not support the operation.
    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()>;

    /// Removes the file, if it exists.
    ///
    /// # Errors
    /// Fails if the file exists and cannot be removed.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Waits until the directory's entries are on stable storage.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened or synced.
    fn sync_folder(&self, path: &Path) -> io::Result<()>;
}

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostFiles;

impl Files for HostFiles {
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        match with_file(
            || RECORD_BACKUP.open(path),
            |file| file.take(STATE_FILE_LEN_MAX + 1).read_to_end(&mut bytes),
        ) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        }
        if bytes.len() as u64 > STATE_FILE_LEN_MAX {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("longer than {STATE_FILE_LEN_MAX} bytes, so it is not a state file"),
            ));
        }
        Ok(Some(bytes))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        with_file(
            || super::modes::creating(path).write(true).truncate(true).open(path),
            |mut file| file.write_all(bytes),
        )
    }

    fn write_reusable(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        with_file(
            || super::modes::creating(path).write(true).truncate(true).open(path),
            |mut file| {
                // Btrfs needs new space for every overwrite, unless NOCOW is set while the file is empty.
                // Other file systems reject the flag.
                let _ = ioctl_getflags(&file).and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW));
                file.write_all(bytes)
            },
        )
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        with_file(|| OpenOptions::new().write(true).open(path), |mut file| file.write_all(bytes))
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        // `fdatasync` covers writes through any descriptor of the file, and its length.
        with_file(|| File::open(path), |file| file.sync_data())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RECORD_BACKUP.rename(from, to)
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RECORD_BACKUP.remove(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        with_file(|| File::open(path), |folder| folder.sync_all())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel can sync neither of these (EINVAL in fsync(2)), so the errors show that it was asked.
    #[test]
    fn syncs_reach_the_kernel_and_return_its_errors() {
        let of_file = HostFiles.sync_file(Path::new("/dev/null")).unwrap_err();
        assert_eq!(of_file.kind(), io::ErrorKind::InvalidInput);
        let of_folder = HostFiles.sync_folder(Path::new("/proc")).unwrap_err();
        assert_eq!(of_folder.kind(), io::ErrorKind::InvalidInput);
    }
}
