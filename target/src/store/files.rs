//! The few operations on the host's files that durable state needs, as a seam: tests put a file system behind it that
//! forgets what was not synced.

pub(crate) mod descriptors;

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;

use rustix::fs::{
    Access, AtFlags, CWD, IFlags, RenameFlags, accessat, ioctl_getflags, ioctl_setflags, renameat_with,
};

use self::descriptors::with_file;
use crate::limits::STATE_FILE_LEN_MAX;

/// Operations on files and folders. Nothing is durable before the sync of the file (its bytes) and of its folder (its name).
pub trait Files {
    /// The whole file, or `None` when there is none.
    ///
    /// # Errors
    /// What the host reports; `FileTooLarge` above [`STATE_FILE_LEN_MAX`].
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>>;

    /// Makes `path` a file of these bytes, replacing what was there.
    ///
    /// # Errors
    /// What the host reports.
    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// As [`Files::write`], for a file that [`Files::overwrite`] must be able to change on a full file system.
    ///
    /// # Errors
    /// What the host reports.
    fn write_reusable(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write(path, bytes)
    }

    /// Writes these bytes at the beginning of the existing file `path`, in place. The file grows if it is shorter.
    ///
    /// # Errors
    /// What the host reports; the file may hold part of them then.
    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Returns when the bytes of the file are on stable storage.
    ///
    /// # Errors
    /// What the host reports.
    fn sync_file(&self, path: &Path) -> io::Result<()>;

    /// Gives the file `from` the name `to` in the same folder, replacing what was there in one step.
    ///
    /// # Errors
    /// What the host reports.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives each of two files of a folder the name of the other, in one step.
    ///
    /// # Errors
    /// What the host reports; then both have their names. Not every file system can do it.
    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()>;

    /// Takes the file's name away, if it has one.
    ///
    /// # Errors
    /// What the host reports.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Returns when the names in the folder are on stable storage.
    ///
    /// # Errors
    /// What the host reports.
    fn sync_folder(&self, path: &Path) -> io::Result<()>;
}

/// Whether this process can make files in `folder`.
///
/// # Errors
/// What the host says.
pub fn can_make_files_in(folder: &Path) -> io::Result<()> {
    Ok(accessat(CWD, folder, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS)?)
}

/// Whether this process can write to a file.
///
/// # Errors
/// What the host says.
pub fn can_write(file: &Path) -> io::Result<()> {
    Ok(accessat(CWD, file, Access::WRITE_OK, AtFlags::EACCESS)?)
}

/// The host's own files.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostFiles;

impl Files for HostFiles {
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        match with_file(
            || super::replace::open_record(path),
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
        with_file(|| File::create(path), |mut file| file.write_all(bytes))
    }

    fn write_reusable(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        with_file(
            || File::create(path),
            |mut file| {
                // Btrfs needs new space for every overwrite unless the file gets this flag while it is empty. Others refuse it.
                let _ = ioctl_getflags(&file).and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW));
                file.write_all(bytes)
            },
        )
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        with_file(|| OpenOptions::new().write(true).open(path), |mut file| file.write_all(bytes))
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        // It works on the file, whichever descriptor it is called through, and includes its length.
        with_file(|| File::open(path), |file| file.sync_data())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        super::replace::rename_record(from, to)
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        match super::replace::remove_record(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        with_file(|| File::open(path), |folder| folder.sync_all())
    }
}
