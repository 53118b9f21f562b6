//! A host file or block device as a [`BlockFile`].
//!
//! File system support for punching holes, zeroing ranges and non-blocking reads is detected by trying,
//! remembered per file, and emulated if missing (`zeroing`). A block device reports its capabilities
//! (`device`). Out-of-space errors keep their kind, so that the disk can distinguish them from a failed
//! medium.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, IoSlice, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use lunkeep_host::Answer;
use lunkeep_host::file_system::Kind;
use lunkeep_host::mounts::is_mount_root;
use parking_lot::Mutex;
use rustix::fs::{
    FallocateFlags, NFS_SUPER_MAGIC, OFlags, SeekFrom, fcntl_getfl, fcntl_setfl, fdatasync, fstatfs, seek,
};
use rustix::io::{Errno, ReadWriteFlags, preadv2, pwritev};
use smallvec::SmallVec;

use self::cache_record::CacheState;
use self::device::Device;
use self::direct::Direct;
use self::header_guard::HeaderGuard;
use self::unsynced::Unsynced;
use super::stamps::{self, Stamp};
use super::{host_lock, lock_holder};
use crate::image::block_file::DirectFile;
use crate::image::{Access, BlockFile, Deallocation, Extent, FileKey, FileVersion, Storage};
use crate::refusal::{Code, Explain, Refusal};
use crate::store::claims::ImageId;
use crate::store::files::followed::current_path;
use crate::store::latest::Latest;
use crate::store::stat::owner_note;

pub(crate) mod baseline;
mod cache_record;
mod checksum_cache;
pub(super) mod device;
pub(crate) mod direct;
pub mod header_guard;
pub mod mark;
mod mount;
mod sidecar;
mod sys;
mod unsynced;
mod write_id;
mod zeroing;

/// Maximum number of buffers per system call (`UIO_MAXIOV`).
const MAX_BUFFERS: usize = 1024;

/// Magic numbers (`linux/magic.h`) of the file systems on which io_uring is not used: FUSE, CIFS and SMB2.
/// io_uring runs their I/O on a few shared kernel threads, all of which one hung file could block. Nor is
/// io_uring used for block devices, since Proxmox has reported hangs on LVM and krbd.
const WITHOUT_RING: [i128; 3] = [0x6573_5546, 0xff53_4d42, 0xfe53_4d42];

/// How long to wait, and how often to poll, for the release of a file lock whose holder has exited.
const ORPHANED_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const ORPHANED_LOCK_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a killed target's QEMU process to release its lock. QEMU syncs the image before it
/// exits.
const ORPHANED_QEMU_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a file could not be opened or created.
#[derive(Debug, thiserror::Error)]
pub enum HostFileError {
    /// A system call failed.
    #[error("{}: {source}{}", path.display(), owner_note(path, source))]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A lock on the file is held.
    #[error("{} is in use: {} has it open{}", path.display(), holder.as_deref().unwrap_or("another process"), remedy(holder.as_deref(), *access))]
    InUse {
        /// The file.
        path: PathBuf,
        /// The requested access mode.
        access: Access,
        /// The process that holds the lock, if it can be identified.
        holder: Option<String>,
    },
    /// The file at this path was replaced while it was being opened.
    #[error("{} was replaced while it was being opened; try again", path.display())]
    Replaced {
        /// The path.
        path: PathBuf,
    },
    /// A directory, a pipe or the like.
    #[error("{} is neither a file nor a block device", path.display())]
    NotABlockFile {
        /// The path.
        path: PathBuf,
    },
}

/// Advice to append to the error message when a file cannot be opened with `access` because the process
/// `holder` has locked it.
fn remedy(holder: Option<&str>, access: Access) -> &'static str {
    match access {
        _ if holder == Some(&lock_holder::this_process()) => {
            ": it is the image of a LUN, or the parent of one"
        }
        Access::ReadOnly => " for writing; stop that process first",
        Access::ReadWrite => "; stop that process first, or open the image read-only in both",
    }
}

