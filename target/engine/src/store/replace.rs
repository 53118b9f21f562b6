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

use rustix::fs::{CWD, OFlags, RenameFlags, StatFs, renameat_with, statfs};
use rustix::io::Errno;

use super::files::descriptors::with_file;
use crate::image::FileKey;

/// The file name suffix of the backup that is kept while a record file is being replaced.
pub(super) const RECORD_BACKUP: &str = ".old";

/// `SMB2_MAGIC_NUMBER` and `CIFS_MAGIC_NUMBER` of statfs(2).
const SMB_TYPES: [i128; 2] = [0xfe53_4d42, 0xff53_4d42];

/// Whether this is a mount of the kernel's SMB client.
pub(crate) fn is_smb(file_system: rustix::io::Result<StatFs>) -> bool {
    file_system.is_ok_and(|found| SMB_TYPES.contains(&(i128::from(found.f_type) & 0xffff_ffff)))
}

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
pub(crate) struct Replacement {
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
    pub(crate) fn new(path: &Path, old: FileKey, backup: PathBuf) -> Self {
        Self { path: path.to_owned(), backup, old, linked: false, new: None }
    }

    pub(crate) fn backup(&self) -> &Path {
        &self.backup
    }

    /// Whether `path` may no longer refer to the old file.
    pub(crate) fn has_renamed(&self) -> bool {
        !self.linked || self.new.is_some()
    }

    /// Gives the old file its backup name, which must be free.
    pub(crate) fn back_up(&mut self) -> io::Result<()> {
        self.linked = add_name(&self.path, &self.backup)?;
        if file_at(&self.backup)? == self.old {
            return Ok(());
        }
        Err(io::Error::other("another program has replaced the file"))
    }

    /// Moves the new file from `from` to the old file's path.
    pub(crate) fn install(&mut self, from: &Path) -> io::Result<()> {
        self.new = Some((from.to_owned(), file_at(from)?));
        take_name(from, &self.path, self.linked)
    }

    /// Unlinks the old file's backup. Fails if the new file is not at `path`.
    pub(crate) fn discard_backup(&self) -> io::Result<()> {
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
    pub(crate) fn roll_back(&self) -> io::Result<()> {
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
    if !is_smb(statfs(path)) {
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

fn record_backup(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(RECORD_BACKUP);
    name.into()
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Renames `from` over the record `to`. After any failure, [`open_record`] finds either the old record or the
/// new one.
pub(super) fn rename_record(from: &Path, to: &Path) -> io::Result<()> {
    let backup = record_backup(to);
    let old = match file_at(to) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            fs::rename(from, to)?;
            // Remove any backup left by an earlier failure, because the new record supersedes that backup.
            drop(fs::remove_file(backup));
            return Ok(());
        }
        old => old?,
    };
    remove_if_present(&backup)?;
    let mut replacement = Replacement::new(to, old, backup);
    let replaced = replacement.back_up().and_then(|()| replacement.install(from));
    // A leftover backup is harmless: it is read only if the record is missing.
    drop(if replaced.is_ok() { replacement.discard_backup() } else { replacement.roll_back() });
    replaced
}

/// Opens the record file at `path`, or its backup if an unfinished replacement has left `path` missing.
pub(super) fn open_record(path: &Path) -> io::Result<File> {
    let or_open = |error: io::Error, other: &Path| match error.kind() {
        ErrorKind::NotFound => File::open(other),
        _ => Err(error),
    };
    // Try a third time, since another process may have finished its replacement between the first two
    // attempts.
    File::open(path).or_else(|e| or_open(e, &record_backup(path))).or_else(|e| or_open(e, path))
}

/// Removes a record. Its backup is removed first, because it would be read in place of the missing record.
pub(super) fn remove_record(path: &Path) -> io::Result<()> {
    remove_if_present(&record_backup(path))?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests;
