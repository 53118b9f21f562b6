//! Checks whether an open image file has been deleted, replaced, truncated or written by another process.
//!
//! The checks are more lenient on network file systems, where inode numbers, sizes and times can change
//! although the file has not.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FileType, OFlags, SeekFrom, Statx, StatxFlags, StatxTimestamp};
use rustix::io::Errno;

use super::volume::LOW_PERCENT;
use crate::backend::SwappableDisk;
use crate::backend::file::HostFile;
use crate::backend::file::host_file::header_guard::HeaderGuard;
use crate::backend::file::host_file::is_silly_name;
use crate::backend::file::stamps::hash_headers;
use crate::image::FileKey;
use crate::lun::health::{Block, Finding, Health, State};
use crate::manager::file_system::FileSystem;
use crate::manager::model::FileSystemSpace;
use crate::manager::space;
use crate::settings::paths::folder_of;
use crate::store::files::followed::current_path;
use crate::volume::lun::PreparedLun;

/// Asking for the modification time makes NFS write back all dirty pages (`nfs_getattr`), so the routine
/// check leaves it out.
const BASIC: StatxFlags = StatxFlags::TYPE
    .union(StatxFlags::INO)
    .union(StatxFlags::NLINK)
    .union(StatxFlags::SIZE)
    .union(StatxFlags::BTIME);

/// Tracks this process's changes to the files of a LUN.
#[derive(Clone)]
pub(super) struct Writer {
    /// Counts the requests of initiators, which may bypass `disk`.
    health: Arc<Health>,
    /// Counts every other write, such as the flush before a snapshot.
    disk: Weak<SwappableDisk>,
}

impl Writer {
    pub(super) fn new(lun: &PreparedLun, health: &Arc<Health>) -> Self {
        Self { health: health.clone(), disk: Arc::downgrade(&lun.disk) }
    }

    /// If two calls return the same `Some`, this process did not change the files between them.
    fn version(&self) -> Option<u64> {
        Some(self.health.write_version()? + self.disk.upgrade()?.write_version()?)
    }
}

/// A file's role in its LUN.
pub(super) enum Role {
    Image {
        /// Size of the virtual disk.
        size: u64,
        is_raw: bool,
        /// `None` if this process never writes the file.
        writer: Option<Writer>,
    },
    /// A data file of a VMDK image.
    Extent {
        writer: Option<Writer>,
    },
    Parent,
}

/// A watched file.
pub(super) struct Watch {
    /// Weak, so that the monitor never keeps a closed image open.
    file: Weak<File>,
    pub(super) key: FileKey,
    path: PathBuf,
    role: Role,
    header: Option<Arc<HeaderGuard>>,
    /// Locked for a whole check, which may hang.
    history: Mutex<History>,
    /// The result of the last check, and whether the file can still grow while its file system is low on
    /// space. `None` before the first check.
    result: Mutex<Option<(Finding, bool)>>,
}

#[derive(Default)]
struct History {
    file_system: Option<FileSystem>,
    /// The last two file lengths seen while this process was not writing. The truncation check compares
    /// against the smaller.
    lengths: Option<[u64; 2]>,
    was_short: bool,
    /// [`Writer::version`] at the last check.
    version: Option<u64>,
    content: Option<Content>,
    /// Set once a check finds that another process has modified the file, and kept until the image is
    /// reopened.
    modified: Option<Finding>,
    /// The inode number of the file that has replaced this one at its path, and whether the new file looks
    /// like a copy.
    successor: Option<(u64, bool)>,
}

/// A fingerprint of the file, taken while this process was not writing it.
struct Content {
    version: u64,
    len: u64,
    mtime: (i64, u32),
    sample: u64,
}

fn stat(file: &File, mask: StatxFlags) -> io::Result<Statx> {
    Ok(rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, mask)?)
}

const fn time(stamp: StatxTimestamp) -> (i64, u32) {
    (stamp.tv_sec, stamp.tv_nsec)
}

fn is_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::STALE | Errno::NOTDIR))
}

fn open_for_stat(path: &Path) -> io::Result<File> {
    // O_NONBLOCK avoids a hang if the path is now a FIFO. O_SYNC makes an SMB client query the server instead
    // of reusing a handle.
    let flags = OFlags::NONBLOCK | OFlags::SYNC;
    OpenOptions::new().read(true).custom_flags(flags.bits().cast_signed()).open(path)
}