/// Sets `O_NOATIME`, because updating the access time can make even a cached read wait for the journal. This
/// works only for the file's owner.
fn disable_atime(file: &File) {
    let _ = fcntl_getfl(file).and_then(|flags| fcntl_setfl(file, flags | OFlags::NOATIME));
}

/// The device and inode from `metadata`.
pub(super) fn key_of(metadata: &Metadata) -> FileKey {
    FileKey { device: metadata.dev(), inode: metadata.ino() }
}

/// Whether `path` is a "silly rename": the name that NFS, FUSE or SMB gives a deleted file that is still
/// open.
pub fn is_silly_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    [".nfs", ".fuse_hidden", ".__smb"].iter().any(|prefix| name.starts_with(prefix))
}

/// An open, locked file or block device.
#[derive(Debug)]
pub struct HostFile {
    file: Arc<File>,
    path: Latest<PathBuf>,
    /// The device and inode. Cached, because the file system may stop responding.
    key: OnceLock<FileKey>,
    /// The file's inode number and birth time; `None` unless the file is locked.
    id: Option<ImageId>,
    /// The properties of a block device; `None` for a regular file.
    device: Option<Device>,
    /// The device number of the block device, or of a regular file's file system. Zero unless the file is
    /// locked.
    device_number: u64,
    file_system: OnceLock<Kind>,
    unsynced: Unsynced,
    cannot_read_without_waiting: AtomicBool,
    cannot_punch: AtomicBool,
    cannot_zero: AtomicBool,
    /// Whether the file may have a sidecar.
    allows_sidecar: AtomicBool,
    /// The path of a metadata sidecar file that was matched to this image by its content, instead of by the
    /// inode number in its name.
    adopted: Mutex<Option<PathBuf>>,
    /// Whether io_uring may access the file. True only if the file is locked, because an io_uring write can
    /// outlive a killed process. The kernel keeps the lock until the write ends, which prevents a restarted
    /// target from completing a fence too early.
    has_extents: bool,
    direct: Direct,
    /// Whether the file is locked for writing. Other files, such as parents, may be shared and stay cached.
    is_owned: AtomicBool,
    direct_reads: DirectFile,
    /// Whether the file is on NFS, which reports a failed writeback to the next write, and then not to the
    /// next sync (`nfs_file_write` in Linux).
    is_on_nfs: bool,
    writeback_failed: AtomicBool,
    cache: CacheState,
    /// The state in which a read-only image was loaded.
    stamp: OnceLock<Stamp>,
    header_guard: OnceLock<Arc<HeaderGuard>>,
}

impl HostFile {
    /// Opens and locks an existing file, for one writer or several readers.
    ///
    /// # Errors
    /// Fails if the path cannot be opened, is not a file or block device, is locked, or is replaced
    /// meanwhile.
    pub fn open(path: &Path, access: Access) -> Result<Self, HostFileError> {
        Self::open_sharing(path, access, false)
    }

