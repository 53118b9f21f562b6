//! Creates and replaces files atomically. A new file has a temporary name until it is complete and durable,
//! and is removed if it is dropped before that. A file that it replaces is kept until the replacement has
//! succeeded.

use std::collections::BTreeSet;
use std::fs::{File, Permissions, hard_link};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lunkeep_host::access::can_write;
use lunkeep_host::file_system::Kind;
pub use lunkeep_host::replace::folder_of;
use lunkeep_host::replace::{Replacement, file_at, leads_to, probe, rename_new, with_suffix};
use lunkeep_host::replaced;
use parking_lot::Mutex;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
use rustix::io::Errno;
use tempfile::{NamedTempFile, TempPath};

use super::host_file::{HostFile, HostFileError, mark};
use crate::image::{Access, BlockFile, FileKey};

/// Prefix of temporary file names.
const PREFIX: &str = ".lunkeep-new-";

/// Suffix of the locked file that protects a temporary file while that passes to another process.
const GUARD: &str = ".guard";

/// Suffix for the backup of an image that is being replaced, where that may be the only copy. It is therefore not
/// hidden, and never removed automatically.
const BACKUP: &str = ".lunkeep-old";

/// Maximum bytes of an image's name that are used in its backup name, which must fit `NAME_MAX`.
const BACKUP_STEM_MAX: usize = 200;

const ACL: &str = "system.posix_acl_access";