fn is_same_file(own: &Statx, named: &Statx, file_system: FileSystem) -> bool {
    let id = |stat: &Statx| (stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino);
    let born = |stat: &Statx| (stat.stx_mask & StatxFlags::BTIME.bits() != 0).then(|| time(stat.stx_btime));
    // On SMB, fall back to creation time and size: with `noserverino` the client generates inode numbers, and
    // may give one file two different numbers.
    id(own) == id(named)
        || (file_system == FileSystem::Smb
            && born(own).is_some()
            && (born(own), own.stx_size) == (born(named), named.stx_size))
}

impl Watch {
    /// Creates a `Watch` without any system call, since an open [`HostFile`] caches its device and inode
    /// numbers.
    pub(super) fn new(file: &HostFile, path: &Path, role: Role) -> Option<Self> {
        let (history, result) = Default::default();
        Some(Self {
            file: file.descriptor(),
            key: file.key().ok()?,
            path: path.into(),
            header: file.header_guard().filter(|_| matches!(role, Role::Image { .. })).cloned(),
            role,
            history,
            result,
        })
    }

    pub(super) fn is_open(&self) -> bool {
        self.file.strong_count() > 0
    }

    /// The file's name in messages.
    pub(super) fn name(&self) -> String {
        match self.role {
            Role::Image { .. } => "the image".into(),
            Role::Extent { .. } => format!("the extent {}", self.path.display()),
            Role::Parent => format!("the parent image {}", self.path.display()),
        }
    }

    /// The result of the last check; `None` before the first check.
    pub(super) fn finding(&self) -> Option<Finding> {
        self.result.lock().as_ref().map(|(finding, _)| finding.clone())
    }

    /// Whether another process has touched or modified the file. Does not wait for a running check.
    pub(super) fn is_touched(&self) -> bool {
        self.history.try_lock().is_some_and(|history| history.modified.is_some())
    }

    /// Whether, at the last check, the file could still grow and its file system was low on space. `None`
    /// before the first check.
    pub(super) fn is_low_on_space(&self) -> Option<bool> {
        self.result.lock().as_ref().map(|(_, is_low)| *is_low)
    }

    /// The space of the file's file system. `None` unless the file is a writable image, and no device.
    pub(super) fn file_system(&self) -> Option<FileSystemSpace> {
        self.unallocated()?;
        space::of_file_system(&*self.file.upgrade()?).ok()
    }

    /// Where the file's file system is mounted, or else the file's directory.
    pub(super) fn mount_point(&self) -> PathBuf {
        let mount = self.file.upgrade().and_then(|file| lunkeep_host::mounts::entry_of(&file));
        mount.map_or_else(|| folder_of(&self.path).to_owned(), |mount| mount.mount_point)
    }

    /// By how many bytes writes can still make the file grow. `None` unless it is a writable image, and no device.
    pub(super) fn unallocated(&self) -> Option<u64> {
        let Role::Image { writer: Some(_), size, .. } = self.role else { return None };
        space::unallocated(&*self.file.upgrade()?, size)
    }

    /// Checks the file; may block for ever. Returns whether the result has changed.
    pub(super) fn check(&self, volume_is_low: bool) -> bool {
        let Some(file) = self.file.upgrade() else { return false };
        let is_low = volume_is_low && self.unallocated().is_some_and(|bytes| bytes > 0);
        let mut finding =
            self.inspect(&file, &mut self.history.lock()).unwrap_or_else(|error| self.check_failed(&error));
        if is_low && finding.state == State::Ok {
            finding.state = State::LowSpace;
            finding.reason =
                format!("the file system has less than {LOW_PERCENT}% free, and its images can outgrow that");
        }
        let result = (finding, is_low);
        self.result.lock().replace(result.clone()) != Some(result)
    }

    fn failed(&self, block: Block, what: impl std::fmt::Display) -> Finding {
        Finding {
            state: State::Failed,
            block,
            reason: format!("{} {what}", self.name()),
            ..Finding::default()
        }
    }

    /// The path no longer names the file. That is only a warning unless it blocks I/O.
    fn displaced(&self, block: Block, what: impl std::fmt::Display) -> Finding {
        let finding = if block == Block::Nothing { self.warning(what) } else { self.failed(block, what) };
        Finding { displaced: matches!(self.role, Role::Image { .. }), ..finding }
    }

    fn overwritten(&self, block: Block, how: &str) -> Finding {
        Finding { overwritten: true, ..self.failed(block, format_args!("was {how} by another process")) }
    }

    fn check_failed(&self, error: &io::Error) -> Finding {
        if is_gone(error) {
            self.displaced(Block::Writes, "was deleted")
        } else {
            self.failed(Block::Nothing, format_args!("cannot be checked: {error}"))
        }
    }