    /// As [`Self::open`]. With `allow_in_use`, a block device may be mounted or held by something else.
    #[doc(hidden)]
    pub fn open_sharing(path: &Path, access: Access, allow_in_use: bool) -> Result<Self, HostFileError> {
        let io = |source| HostFileError::Io { path: path.to_owned(), source };
        // Check before opening, because opening a FIFO would block.
        let kind = fs::metadata(path).map_err(io)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(HostFileError::NotABlockFile { path: path.to_owned() });
        }
        let mut options = OpenOptions::new();
        options.read(true).write(access == Access::ReadWrite);
        if kind.is_block_device() && access == Access::ReadWrite && !allow_in_use {
            // Without O_CREAT, O_EXCL fails if the device is in use, for example mounted (open(2)).
            options.custom_flags(OFlags::EXCL.bits().cast_signed());
        }
        let file = Self::locked(host_lock::open(&options, path).map_err(io)?, path, access)?;
        // Check that `path` still refers to the locked file. Another process may have replaced the file,
        // under its own lock, between our open and our lock. The old file may now be a parent image, which
        // must not be written.
        if file.is_at(path) { Ok(file) } else { Err(HostFileError::Replaced { path: path.to_owned() }) }
    }

    /// Creates an empty file and locks it for writing.
    ///
    /// # Errors
    /// Fails if the file exists, or cannot be created or locked.
    pub fn create_new(path: &Path) -> Result<Self, HostFileError> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .open(path)
            .map_err(|source| HostFileError::Io { path: path.to_owned(), source })?;
        Self::locked(file, path, Access::ReadWrite)
    }

    /// Locks and wraps an open file, such as a temporary one. `path` names it in errors.
    ///
    /// # Errors
    /// Fails if another open file holds the lock, or on an I/O error.
    pub fn locked(file: File, path: &Path, access: Access) -> Result<Self, HostFileError> {
        let io = |source| HostFileError::Io { path: path.to_owned(), source };
        let take = || host_lock::take(&file, access).map_err(|e| io(e.into()));
        let until = Instant::now() + ORPHANED_QEMU_TIMEOUT;
        let mut is_taken = take()?;
        while !is_taken && lock_holder::is_orphaned_qemu(&file) && Instant::now() < until {
            std::thread::sleep(ORPHANED_LOCK_INTERVAL);
            is_taken = take()?;
        }
        if !is_taken {
            let holder = lock_holder::name(&file);
            // If no running process holds the lock, retry for a while: a killed process's lock is released
            // only when its outstanding I/O completes.
            let is_running = holder.is_some() || lock_holder::has_hidden_holder(&file);
            let until = Instant::now() + ORPHANED_LOCK_TIMEOUT;
            while !take()? {
                if is_running || Instant::now() >= until {
                    return Err(HostFileError::InUse { path: path.to_owned(), access, holder });
                }
                std::thread::sleep(ORPHANED_LOCK_INTERVAL);
            }
        }
        let metadata = file.metadata().map_err(io)?;
        let device = metadata
            .file_type()
            .is_block_device()
            .then(|| Device::of(&file, path, access))
            .transpose()
            .map_err(io)?;
        disable_atime(&file);
        let mut found = Self::unlocked(file, path);
        (found.device, found.id) = (device, Some(ImageId::of(&metadata)));
        found.is_owned = AtomicBool::new(access == Access::ReadWrite);
        found.device_number = if found.device.is_some() { metadata.rdev() } else { metadata.dev() };
        let file_system = fstatfs(&found.file).ok().filter(|_| found.device.is_none()).map(|fs| fs.f_type);
        found.is_on_nfs = file_system == Some(NFS_SUPER_MAGIC);
        // Do not use io_uring on ramfs, where reading a hole allocates memory, or on NFS, where this
        // `HostFile` must see every write error.
        found.has_extents = file_system
            .is_some_and(|kind| !WITHOUT_RING.contains(&(i128::from(kind) & 0xffff_ffff)))
            && lock_holder::is_locked(&found.file)
            && !found.is_on_ramfs()
            && !found.is_on_nfs;
        Ok(found)
    }

    /// Wraps a file without locking it, for inspection. Reads may see another process's partial changes.
    #[doc(hidden)]
    pub fn unlocked(file: File, path: &Path) -> Self {
        Self {
            file: Arc::new(file),
            has_extents: false,
            direct: Direct::default(),
            is_owned: AtomicBool::new(false),
            direct_reads: DirectFile::default(),
            is_on_nfs: false,
            writeback_failed: AtomicBool::new(false),
            cache: CacheState::default(),
            stamp: OnceLock::new(),
            header_guard: OnceLock::new(),
            path: path.to_owned().into(),
            key: OnceLock::new(),
            device: None,
            device_number: 0,
            file_system: OnceLock::new(),
            unsynced: Unsynced::default(),
            cannot_read_without_waiting: AtomicBool::new(false),
            cannot_punch: AtomicBool::new(false),
            cannot_zero: AtomicBool::new(false),
            allows_sidecar: AtomicBool::new(false),
            adopted: Mutex::default(),
            id: None,
        }
    }

    /// The path by which it was opened.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Runs `rename`, which gives the file the path `to`.
    #[doc(hidden)]
    pub fn rename(&self, to: &Path, rename: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        // A rename changes the ctime, which must not look like a change by another process.
        self.renew_cache_record();
        rename().map(|()| self.path.set(to.into()))
    }

    /// The file's device and inode.
    ///
    /// # Errors
    /// Fails if the file's metadata cannot be read.
    pub fn key(&self) -> io::Result<FileKey> {
        if let Some(key) = self.key.get() {
            return Ok(*key);
        }
        let key = self.file.metadata().map(|m| key_of(&m))?;
        Ok(*self.key.get_or_init(|| key))
    }

    /// The identity that distinguishes this file from a later file with the same name. Does not block.
    #[doc(hidden)]
    pub const fn id(&self) -> Option<ImageId> {
        self.id
    }

    /// Whether `path` refers to this file.
    #[must_use]
    pub fn is_at(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|found| self.key().is_ok_and(|key| key == key_of(&found)))
    }

    /// The path that the file has now, unless it was deleted. Blocks.
    #[doc(hidden)]
    pub fn current_path(&self) -> Option<PathBuf> {
        current_path(&self.file).filter(|path| !is_silly_name(path) && self.is_at(path))
    }

    /// Whether the file was deleted, or another file has its `path`. A move alone does not count. Blocks.
    pub(crate) fn is_displaced(&self, path: &Path) -> bool {
        self.device.is_none() && !self.is_at(path) && (path.exists() || self.is_deleted())
    }

    /// Whether the file has no name any more. Blocks.
    #[doc(hidden)]
    pub fn is_deleted(&self) -> bool {
        let is_unlinked = self.file.metadata().is_ok_and(|found| found.nlink() == 0)
            || current_path(&self.file).is_some_and(|path| is_silly_name(&path));
        // SMB has no meaningful link count, so look for the new path too.
        self.device.is_none() && is_unlinked && self.current_path().is_none()
    }

    /// The length now. For a block device, [`BlockFile::len`] gives the length that is in use. Blocks.
    #[doc(hidden)]
    pub fn current_len(&self) -> io::Result<u64> {
        // All I/O is positional, so the file offset is free to use.
        Ok(rustix::fs::seek(&self.file, rustix::fs::SeekFrom::End(0))?)
    }

    /// Downgrades the lock to read-only, so that other readers can open the file.
    ///
    /// # Errors
    /// Fails if the lock cannot be changed.
    pub fn share(&self) -> io::Result<()> {
        self.relock(Access::ReadOnly)
    }

    /// Upgrades the lock for writing.
    ///
    /// # Errors
    /// `ResourceBusy` if another reader has the file open, or the error from locking.
    pub fn own(&self) -> io::Result<()> {
        self.relock(Access::ReadWrite)
    }

    fn relock(&self, access: Access) -> io::Result<()> {
        if !host_lock::take(&self.file, access)? {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        self.is_owned.store(access == Access::ReadWrite, Ordering::Relaxed);
        Ok(())
    }

    /// Syncs the directory that contains `path`, which makes a new or changed name durable.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened or synced.
    pub fn sync_folder_of(path: &Path) -> io::Result<()> {
        let folder = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(folder)?.sync_all()
    }

    /// A weak reference to the open file, for a monitor that must not keep it locked.
    #[doc(hidden)]
    pub fn descriptor(&self) -> std::sync::Weak<File> {
        Arc::downgrade(&self.file)
    }

    /// Checks that a child process can hold the file's lock by inheriting this descriptor, while it writes
    /// through a descriptor of its own.
    pub(crate) fn check_lock_inheritance(&self) -> io::Result<()> {
        // Reject SMB, whose mandatory locks would block the child's I/O through its own descriptor.
        if lock_holder::is_locked(&self.file) && Kind::of(&self.file) != Kind::Smb {
            return Ok(());
        }
        Err(io::Error::other("QEMU cannot write it safely on SMB or on a file system without locks"))
    }

    /// The logical sector size of a block device.
    #[doc(hidden)]
    pub fn sector_size(&self) -> Option<u32> {
        self.device.as_ref().map(|device| device.sector)
    }

    /// Fails if the file's length or headers have changed since [`BlockFile::note_loaded`].
    #[doc(hidden)]
    pub fn check_unchanged(&self) -> io::Result<()> {
        match self.stamp.get() {
            Some(stamp) if !stamp.has_same_headers(&self.file)? => Err(stamps::modified(&self.path)),
            _ => Ok(()),
        }
    }

    /// Whether not even the modification time has changed since [`BlockFile::note_loaded`].
    pub(super) fn is_untouched(&self) -> bool {
        self.stamp.get().is_none_or(|stamp| stamp.is_untouched(&self.file).unwrap_or(false))
    }

    /// Makes writes and syncs fail once another process is found to have changed the sector at `offset`, or
    /// to have truncated the file. Reads continue, because a reopen inspects the new content.
    #[doc(hidden)]
    pub fn guard_header(&self, offset: u64) -> io::Result<()> {
        let len = self.len()?;
        self.header_guard.get_or_init(|| Arc::new(HeaderGuard::new(&self.file, len, offset)));
        Ok(())
    }

    #[doc(hidden)]
    pub fn header_guard(&self) -> Option<&Arc<HeaderGuard>> {
        self.header_guard.get()
    }

    /// Fails if another process has changed the [guarded](Self::guard_header) sector. Blocks.
    pub(super) fn check_header(&self) -> io::Result<()> {
        self.header_guard().map_or(Ok(()), |guard| guard.check(&self.file))
    }

    /// See [`HeaderGuard::try_check`].
    #[doc(hidden)]
    pub fn try_check_header(&self) -> io::Result<()> {
        self.header_guard().map_or(Ok(()), |guard| guard.try_check(&self.file))
    }

    /// See [`HeaderGuard::status`].
    pub(super) fn header_status(&self) -> io::Result<()> {
        self.header_guard().map_or(Ok(()), |guard| guard.status())
    }

    /// Must precede each change to the file.
    fn prepare_change(&self) -> io::Result<()> {
        self.header_status().map(|()| self.renew_cache_record())
    }

    fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        match self.direct.alignment() {
            Some(alignment) => direct::read(&self.file, alignment, buf, offset),
            None if self.is_on_ramfs() => self.read_around_holes(buf, offset),
            None => self.file.read_exact_at(buf, offset),
        }
    }

    fn write(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.prepare_change()?;
        if let Some(alignment) = self.direct.alignment() {
            return self.direct.write(&self.file, alignment, bufs, offset);
        }
        let mut offset = offset;
        for bufs in bufs.chunks(MAX_BUFFERS) {
            let mut rest: SmallVec<IoSlice<'_>, 4> = SmallVec::from(bufs);
            let mut rest = rest.as_mut_slice();
            IoSlice::advance_slices(&mut rest, 0);
            while !rest.is_empty() {
                match pwritev(&self.file, rest, offset) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(n) => {
                        IoSlice::advance_slices(&mut rest, n);
                        offset = offset.saturating_add(u64::try_from(n).unwrap_or(u64::MAX));
                    }
                    Err(Errno::INTR) => {}
                    Err(e) => {
                        self.writeback_failed.fetch_or(self.is_on_nfs, Ordering::SeqCst);
                        return Err(e.into());
                    }
                }
            }
        }
        Ok(())
    }

    fn note_failed_sync(&self) {
        self.revoke_cache_id();
        self.header_guard().inspect(|guard| guard.disable());
    }

    /// Makes the modification time final and durable, which `fdatasync` does not.
    #[doc(hidden)]
    pub fn sync_modified(&self) -> io::Result<()> {
        // An SMB server updates the time some seconds after a write, unless the client has set it.
        if Kind::of(&self.file) == Kind::Smb {
            drop(self.file.set_modified(self.file.metadata()?.modified()?));
        }
        self.file.sync_all()
    }
}

