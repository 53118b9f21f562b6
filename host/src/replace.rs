//! Replacing a file so that no failure destroys it.
//!
//! rename(2) is not atomic everywhere. When an SMB server refuses to rename over an open file, the Linux
//! client unlinks the destination and tries again, which fails too (`cifs_rename2` in
//! `fs/smb/client/inode.c`). Cached `stat` results still show the destination afterwards. So:
//!
//! * the old file gets a backup name before anything is renamed over it;
//! * a name is removed only after a fresh open has found the file that should remain;
//! * on SMB, and without hard links, nothing is renamed over a file: the old one is moved to its backup name
//!   first.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use lunkeep_common::file_key::FileKey;
use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};
use rustix::io::Errno;

use crate::descriptors::with_file;
use crate::file_system::Kind;

/// Opens `path` without locks, to identify the file. Unlike `stat`, `open` queries the server of a network
/// file system.
pub fn probe(path: &Path) -> io::Result<File> {
    // O_NONBLOCK avoids blocking on a FIFO. O_SYNC keeps the SMB client from reusing the handle of an open
    // image, because closing that handle would release the image's locks.
    let flags = OFlags::NONBLOCK | OFlags::SYNC;
    File::options().read(true).custom_flags(flags.bits().cast_signed()).open(path)
}

/// The device and inode that `path` currently refers to.
pub fn file_at(path: &Path) -> io::Result<FileKey> {
    with_file(|| probe(path), |file| file.metadata())
        .map(|found| FileKey { device: found.dev(), inode: found.ino() })
}

/// Whether a fresh open of `path` finds `file`.
pub fn leads_to(path: &Path, file: FileKey) -> bool {
    file_at(path).is_ok_and(|found| found == file)
}

/// Whether `link` failed because this file cannot have hard links (link(2)).
fn has_no_links(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::PERM | Errno::OPNOTSUPP | Errno::NOSYS | Errno::MLINK))
}

/// Renames `from` unless the name `to` is taken.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS and many FUSE file systems do not support RENAME_NOREPLACE, so fall back to a hard link.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {}
        renamed => return Ok(renamed?),
    }
    match fs::hard_link(from, to) {
        Ok(()) if file_at(to)? == file_at(from)? => fs::remove_file(from),
        Ok(()) => Err(ErrorKind::AlreadyExists.into()),
        Err(error) if !has_no_links(&error) => Err(error),
        Err(_) if to.try_exists()? => Err(ErrorKind::AlreadyExists.into()),
        Err(_) => fs::rename(from, to),
    }
}

/// One replacement of the file at `path`. Call [`back_up`](Self::back_up), [`install`](Self::install), then
/// [`discard_backup`](Self::discard_backup) unless the backup is to be kept. After any error, call
/// [`roll_back`](Self::roll_back). The caller syncs the directories.
#[derive(Debug)]
pub struct Replacement {
    path: PathBuf,
    backup: PathBuf,
    old: FileKey,
    /// Whether the backup is a hard link, so that the old file keeps `path` until it is replaced. Otherwise
    /// `path` is briefly missing.
    linked: bool,
    /// The new file's original path and its key. Set just before `install` tries to rename it.
    new: Option<(PathBuf, FileKey)>,
}

impl Replacement {
    /// Plans to replace `old`, the file at `path`, and to keep it as `backup`.
    pub fn new(path: &Path, old: FileKey, backup: PathBuf) -> Self {
        Self { path: path.to_owned(), backup, old, linked: false, new: None }
    }

    /// The name under which the old file is kept.
    pub fn backup(&self) -> &Path {
        &self.backup
    }

    /// Whether `path` may no longer refer to the old file.
    pub fn has_renamed(&self) -> bool {
        !self.linked || self.new.is_some()
    }

    /// Gives the old file its backup name, which must be free.
    pub fn back_up(&mut self) -> io::Result<()> {
        self.linked = add_name(&self.path, &self.backup)?;
        if file_at(&self.backup)? == self.old {
            return Ok(());
        }
        Err(io::Error::other("another program has replaced the file"))
    }

    /// Moves the new file from `from` to the old file's path.
    pub fn install(&mut self, from: &Path) -> io::Result<()> {
        self.new = Some((from.to_owned(), file_at(from)?));
        take_name(from, &self.path, self.linked)
    }