/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX` of Linux.
pub(super) const ATTRIBUTE_LEN_MAX: usize = 65_536;

/// What to do if the destination exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// Fail, leaving the existing file unchanged.
    Keep,
    /// Replace the destination.
    Replace,
}

/// A new file that still has its temporary name.
#[derive(Debug)]
pub struct NewFile {
    temporary: TempPath,
    file: Arc<HostFile>,
    path: PathBuf,
}

/// A complete temporary file that is not locked. It is not taken for abandoned, and is removed on drop.
#[derive(Debug)]
pub struct Released {
    /// Its temporary name.
    pub path: TempPath,
    _guard: NamedTempFile,
}

impl NewFile {
    /// Creates an empty temporary file next to `path`, with the owner and permissions of any existing file
    /// there, and otherwise for its owner alone. Also removes temporary files that killed processes left in
    /// that directory.
    ///
    /// # Errors
    /// Fails if the file cannot be created or locked, or as [`place_of`].
    pub fn beside(path: &Path) -> Result<Self, HostFileError> {
        let failed = |source| HostFileError::Io { path: path.to_owned(), source };
        place_of(path)?;
        let folder = folder_of(path);
        remove_abandoned(folder);
        let temporary = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(0o600))
            .tempfile_in(folder)
            .map_err(failed)?;
        let (file, temporary) = temporary.into_parts();
        imitate(&file, path);
        mark::inherit(&file, path);
        let file = Arc::new(HostFile::locked(file, path, Access::ReadWrite)?);
        Ok(Self { temporary, file, path: path.to_owned() })
    }

    /// Wraps the empty `file` at `temporary`, in a directory whose owner removes what a crash leaves.
    ///
    /// # Errors
    /// Fails if the file cannot be locked.
    pub fn named(file: File, temporary: &Path, path: &Path) -> Result<Self, HostFileError> {
        let failed = |source| HostFileError::Io { path: temporary.to_owned(), source };
        let removed_on_drop = TempPath::try_from_path(temporary).map_err(failed)?;
        let file = Arc::new(HostFile::locked(file, temporary, Access::ReadWrite)?);
        Ok(Self { temporary: removed_on_drop, file, path: path.to_owned() })
    }

    /// Leaves the file under its temporary name.
    pub fn keep(mut self) {
        self.temporary.disable_cleanup(true);
    }

    /// Syncs and closes the file, so that another process can [`adopt`](Self::adopt) it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn release(self) -> io::Result<Released> {
        self.file.sync_data()?;
        let path = with_suffix(&self.temporary, GUARD);
        let file = File::create_new(&path)?;
        let guard = NamedTempFile::from_parts(file, TempPath::try_from_path(path)?);
        // Without locks, nothing is removed as abandoned either.
        drop(guard.as_file().lock());
        Ok(Released { path: self.temporary, _guard: guard })
    }

    /// Takes over the file `temporary`, which another process has made for `path` and released.
    ///
    /// # Errors
    /// Fails if it is not such a file, or cannot be opened and locked.
    pub fn adopt(temporary: &Path, path: &Path) -> Result<Self, HostFileError> {
        let failed = |source| HostFileError::Io { path: temporary.to_owned(), source };
        let is_file = temporary.symlink_metadata().map_err(failed)?.is_file();
        if !is_file || !is_temporary(temporary) || folder_of(temporary) != folder_of(path) {
            return Err(failed(io::Error::other("it is not a temporary file beside the image")));
        }
        let file = File::options().read(true).write(true).open(temporary).map_err(failed)?;
        let file = Arc::new(HostFile::locked(file, path, Access::ReadWrite)?);
        let temporary = TempPath::try_from_path(temporary).map_err(failed)?;
        Ok(Self { temporary, file, path: path.to_owned() })
    }

    /// Closes the file to those who cannot read `source`. A copy would otherwise show private data to the
    /// readers of the file that it replaces.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn restrict_to(&self, source: &Path) -> io::Result<()> {
        let (own, source_is) = (self.temporary.metadata()?, source.metadata()?);
        // With an ACL, the group bits are its mask (acl(5)), and do not say who has access.
        let has_acl = |path: &Path| getxattr(path, ACL, &mut [0u8; 0][..]).is_ok();
        let is_same_group = own.gid() == source_is.gid() && !has_acl(source) && !has_acl(&self.temporary);
        let allowed = match (source_is.mode() & 0o004 != 0, is_same_group && source_is.mode() & 0o040 != 0) {
            (true, _) => 0o777,
            (false, true) => 0o770,
            (false, false) => 0o700,
        };
        // Some file systems have no permissions.
        let _ = std::fs::set_permissions(&self.temporary, Permissions::from_mode(own.mode() & allowed));
        Ok(())
    }

    /// The file, open and locked for writing.
    #[must_use]
    pub fn file(&self) -> Arc<HostFile> {
        Arc::clone(&self.file)
    }

    /// Syncs the file and durably gives it its final name.
    ///
    /// # Errors
    /// Fails on an I/O error, or with [`Existing::Keep`] if the name is taken. An existing file is preserved.
    pub fn commit(mut self, existing: Existing) -> Result<(), HostFileError> {
        let path = self.path.clone();
        let failed = |source: io::Error| HostFileError::Io { path: path.clone(), source };
        if existing == Existing::Replace {
            match file_at(&path) {
                Ok(old) => {
                    // A lock protects the old file's backup. The caller holds one already if it is an image.
                    let held = probe(&path).map_err(failed)?;
                    drop(held.try_lock_shared());
                    return replace(&path, old, None, |swap| self.install(swap)).map_err(failed);
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed(error)),
            }
        }
        self.file.sync_data().map_err(failed)?;
        rename_new(&self.temporary, &path).map_err(failed)?;
        self.temporary.disable_cleanup(true);
        // A retry would take a file that stays for someone else's.
        HostFile::sync_folder_of(&path).inspect_err(|_| drop(std::fs::remove_file(&path))).map_err(failed)
    }

    /// Syncs the new file and renames it over the old file. `self` must outlive the call to [`replace`],
    /// because a rollback renames the new file back to its temporary name.
    pub fn install(&self, swap: &mut Swap) -> io::Result<()> {
        self.file.sync_data()?;
        swap.install(&self.temporary)
    }
}

/// Performs the steps of [`replace`], and makes each step durable before starting the next.
#[derive(Debug)]
pub struct Swap {
    replacement: Replacement,
    path: PathBuf,
    begun: bool,
}

impl Swap {
    /// Gives the old file its backup name, unless that was done already.
    pub fn back_up(&mut self) -> io::Result<()> {
        if !std::mem::replace(&mut self.begun, true) {
            self.replacement.back_up()?;
            HostFile::sync_folder_of(self.replacement.backup())?;
        }
        Ok(())
    }

    /// Renames the file at `from` over the old file.
    pub fn install(&mut self, from: &Path) -> io::Result<()> {
        if let Ok(old) = File::open(&self.path) {
            replaced::pass_on(&old, &File::open(from)?)?;
        }
        self.back_up()?;
        self.replacement.install(from)?;
        HostFile::sync_folder_of(&self.path)?;
        if folder_of(from) == folder_of(&self.path) { Ok(()) } else { HostFile::sync_folder_of(from) }
    }

    fn roll_back(&self) -> io::Result<()> {
        if !self.begun {
            return Ok(());
        }
        self.replacement.roll_back()?;
        if self.replacement.has_renamed() { HostFile::sync_folder_of(&self.path) } else { Ok(()) }
    }
}

/// A file replacement failed and could not be undone durably. After a power cut, the path may refer to either
/// the old or the new file.
#[derive(Debug, thiserror::Error)]
#[error("{cause}; the rollback failed too: {rollback}")]
pub struct RollbackFailed {
    cause: io::Error,
    rollback: io::Error,
}

/// Replaces `old`, the file at `path`, with the one that `work` installs. The old file is kept as `keep`, if
/// given. If `work` fails, before or after installing, both files get their former names back.
///
/// # Errors
/// Returns the error of `work`, wrapped in [`RollbackFailed`] if the rollback fails too.
pub fn replace<T>(
    path: &Path,
    old: FileKey,
    keep: Option<&Path>,
    work: impl FnOnce(&mut Swap) -> io::Result<T>,
) -> io::Result<T> {
    let backup = keep.map_or_else(|| backup_name(path, old), Path::to_owned);
    let mut swap =
        Swap { replacement: Replacement::new(path, old, backup), path: path.to_owned(), begun: false };
    let done = work(&mut swap).map_err(|cause| match swap.roll_back() {
        Ok(()) => cause,
        Err(rollback) => io::Error::other(RollbackFailed { cause, rollback }),
    })?;
    if keep.is_none()
        && let Err(error) = swap.replacement.discard_backup().and_then(|()| HostFile::sync_folder_of(path))
    {
        let backup = swap.replacement.backup().display();
        tracing::warn!(%error, "{backup} may remain; it holds the previous content of {}", path.display());
    }
    Ok(done)
}

/// The second name of the file with this `inode` while it is replaced, where renames are atomic.
fn temporary_backup(path: &Path, inode: u64) -> PathBuf {
    path.with_file_name(format!("{PREFIX}old-{inode}"))
}

/// A free name for the backup of `old`, the file at `path`.
fn backup_name(path: &Path, old: FileKey) -> PathBuf {
    // Here `path` always leads to a complete file, so the backup is of no use after a crash. Linux refuses a link
    // to another user's file (`protected_hardlinks`), which would then be renamed.
    let is_atomic = matches!(
        Kind::at(path),
        Kind::Btrfs | Kind::Ext4 | Kind::F2fs | Kind::Overlay | Kind::Tmpfs | Kind::Xfs | Kind::Zfs
    );
    if is_atomic && can_write(path).is_ok() {
        let name = temporary_backup(path, old.inode);
        drop(std::fs::remove_file(&name));
        return name;
    }
    let mut stem = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    while stem.len() > BACKUP_STEM_MAX {
        stem.pop();
    }
    let numbered = |number: u32| match number {
        1 => path.with_file_name(format!("{stem}{BACKUP}")),
        _ => path.with_file_name(format!("{stem}{BACKUP}-{number}")),
    };
    // If a backup name is taken, delete that file only if it is a hard link to the current image, left by an
    // interrupted replacement. Any other file may still be needed.
    let reclaim =
        |name: &Path| leads_to(name, old) && leads_to(path, old) && std::fs::remove_file(name).is_ok();
    (1..).map(numbered).find(|name| !name.exists() || reclaim(name)).unwrap_or_default()
}

/// The path to replace when writing to `path`. A symbolic link is followed, so that it points to the new
/// file.
///
/// # Errors
/// Fails if `path` exists and is not a regular file. Replacing a device node would never write to the device.
pub fn place_of(path: &Path) -> Result<PathBuf, HostFileError> {
    let failed = |source| HostFileError::Io { path: path.to_owned(), source };
    match path.metadata() {
        Ok(found) if !found.is_file() => {
            Err(failed(io::Error::other("it is not a regular file and cannot be replaced")))
        }
        Ok(_) if path.is_symlink() => path.canonicalize().map_err(failed),
        _ => Ok(path.to_owned()),
    }
}

/// Whether `path` is the temporary name of a [`NewFile`].
pub fn is_temporary(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX))
}

/// Whether `from` can be renamed to `to`, which is impossible across file systems or mounts. It probes with a
/// temporary hard link, which has the same limits (link(2), rename(2)).
#[must_use]
pub fn can_be_renamed(from: &Path, to: &Path) -> bool {
    // On SMB, compare device numbers instead, because unlinking a hard link to an open file is unsafe there.
    // Each SMB mount has its own device number.
    if Kind::at(from) == Kind::Smb {
        let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
        return device(from) == device(to);
    }
    let second = tempfile::Builder::new().prefix(PREFIX).make_in(folder_of(to), |name| hard_link(from, name));
    !second.is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices)
}

/// Copies the owner, group, permissions and ACL of the file at `path`, if there is one, to `file`, as far as
/// permitted.
pub fn imitate(file: &File, path: &Path) {
    let (Ok(old), Ok(new)) = (path.metadata(), file.metadata()) else { return };
    // Change each attribute separately, since only some changes may be permitted. Skip attributes that
    // already match, since a sandboxed service may be forbidden to make the call.
    if old.uid() != new.uid() {
        let _ = fchown(file, Some(old.uid()), None);
    }
    if old.gid() != new.gid() {
        let _ = fchown(file, None, Some(old.gid()));
    }
    if old.mode() != new.mode() {
        let _ = file.set_permissions(Permissions::from_mode(old.mode() & 0o777));
    }
    let mut acl = vec![0; ATTRIBUTE_LEN_MAX];
    match getxattr(path, ACL, &mut acl[..]) {
        // If the ACL cannot be copied, clear the group bits. They were the ACL's mask (acl(5)), and would now
        // grant access to the owning group.
        Ok(len) if fsetxattr(file, ACL, &acl[..len], XattrFlags::empty()).is_err() => {
            let _ = file.set_permissions(Permissions::from_mode(old.mode() & 0o707));
        }
        // The old file has no ACL, but the new one may have inherited the directory's default ACL.
        Err(Errno::NODATA) => drop(fremovexattr(file, ACL)),
        _ => {}
    }
}

/// Removes what a crash has left beside `image`, which is about to be opened. Reads a directory once per process,
/// however many images it holds.
pub fn remove_abandoned_beside(image: &Path) {
    static VISITED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let folder = folder_of(image);
    let is_first = VISITED.lock().insert(folder.into());
    if is_first {
        remove_abandoned(folder);
    } else if let Ok(found) = image.metadata()
        && found.nlink() > 1
    {
        // Once the image is locked, its second name would look as if it were in use.
        remove_if_abandoned(&temporary_backup(image, found.ino()));
    }
}

/// Removes abandoned temporary files.
pub fn remove_abandoned(folder: &Path) {
    let Ok(entries) = folder.read_dir() else { return };
    for entry in entries.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX)) {
        remove_if_abandoned(&entry.path());
    }
}

fn remove_if_abandoned(path: &Path) {
    // A file is locked before it is written, so only a recent empty one can be in use without a lock.
    let is_recent = |time: SystemTime| time.elapsed().is_ok_and(|age| age < Duration::from_secs(60));
    let is_old =
        path.symlink_metadata().is_ok_and(|found| found.len() > 0 || !found.modified().is_ok_and(is_recent));
    let guard = with_suffix(path, GUARD);
    let is_unguarded = || !guard.exists() || is_unlocked(&guard);
    // The first look at the guard keeps this lock out of the way of the process that adopts the file. The second
    // covers a release in between.
    if is_old && is_unguarded() && is_unlocked(path) && is_unguarded() {
        // This is best effort: the file may belong to another user.
        let _ = std::fs::remove_file(path);
        let _ = std::fs::remove_file(&guard);
    }
}

/// False if the file system has no locks. An exclusive lock on NFS needs a writable descriptor (flock(2)).
fn is_unlocked(path: &Path) -> bool {
    File::options().write(true).open(path).is_ok_and(|file| file.try_lock().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &Path) -> Vec<String> {
        let names = std::fs::read_dir(folder).unwrap();
        names.map(|e| e.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn file_appears_only_on_commit() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        let new = NewFile::beside(&path).unwrap();
        new.file().write_all_at(b"content", 0).unwrap();
        assert!(!path.exists());
        drop(new);
        assert!(names(folder.path()).is_empty(), "given up without a trace");
        let new = NewFile::beside(&path).unwrap();
        new.file().write_all_at(b"content", 0).unwrap();
        new.commit(Existing::Keep).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"content");
        assert_eq!(names(folder.path()), ["a.raw"]);
    }

    #[test]
    fn committed_file_keeps_fcntl_lock_that_excludes_qemu() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        let new = NewFile::beside(&path).unwrap();
        let _file = new.file();
        new.commit(Existing::Keep).unwrap();
        let shared = rustix::fs::FlockOperation::NonBlockingLockShared;
        assert_eq!(rustix::fs::fcntl_lock(File::open(&path).unwrap(), shared), Err(Errno::AGAIN));
    }

    #[test]
    fn abandoned_temporary_files_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let left = |name: &str, age: u64| {
            let file = File::create(folder.path().join(name)).unwrap();
            file.set_modified(SystemTime::now() - Duration::from_secs(age)).unwrap();
        };
        left(".lunkeep-new-old", 100);
        left(".lunkeep-new-fresh", 0);
        left(".other", 100);
        let written = NewFile::beside(&folder.path().join("a.raw")).unwrap();
        let opened = File::options().write(true).open(&written.temporary).unwrap();
        opened.set_modified(SystemTime::now() - Duration::from_secs(100)).unwrap();
        NewFile::beside(&folder.path().join("b.raw")).unwrap().commit(Existing::Keep).unwrap();
        written.commit(Existing::Keep).unwrap();
        let mut left = names(folder.path());
        left.sort();
        assert_eq!(left, [".lunkeep-new-fresh", ".other", "a.raw", "b.raw"]);
    }

    #[test]
    fn replacement_keeps_permissions() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        std::fs::write(&path, "old").unwrap();
        for mode in [0o600, 0o640, 0o664] {
            std::fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            NewFile::beside(&path).unwrap().commit(Existing::Replace).unwrap();
            assert_eq!(path.metadata().unwrap().mode() & 0o777, mode);
        }
    }

    #[test]
    fn commit_overwrites_existing_file_only_in_replace_mode() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        std::fs::write(&path, "old").unwrap();
        let error = NewFile::beside(&path).unwrap().commit(Existing::Keep).unwrap_err().to_string();
        assert!(error.contains("a.raw"), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        NewFile::beside(&path).unwrap().commit(Existing::Replace).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"");
        assert_eq!(names(folder.path()), ["a.raw"]);
    }

    #[test]
    fn released_file_is_abandoned_only_when_its_process_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let new = NewFile::beside(&folder.path().join("a.raw")).unwrap();
        new.file().write_all_at(b"content", 0).unwrap();
        let Released { path, _guard: guard } = new.release().unwrap();
        remove_abandoned(folder.path());
        assert!(path.exists());
        guard.as_file().unlock().unwrap();
        remove_abandoned(folder.path());
        assert!(names(folder.path()).is_empty());
    }

    #[test]
    fn replacing_a_file_preserves_backups_of_older_versions() {
        let folder = tempfile::tempdir().unwrap();
        let [path, backup] = ["a.raw", "a.raw.lunkeep-old"].map(|name| folder.path().join(name));
        std::fs::write(&path, "old").unwrap();
        std::fs::write(&backup, "older").unwrap();
        NewFile::beside(&path).unwrap().commit(Existing::Replace).unwrap();
        assert_eq!(std::fs::read(&backup).unwrap(), b"older");
        assert_eq!(names(folder.path()).len(), 2);
    }

    #[test]
    fn second_name_of_an_interrupted_replacement_is_removed_at_each_open() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.raw");
        std::fs::write(&path, "old").unwrap();
        for _ in 0..2 {
            hard_link(&path, temporary_backup(&path, path.metadata().unwrap().ino())).unwrap();
            remove_abandoned_beside(&path);
            assert_eq!(names(folder.path()), ["a.raw"]);
        }
    }

    #[test]
    fn file_with_maximum_length_name_can_be_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("€".repeat(85));
        std::fs::write(&path, "old").unwrap();
        NewFile::beside(&path).unwrap().commit(Existing::Replace).unwrap();
        assert_eq!(names(folder.path()), ["€".repeat(85)]);
    }

    #[test]
    fn special_file_is_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("device");
        // A socket stands in for a device node, which only root can create.
        let _socket = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let error = NewFile::beside(&path).unwrap_err().to_string();
        assert!(error.contains("device: it is not a regular file"), "{error}");
        assert_eq!(names(folder.path()), ["device"]);
    }
}