impl Drop for HostFile {
    fn drop(&mut self) {
        host_lock::release(&self.file);
    }
}

impl BlockFile for HostFile {
    fn len(&self) -> io::Result<u64> {
        match &self.device {
            Some(device) => Ok(device.len()),
            None => match self.file.metadata()? {
                // An unlocked block device has no `Device`.
                found if found.file_type().is_block_device() => Ok(seek(&self.file, SeekFrom::End(0))?),
                found => Ok(found.len()),
            },
        }
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        match self.header_guard() {
            Some(guard) => guard.read(offset.saturating_add(buf.len() as u64), || self.read(buf, offset)),
            None => self.read(buf, offset),
        }
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        // A direct read waits for the device, also with RWF_NOWAIT.
        if self.cannot_read_without_waiting.load(Ordering::Relaxed) || self.direct.alignment().is_some() {
            return Ok(false);
        }
        let len = buf.len();
        match preadv2(&self.file, &mut [IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT) {
            // A short read is a partial miss or the end of the file. The blocking read handles both.
            Ok(n) => Ok(n == len),
            Err(Errno::AGAIN | Errno::INTR) => Ok(false),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {
                self.cannot_read_without_waiting.store(true, Ordering::Relaxed);
                Ok(false)
            }
            Err(e) => Err(e.into()),
        }
    }

    fn storage(&self) -> Storage {
        Storage { id: NonZeroU64::new(self.device_number), is_direct: self.direct.alignment().is_some() }
    }

    fn version(&self) -> io::Result<Option<FileVersion>> {
        let found = self.file.metadata()?;
        let modified = found.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let created = found.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(found.is_file().then(|| FileVersion { created, modified, inode: found.ino() }))
    }

    fn note_loaded(&self) -> io::Result<()> {
        if self.stamp.get().is_none() && !fcntl_getfl(&self.file)?.contains(OFlags::RDWR) {
            drop(self.stamp.set(Stamp::of(&self.file)?));
        }
        Ok(())
    }

    fn write_id(&self) -> Option<uuid::Uuid> {
        write_id::get(&self.file)
    }

    fn set_write_id(&self, id: uuid::Uuid) -> io::Result<bool> {
        self.prepare_change()?;
        let is_stored = write_id::set(&self.file, id);
        self.file.sync_all().inspect_err(|_| self.note_failed_sync())?;
        Ok(is_stored)
    }

    fn cached_checksum(&self, key: u64) -> Option<u64> {
        checksum_cache::get(&self.file, key)
    }

    fn cache_checksum(&self, key: u64, sum: u64) {
        checksum_cache::set(&self.file, key, sum);
    }

    fn has_extents(&self) -> bool {
        self.has_extents
    }

    fn extent(&self, offset: u64, len: u64) -> Option<Extent> {
        let alignment = self.direct.alignment().unwrap_or(1);
        let is_aligned = (offset | len).is_multiple_of(alignment as u64);
        (self.has_extents && is_aligned).then(|| {
            let mut extent = Extent::new(self.file.clone(), self.device_number, offset, alignment);
            extent.direct = self.is_owned.load(Ordering::Relaxed).then(|| self.direct_reads.clone());
            extent
        })
    }

    fn set_direct_io(&self, block: Option<u32>) -> io::Result<()> {
        self.direct.set(&self.file, block)
    }

    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let written = match self.header_guard() {
            Some(guard) => guard.write(&self.file, bufs, offset, || self.write(bufs, offset)),
            None => self.write(bufs, offset),
        };
        self.unsynced.note_write();
        written
    }