    /// See [`Writer::version`].
    fn write_version(&self) -> Option<u64> {
        match &self.role {
            Role::Image { writer: Some(writer), .. } | Role::Extent { writer: Some(writer) } => {
                writer.version()
            }
            _ => Some(0),
        }
    }

    fn warning(&self, what: impl std::fmt::Display) -> Finding {
        Finding { state: State::Ok, ..self.failed(Block::Nothing, what) }
    }

    fn inspect(&self, file: &File, history: &mut History) -> io::Result<Finding> {
        if let Role::Image { writer: Some(writer), .. } = &self.role
            && let Some(disk) = writer.disk.upgrade()
            && let Err(stale) = disk.ejected.check()
            && disk.ejected.is_stale()
        {
            let reason = stale.to_string();
            return Ok(Finding { reason, ..self.overwritten(Block::Everything, "modified") });
        }
        let file_system = match history.file_system {
            Some(known) => known,
            None => *history.file_system.insert(FileSystem::of(file)?),
        };
        let version = self.write_version();
        let own = stat(file, BASIC)?;
        let is_device = !FileType::from_raw_mode(own.stx_mode.into()).is_file();
        // All I/O is positional, so the file offset is free to use.
        let len = if is_device { rustix::fs::seek(file, SeekFrom::End(0))? } else { own.stx_size };
        let is_settled = version.is_some() && self.write_version() == version;
        if self.is_truncated(len, is_settled, file_system, history) {
            return Ok(self.overwritten(Block::Everything, "truncated"));
        }
        // `check_content` covers an idle file without reading it.
        let is_idle = history.content.as_ref().is_some_and(|content| Some(content.version) == version);
        let check =
            |header: &Arc<HeaderGuard>| if is_idle { header.status() } else { header.try_check(file) };
        if self.header.as_ref().is_some_and(|header| check(header).is_err()) {
            return Ok(self.overwritten(Block::Everything, "modified"));
        }
        if is_device {
            return Ok(Finding::default());
        }
        // Check the path even if the content cannot be read, since the file may also have been deleted.
        let unreadable =
            self.check_content(file, file_system, history).err().map(|error| self.check_failed(&error));
        let name = self
            .check_name(file, &own, file_system, history)
            .unwrap_or_else(|error| Some(self.check_failed(&error)));
        let findings = [unreadable, name, history.modified.clone()];
        Ok(findings.into_iter().flatten().max_by_key(|found| (found.block, found.state)).unwrap_or_default())
    }

    /// Whether another process has truncated the file, whose current length is `len`. This process shrinks a
    /// served file only to undo a failed attempt to grow it. So `len` becomes a baseline for later checks
    /// only if no write was in flight when it was read (`is_settled`).
    fn is_truncated(
        &self,
        len: u64,
        is_settled: bool,
        file_system: FileSystem,
        history: &mut History,
    ) -> bool {
        let [older, newer] = history.lengths.unwrap_or([len; 2]);
        let least = match self.role {
            // A raw file is not truncated while it is as long as the virtual disk, less a partial last block.
            Role::Image { is_raw: true, size, .. } => older.min(newer).clamp(size.saturating_sub(4095), size),
            _ => older.min(newer),
        };
        let was_short = std::mem::replace(&mut history.was_short, len < least);
        if is_settled && len >= least {
            history.lengths = Some([newer, len]);
        }
        len < least && (was_short || file_system == FileSystem::Local)
    }

    /// Looks for a modification during a period in which this process wrote nothing.
    fn check_content(&self, file: &File, file_system: FileSystem, history: &mut History) -> io::Result<()> {
        let is_raw = matches!(self.role, Role::Image { is_raw: true, .. });
        let (now, is_local) = (self.write_version(), file_system == FileSystem::Local);
        let is_idle = std::mem::replace(&mut history.version, now) == now;
        let is_known = history.modified.as_ref().is_some_and(|found| found.state == State::Failed);
        let Some(version) = now.filter(|_| (is_idle || is_local) && !is_known) else { return Ok(()) };
        let found = stat(file, StatxFlags::SIZE | StatxFlags::MTIME)?;
        let (len, mtime) = (found.stx_size, time(found.stx_mtime));
        let before = history.content.as_ref().filter(|before| before.version == version);
        if before.is_some_and(|before| (before.len, before.mtime) == (len, mtime)) {
            return Ok(());
        }
        let same_sample = before
            .map(|before| hash_headers(file, before.len).map(|now| now == before.sample))
            .transpose()?;
        let content = Content { version, len, mtime, sample: hash_headers(file, len)? };
        if self.write_version() != now {
            return Ok(());
        }
        if let Some(before) = before {
            // A new modification time alone does not prove an overwrite (`touch -m`, `fallocate
            // --dig-holes`), and failing the LUN would discard its unflushed writes.
            if same_sample == Some(false) || (is_local && !is_raw && len != before.len) {
                // Keep serving a raw image, since it has no cached metadata that could be stale.
                let block = if is_raw { Block::Nothing } else { Block::Everything };
                history.modified = Some(self.overwritten(block, "modified"));
            } else if is_local && len == before.len {
                history.modified = Some(self.warning("was touched or modified by another process"));
            }
        }
        // An overwrite since the last comparison must not become the baseline.
        if self.header.as_ref().is_none_or(|header| header.try_check(file).is_ok()) {
            history.content = Some(content);
        }
        Ok(())
    }