    /// Unlinks the old file's backup. Fails if the new file is not at `path`.
    pub fn discard_backup(&self) -> io::Result<()> {
        let found = file_at(&self.path)?;
        if self.new.as_ref().is_some_and(|(_, new)| *new == found) {
            return fs::remove_file(&self.backup);
        }
        Err(io::Error::other("another program has replaced the file"))
    }

    /// Restores both files' former names. It inspects the directory first, because a failed call may have
    /// partly succeeded.
    ///
    /// # Errors
    /// Fails if the names cannot be restored. The message says where the old file is.
    pub fn roll_back(&self) -> io::Result<()> {
        let (path, backup) = (self.path.display(), self.backup.display());
        let with_context =
            |error: io::Error, text: String| io::Error::new(error.kind(), format!("{text} ({error})"));
        let backed_up = match file_at(&self.backup) {
            Ok(found) => found == self.old,
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(with_context(error, format!("the data of {path} may be in {backup}"))),
        };
        if !backed_up {
            return Ok(());
        }
        let restored = match (file_at(&self.path), &self.new) {
            (Ok(found), _) if found == self.old => {
                let left = || format!("{backup} remains as a second name of {path}; remove it");
                return fs::remove_file(&self.backup).map_err(|error| with_context(error, left()));
            }
            (Ok(found), Some((from, new))) if found == *new => {
                add_name(&self.path, from).and_then(|linked| take_name(&self.backup, &self.path, linked))
            }
            _ => rename_new(&self.backup, &self.path),
        };
        restored.map_err(|error| {
            with_context(error, format!("the data of {path} is in {backup}, which could not be renamed back"))
        })
    }
}

/// Hard-links or renames the file at `path` to the unused name `second`. Returns true if it was linked, so
/// that `path` still exists.
fn add_name(path: &Path, second: &Path) -> io::Result<bool> {
    if Kind::at(path) != Kind::Smb {
        match fs::hard_link(path, second) {
            Err(error) if has_no_links(&error) => {}
            linked => return linked.map(|()| true),
        }
    }
    rename_new(path, second).map(|()| false)
}

/// Renames `from` to `to` after [`add_name`]. If `linked`, this replaces the old file at `to`; otherwise `to`
/// must not exist.
fn take_name(from: &Path, to: &Path, linked: bool) -> io::Result<()> {
    if linked { fs::rename(from, to) } else { rename_new(from, to) }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// The directory that contains `path`.
#[must_use]
pub fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// `path` with `suffix` after its last component.
#[must_use]
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The second name that a file has while it is replaced. Readers find it there if its own name is missing, so that
/// no failure makes it look as if nothing had ever been stored.
#[derive(Clone, Copy, Debug)]
pub struct Backup {
    /// What is appended to the file's name.
    pub suffix: &'static str,
}

impl Backup {
    /// Backups whose names end with `suffix`.
    #[must_use]
    pub const fn with_suffix(suffix: &'static str) -> Self {
        Self { suffix }
    }

    /// Renames `from` over `to`. After any failure, [`Self::open`] finds either the old file or the new one.
    pub fn rename(self, from: &Path, to: &Path) -> io::Result<()> {
        let backup = with_suffix(to, self.suffix);
        let old = match file_at(to) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                fs::rename(from, to)?;
                // Remove any backup left by an earlier failure, because the new file supersedes that backup.
                drop(fs::remove_file(backup));
                return Ok(());
            }
            old => old?,
        };
        remove_if_present(&backup)?;
        let mut replacement = Replacement::new(to, old, backup);
        let replaced = replacement.back_up().and_then(|()| replacement.install(from));
        // A leftover backup is harmless: it is read only if the file is missing.
        drop(if replaced.is_ok() { replacement.discard_backup() } else { replacement.roll_back() });
        replaced
    }

    /// Opens the file at `path`, or its backup if an unfinished replacement has left `path` missing.
    pub fn open(self, path: &Path) -> io::Result<File> {
        for name in [path, &with_suffix(path, self.suffix)] {
            match File::open(name) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => return opened,
            }
        }
        // Another process may have finished its replacement between the first two attempts.
        File::open(path)
    }

    /// Removes a file, if it exists. Its backup goes first, because it would be read in place of the missing file.
    pub fn remove(self, path: &Path) -> io::Result<()> {
        remove_if_present(&with_suffix(path, self.suffix))?;
        remove_if_present(path)
    }
}

#[cfg(test)]
mod tests;