    fn companion(&self, create: bool) -> io::Result<Option<Arc<dyn BlockFile>>> {
        if !self.allows_sidecar.load(Ordering::Relaxed) {
            return Ok(None);
        }
        // It would be in a container's own layer, which neither the host nor the next container sees.
        if create && is_mount_root(&self.path) == Answer::Yes {
            return Err(io::Error::other("the image is mounted without its directory"));
        }
        let path = match self.sidecar_path() {
            // If the path cannot be determined, no sidecar can have been created.
            Err(_) if !create => return Ok(None),
            path => path?,
        };
        // Open the sidecar read-only if the image is read-only, since the file system may not be writable.
        let is_writer = create || fcntl_getfl(&self.file)?.contains(OFlags::RDWR);
        match OpenOptions::new()
            .read(true)
            .write(is_writer)
            .create(create)
            .truncate(false)
            .mode(0o600)
            .open(&path)
        {
            Ok(file) => {
                if create {
                    self.note_sidecar(Some(&path));
                }
                Ok(Some(Arc::new(Self::unlocked(file, &path))))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let owner = owner_note(&path, &error);
                Err(io::Error::new(error.kind(), format!("its sidecar {}: {error}{owner}", path.display())))
            }
            Err(error) => Err(error),
        }
    }

    fn drop_companion(&self) {
        if self.allows_sidecar.load(Ordering::Relaxed) {
            // Failing to remove the sidecar is harmless, because it is stale by now.
            let _ = self.sidecar_path().and_then(fs::remove_file);
            *self.adopted() = None;
            self.note_sidecar(None);
        }
    }