    /// Checks that the path still refers to the open file, so that a restarted server would open the same
    /// file.
    fn check_name(
        &self,
        file: &File,
        own: &Statx,
        file_system: FileSystem,
        history: &mut History,
    ) -> io::Result<Option<Finding>> {
        let look_up = |path: &Path| match file_system {
            // Open the path again: while a deleted file is open, the SMB client serves stat(2) from its
            // cache.
            FileSystem::Smb => stat(&open_for_stat(path)?, BASIC),
            _ => Ok(rustix::fs::statx(CWD, path, AtFlags::empty(), BASIC)?),
        };
        match look_up(&self.path) {
            Ok(named) if is_same_file(own, &named, file_system) => Ok(None),
            Ok(named) if self.is_copy(file, own, &named, history) => Ok(Some(
                self.displaced(Block::Nothing, "was replaced by a copy; the original is still in use"),
            )),
            Ok(_) => Ok(Some(self.displaced(Block::Writes, "was replaced by another file"))),
            Err(error) if is_gone(&error) => {
                let current = current_path(file).unwrap_or_default();
                let is_silly = is_silly_name(&current);
                let is_moved = look_up(&current).is_ok_and(|named| is_same_file(own, &named, file_system));
                // Reread the link count, since the file may have been deleted meanwhile. Skip this on SMB,
                // where link counts are meaningless.
                let is_linked =
                    file_system != FileSystem::Smb && stat(file, StatxFlags::NLINK)?.stx_nlink > 0;
                Ok(Some(match (is_silly, is_moved, is_linked) {
                    (false, true, _) => self.displaced(
                        Block::Nothing,
                        format_args!("was moved to {}; the next start will not find it", current.display()),
                    ),
                    (false, false, true) => self
                        .displaced(Block::Nothing, "has another name now; the next start will not find it"),
                    _ => self.displaced(Block::Writes, "was deleted"),
                }))
            }
            // Report nothing: the path could not be checked, but the open file still works.
            Err(_) => Ok(None),
        }
    }

    /// Whether this file is a parent image, and its replacement has the same length and headers, as after a
    /// restore from backup.
    fn is_copy(&self, file: &File, own: &Statx, named: &Statx, history: &mut History) -> bool {
        if !matches!(self.role, Role::Parent) || own.stx_size != named.stx_size {
            return false;
        }
        if history.successor != Some((named.stx_ino, true)) {
            let theirs = open_for_stat(&self.path).and_then(|other| hash_headers(&other, own.stx_size));
            let is_copy =
                theirs.is_ok_and(|theirs| hash_headers(file, own.stx_size).is_ok_and(|ours| ours == theirs));
            history.successor = Some((named.stx_ino, is_copy));
        }
        history.successor.is_some_and(|(_, is_copy)| is_copy)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::FileExt as _;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::backend::file::HostEnvironment;
    use crate::image::{Access, Format};
    use crate::lun::health::Io;
    use crate::manager::monitor::volume::Volumes;

    /// Creates a file and watches it as a parent image, as if it were on `file_system`.
    fn watch(path: &Path, file_system: FileSystem) -> (HostFile, Watch) {
        fs::write(path, [1; 8192]).unwrap();
        let file = HostFile::open(path, Access::ReadOnly).unwrap();
        let watch = Watch::new(&file, path, Role::Parent).unwrap();
        watch.history.lock().file_system = Some(file_system);
        (0..2).for_each(|_| assert_eq!(check(&watch), Finding::default()));
        (file, watch)
    }

    fn check(watch: &Watch) -> Finding {
        watch.check(false);
        watch.finding().unwrap()
    }

    #[test]
    fn nfs_silly_rename_blocks_writes_but_plain_rename_does_not() {
        let folder = tempfile::tempdir().unwrap();
        for (name, block) in [(".nfs00000012", Block::Writes), ("b", Block::Nothing)] {
            let (_file, watch) = watch(&folder.path().join("a"), FileSystem::Remote);
            fs::rename(folder.path().join("a"), folder.path().join(name)).unwrap();
            assert_eq!(check(&watch).block, block, "{name}");
        }
    }

    #[test]
    fn stale_size_or_mtime_on_network_file_system_is_tolerated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let (_file, watch) = watch(&path, FileSystem::Remote);
        let other = OpenOptions::new().write(true).open(&path).unwrap();
        other.set_modified(std::time::SystemTime::now() + Duration::from_secs(60)).unwrap();
        assert_eq!(check(&watch), Finding::default());
        let history = &mut watch.history.lock();
        let seen =
            [100, 8192, 100, 100].map(|len| watch.is_truncated(len, true, FileSystem::Remote, history));
        assert_eq!(seen, [false, false, false, true]);
    }

