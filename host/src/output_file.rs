//! A file that a command writes under a name that the user gave.
//!
//! The data goes to a new file in the same directory, which replaces the previous file only when it is
//! complete and durable. A command that fails or is killed therefore leaves the previous file. A symbolic link
//! is followed, and a file that another program has locked is never replaced. Pipes, devices and open
//! descriptors such as `/dev/stdout` cannot be replaced, and are written directly.
//!
//! The files hold disk data, so a new one is for its owner alone. A replaced one keeps its permissions.
//!
//! The target's images have their own `NewFile`, which also updates their locks, marks and state.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{
    FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown,
};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FlockOperation, Mode, OFlags, XattrFlags, fcntl_lock};
use rustix::io::Errno;
use tempfile::TempPath;

use crate::answer::Answer;
use crate::file_system::Kind;
use crate::mounts::is_mount_root;
use crate::replace::{Backup, folder_of, with_suffix};
use crate::replaced;

/// Suffix of the file that a later run can [resume](OutputFile::resume).
const PARTIAL: &str = ".lunkeep-partial";
/// Suffix of the new file on file systems without `O_TMPFILE`. The next run replaces one that a signal left.
const NEW: &str = ".lunkeep-new";
/// Where the previous file is during a rename that could destroy it.
const BACKUP: Backup = Backup::with_suffix(".lunkeep-old");
/// `MAXSYMLINKS` of Linux.
const LINKS_MAX: usize = 40;
/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX` of Linux.
const ATTRIBUTE_LEN_MAX: usize = 65_536;
const ACL: &str = "system.posix_acl_access";
const PRIVATE: u32 = 0o600;

/// An output file. Dropping it without [`OutputFile::commit`] discards what was written.
#[derive(Debug)]
pub struct OutputFile {
    file: File,
    /// `None` once committed, and if the destination is written directly.
    pending: Option<Pending>,
}

#[derive(Debug)]
struct Pending {
    destination: PathBuf,
    /// `None` if the new file has no name, so that it disappears with the process.
    name: Option<TempPath>,
    /// The previous file, locked so that no target starts to serve it.
    previous: Option<File>,
}

impl OutputFile {
    /// Starts an empty file that is to become `path`.
    ///
    /// # Errors
    /// Fails if `path` is in use, or cannot be written or replaced.
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::start(path, PRIVATE, false)
    }

    /// Like [`OutputFile::create`], but the new file outlives a killed process, for [`OutputFile::resume`].
    ///
    /// # Errors
    /// As [`OutputFile::create`].
    pub fn create_resumable(path: &Path) -> io::Result<Self> {
        Self::start(path, PRIVATE, true)
    }

    /// Reopens the uncommitted file of [`OutputFile::create_resumable`], if there is one.
    ///
    /// # Errors
    /// Fails if that file or `path` is in use or cannot be written.
    pub fn resume(path: &Path) -> io::Result<Option<Self>> {
        let Some(destination) = resolve(path)? else { return Ok(None) };
        let name = with_suffix(&destination, PARTIAL);
        let Some(file) = lock(&name)? else { return Ok(None) };
        let previous = lock(&destination)?;
        let name = Some(TempPath::try_from_path(name)?);
        Ok(Some(Self { file, pending: Some(Pending { destination, name, previous }) }))
    }

    /// Opens the existing file `path` to change it in place. Returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if it is in use or cannot be written.
    pub fn in_place(path: &Path) -> io::Result<Option<Self>> {
        let Some(file) = lock(path)? else { return Ok(None) };
        replaced::note(&file)?;
        Ok(Some(file.into()))
    }

    fn start(path: &Path, mode: u32, is_resumable: bool) -> io::Result<Self> {
        let Some(destination) = resolve(path)? else {
            return open_directly(path).map(Self::from);
        };
        let previous = lock(&destination)?;
        // If that is unknown, the rename fails and changes nothing.
        if is_mount_root(&destination) == Answer::Yes {
            return Err(io::Error::other("a mount point cannot be replaced; mount its directory instead"));
        }
        let mode = if previous.is_some() { PRIVATE } else { mode };
        let created = create_beside(&destination, mode, is_resumable);
        let (file, name) = created.map_err(|error| match (error.kind(), &previous) {
            (ErrorKind::PermissionDenied, Some(_)) => io::Error::new(
                error.kind(),
                "it cannot be replaced, because its directory is not writable; choose another directory",
            ),
            _ => error,
        })?;
        Ok(Self { file, pending: Some(Pending { destination, name, previous }) })
    }

    /// The file to write to.
    #[must_use]
    pub const fn file(&self) -> &File {
        &self.file
    }

    /// Leaves a resumable file in place when it is dropped.
    pub fn keep(&mut self) {
        if let Some(Pending { name: Some(name), .. }) = &mut self.pending {
            name.disable_cleanup(true);
        }
    }

    /// Makes the data durable, and puts the file in the place of the previous one. It can still be written.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the destination has come into use.
    pub fn commit(&mut self) -> io::Result<()> {
        sync(&self.file)?;
        let Some(pending) = &mut self.pending else { return Ok(()) };
        // Lock again, because the name may lead to another file by now.
        pending.previous = None;
        pending.previous = lock(&pending.destination)?;
        if let Some(previous) = &pending.previous {
            imitate(&self.file, previous)?;
            replaced::note(&self.file)?;
            sync(&self.file)?;
        }
        let folder = folder_of(&pending.destination);
        let link = |name: &Path| {
            let descriptor = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            Ok(rustix::fs::linkat(CWD, descriptor, CWD, name, AtFlags::SYMLINK_FOLLOW)?)
        };
        let mut name = match pending.name.take() {
            Some(name) => name,
            None => tempfile::Builder::new().prefix(NEW).make_in(folder, link)?.into_temp_path(),
        };
        // From here on, the new file may be the only one with data.
        name.disable_cleanup(true);
        // Other programs do not look for a backup, so one is used only where a plain rename is unsafe.
        let renamed = match Kind::at(folder) {
            Kind::Smb => BACKUP.rename(&name, &pending.destination),
            _ => fs::rename(&name, &pending.destination),
        };
        renamed
            .map_err(|error| io::Error::other(format!("{error}; the new data is in {}", name.display())))?;
        // A directory that can be written but not read cannot be synced.
        let synced = File::open(folder).map_or(Ok(()), |folder| sync(&folder));
        self.pending = None;
        synced
    }
}

/// Writes to an open file directly.
impl From<File> for OutputFile {
    fn from(file: File) -> Self {
        Self { file, pending: None }
    }
}

/// Lets `write` fill an empty directory, and then replaces the files of the same names in `folder`. They
/// are documentation, so only the umask restricts them.
///
/// # Errors
/// Fails if `write` does, or as [`OutputFile`].
pub fn write_all(folder: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let written = tempfile::Builder::new().prefix(NEW).tempdir_in(folder)?;
    write(written.path())?;
    fs::read_dir(&written)?.try_for_each(|entry| {
        let entry = entry?;
        let mut output = OutputFile::start(&folder.join(entry.file_name()), 0o666, false)?;
        output.file().write_all(&fs::read(entry.path())?)?;
        output.commit()
    })
}

/// Follows symbolic links to the name to replace, which need not exist. `None` if `path` cannot be replaced.
fn resolve(path: &Path) -> io::Result<Option<PathBuf>> {
    if path.metadata().is_ok_and(|found| !found.is_file()) || path.as_os_str().as_bytes().ends_with(b"/") {
        return Ok(None);
    }
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(link) = path.read_link() else { return Ok(Some(path)) };
        // A link in /proc stands for an open descriptor, whose owner would keep the previous file.
        if Kind::at(folder_of(&path)) == Kind::Proc {
            return Ok(None);
        }
        path = folder_of(&path).join(link);
    }
    Err(Errno::LOOP.into())
}

fn open_directly(path: &Path) -> io::Result<File> {
    let kind = path.metadata()?.file_type();
    if kind.is_file() {
        // Continue a descriptor's file: the shell has already truncated it, unless the user asked for `>>`.
        let mut file = lock(path)?.ok_or(ErrorKind::NotFound)?;
        return file.seek(SeekFrom::End(0)).map(|_| file);
    }
    // O_EXCL fails if a block device is mounted or served (open(2)).
    let flags = if kind.is_block_device() { OFlags::EXCL } else { OFlags::empty() };
    let opened = File::options().write(true).custom_flags(flags.bits().cast_signed()).open(path);
    opened.map_err(|error| if error.kind() == ErrorKind::ResourceBusy { in_use() } else { error })
}

fn create_beside(destination: &Path, mode: u32, is_resumable: bool) -> io::Result<(File, Option<TempPath>)> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    if !is_resumable
        && Path::new("/proc/self/fd").exists()
        && let Ok(file) = rustix::fs::open(folder_of(destination), flags, Mode::from_raw_mode(mode))
    {
        return Ok((file.into(), None));
    }
    let name = with_suffix(destination, if is_resumable { PARTIAL } else { NEW });
    if let Some(_abandoned) = lock(&name)? {
        fs::remove_file(&name)?;
    }
    let file = File::options().read(true).write(true).create_new(true).mode(mode).open(&name)?;
    take_lock(&file)?;
    Ok((file, Some(TempPath::try_from_path(name)?)))
}

/// Opens `path` for writing, and locks it until it is closed. Returns `None` if it does not exist.
fn lock(path: &Path) -> io::Result<Option<File>> {
    // A file may be writable but not readable.
    let opened = File::options().read(true).write(true).open(path);
    match opened.or_else(|_| File::options().write(true).open(path)) {
        Ok(file) => take_lock(&file).map(|()| Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn take_lock(file: &File) -> io::Result<()> {
    // QEMU takes only byte-range locks. Test for them first, because NFS turns `flock` into one (flock(2)).
    let tested = fcntl_lock(file, FlockOperation::NonBlockingLockExclusive)
        .and_then(|()| fcntl_lock(file, FlockOperation::NonBlockingUnlock));
    let is_locked = matches!(tested, Err(Errno::AGAIN | Errno::ACCESS))
        || match file.try_lock() {
            Ok(()) => false,
            Err(TryLockError::WouldBlock) => true,
            // SMB reports a lock conflict as EACCES. Other errors mean that locks are unsupported.
            Err(TryLockError::Error(error)) => error.kind() == ErrorKind::PermissionDenied,
        };
    if is_locked { Err(in_use()) } else { Ok(()) }
}

fn in_use() -> io::Error {
    let message = "another program uses this file, perhaps a target that serves it; nothing was written";
    io::Error::new(ErrorKind::ResourceBusy, message)
}

/// Gives `file` the owner, permissions and extended attributes of `previous`, as far as permitted.
fn imitate(file: &File, previous: &File) -> io::Result<()> {
    let old = previous.metadata()?;
    let mut mode = old.mode() & 0o777;
    // The new file may have inherited its directory's default ACL.
    let _ = rustix::fs::fremovexattr(file, ACL);
    let mut names = vec![0; ATTRIBUTE_LEN_MAX];
    let mut value = vec![0; ATTRIBUTE_LEN_MAX];
    let len = rustix::fs::flistxattr(previous, &mut names[..]).unwrap_or(0);
    let is_kept = |name: &&[u8]| !name.starts_with(b"security.") || *name == b"security.selinux";
    for name in names[..len].split(|byte| *byte == 0).filter(is_kept).map(OsStr::from_bytes) {
        let copied = rustix::fs::fgetxattr(previous, name, &mut value[..])
            .and_then(|len| rustix::fs::fsetxattr(file, name, &value[..len], XattrFlags::empty()));
        // The group bits were the ACL's mask (acl(5)), and would now grant access to the owning group.
        if copied.is_err() && name == ACL {
            mode &= 0o707;
        }
    }
    if file.metadata()?.gid() != old.gid() && fchown(file, None, Some(old.gid())).is_err() {
        mode &= 0o707;
    }
    // Some file systems have no permissions, and only root can give a file away.
    drop(file.set_permissions(Permissions::from_mode(mode)));
    drop(fchown(file, Some(old.uid()), None));
    Ok(())
}

/// Syncs a file, unless it is of a kind that cannot be synced, such as a pipe (fsync(2)).
fn sync(file: &File) -> io::Result<()> {
    match rustix::fs::fsync(file) {
        Err(Errno::INVAL) => Ok(()),
        synced => Ok(synced?),
    }
}