    fn host_file(&self) -> io::Result<Option<File>> {
        self.file.try_clone().map(Some)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.prepare_change()?;
        match self.device.as_ref().map(Device::len) {
            None => match self.header_guard() {
                Some(guard) => guard.set_len(&self.file, len),
                None => self.file.set_len(len),
            },
            Some(fixed) if fixed == len => Ok(()),
            Some(fixed) => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                format!("a block device of {fixed} bytes cannot be resized to {len} bytes"),
            )),
        }
    }

    fn is_device(&self) -> bool {
        self.device.is_some()
    }

    fn set_usable_len(&self, len: u64) -> io::Result<()> {
        match &self.device {
            Some(device) => device.grow(&self.file, len),
            None => self.set_len(len),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.header_status()?;
        loop {
            match self.unsynced.sync(|| fdatasync(&self.file)) {
                Err(Errno::INTR) => {}
                Ok(()) if self.writeback_failed.swap(false, Ordering::SeqCst) => {
                    self.note_failed_sync();
                    return Err(io::Error::other("the NFS server has rejected earlier writes"));
                }
                other => return other.inspect_err(|_| self.note_failed_sync()).map_err(io::Error::from),
            }
        }
    }

    fn zero_range(&self, range: Range<u64>) -> io::Result<()> {
        self.prepare_change()?;
        self.zero(range)
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.prepare_change()?;
        // Zero the range if the device supports only discard. A discarded range may not stay zero: dm-thin
        // with `skip_block_zeroing` shows old pool data once the chunk is written again.
        if crate::image::block_file::only_discards(self) { self.zero(range) } else { self.punch(range) }
    }

    fn deallocation(&self) -> Deallocation {
        self.probe_deallocation()
    }

    fn discard(&self, range: Range<u64>) -> io::Result<()> {
        self.prepare_change()?;
        match self.device.as_ref().map(|device| device.deallocation) {
            Some(Deallocation::Discarding { granularity }) => self.discard_units(&range, granularity),
            _ => self.punch(range),
        }
    }

    fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        self.prepare_change()?;
        if self.device.is_some() || range.is_empty() {
            return Ok(());
        }
        // Succeed even if preallocation is unsupported. A full disk is then detected only when data is
        // written.
        self.allocate(&AtomicBool::new(false), FallocateFlags::KEEP_SIZE, &range).map(|_| ())
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let len = self.len()?;
        // The part that a truncation has removed must not pass for a hole.
        if self.stamp.get().is_some_and(|stamp| len < stamp.len) {
            return Err(stamps::modified(&self.path));
        }
        self.data_in(offset..len)
    }
}

impl Explain for HostFileError {
    fn explain(&self) -> Refusal {
        match self {
            Self::Io { path, source } => {
                let mut refusal = Refusal::of(source, Code::Storage).about(path.display());
                refusal.cause.push_str(&owner_note(path, source));
                refusal
            }
            Self::InUse { .. } => Refusal::new(Code::ImageInUse, self),
            Self::Replaced { .. } => Refusal::new(Code::Changed, self),
            Self::NotABlockFile { .. } => Refusal::new(Code::InvalidImage, self),
        }
    }
}

#[cfg(test)]
mod tests;