    #[test]
    fn mtime_change_without_content_change_only_warns() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let (_file, watch) = watch(&path, FileSystem::Local);
        let other = OpenOptions::new().write(true).open(&path).unwrap();
        other.set_modified(std::time::SystemTime::now() + Duration::from_secs(60)).unwrap();
        assert_eq!(check(&watch), watch.warning("was touched or modified by another process"));
        other.write_all_at(&[2], 0).unwrap();
        assert_eq!(check(&watch).block, Block::Everything);
    }

    #[test]
    fn deletion_is_detected_even_if_file_is_unreadable() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let (_file, mut watch) = watch(&path, FileSystem::Local);
        let write_only = Arc::new(OpenOptions::new().write(true).open(&path).unwrap());
        watch.file = Arc::downgrade(&write_only);
        watch.history.lock().content = None;
        assert!(check(&watch).reason.contains("cannot be checked"));
        fs::remove_file(&path).unwrap();
        assert_eq!(check(&watch), watch.displaced(Block::Writes, "was deleted"));
    }

    #[test]
    fn rolled_back_file_growth_is_not_reported_as_truncation() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let (file, mut watch) = watch(&path, FileSystem::Local);
        let disk = Format::Raw.open(Arc::new(file), Access::ReadOnly, &(Arc::new(HostEnvironment) as _));
        let (health, disk) = (Arc::<Health>::default(), Arc::new(SwappableDisk::new(disk.unwrap())));
        let writer = Writer { health: health.clone(), disk: Arc::downgrade(&disk) };
        watch.role = Role::Image { size: 1 << 20, is_raw: false, writer: Some(writer) };
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        // Simulate a full disk: each write extends the file and rolls the extension back, and every check
        // happens to see the extended length.
        for _ in 0..3 {
            let _write = health.admit(Io::Write).unwrap();
            file.set_len(16384).unwrap();
            assert_eq!(check(&watch), Finding::default());
            file.set_len(8192).unwrap();
        }
        assert_eq!(check(&watch), Finding::default());
        let _write = health.admit(Io::Write).unwrap();
        file.set_len(4096).unwrap();
        assert_eq!(check(&watch), watch.overwritten(Block::Everything, "truncated"));
    }

    #[test]
    fn hung_file_system_does_not_delay_checks_on_other_file_systems() {
        let folder = tempfile::tempdir().unwrap();
        let (_hung_file, mut hung) = watch(&folder.path().join("a"), FileSystem::Local);
        hung.key.device += 1;
        let (_other_file, other) = watch(&folder.path().join("b"), FileSystem::Local);
        let files = [Arc::new(hung), Arc::new(other)];
        let hang = files[0].history.lock();
        let (mut volumes, deadline) = (Volumes::default(), Instant::now() + Duration::from_secs(60));
        let mut until = |done: &dyn Fn(&Volumes) -> bool| {
            while !done(&volumes) {
                assert!(Instant::now() < deadline);
                volumes.check(files.iter(), true);
                std::thread::sleep(Duration::from_millis(20));
            }
        };
        until(&|volumes| volumes.stall(&files[0]).is_some());
        fs::remove_file(folder.path().join("b")).unwrap();
        until(&|_| files[1].finding().unwrap().state == State::Failed);
        assert_eq!(Arc::strong_count(&files[0]), 2, "expected exactly one hung check of the file");
        drop(hang);
        until(&|volumes| volumes.stall(&files[0]).is_none());
    }
}
