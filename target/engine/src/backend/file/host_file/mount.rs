//! Identifies the mount that holds a file, and detects write-back errors on it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, StatxFlags, fstatfs, major, minor, statx, syncfs};

use crate::tasks;

/// How long opening an image waits for its file system to sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The start time of this process's last sync of each mount, or why one has not succeeded. A failure must be
/// remembered, because the kernel reports it only once.
static SYNCS: Mutex<BTreeMap<Mount, Result<SystemTime, Doubt>>> = Mutex::new(BTreeMap::new());

/// Why data is not known to have been written back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// The kernel has reported an error.
    Failed,
    /// An error may have gone unreported.
    Unproven,
}

/// Identifies a mount of a local file system. The value is the same in every mount namespace, and changes
/// after an unmount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mount {
    /// tmpfs, which has no write-back and loses its files when unmounted.
    Memory,
    /// The inode number of the mount's sysfs directory. kernfs does not reuse these (`__kernfs_new_node` in
    /// Linux).
    Disk(u64),
}

impl Mount {
    /// Returns `None` unless the file system is known to keep its cache on this host and to record write-back
    /// errors.
    pub(super) fn of(file: &File) -> Option<Self> {
        let device = |file: &File| {
            let number = file.metadata().ok()?.dev();
            let link = fs::read_link(format!("/sys/dev/block/{}:{}", major(number), minor(number))).ok()?;
            link.file_name().map(PathBuf::from)
        };
        // The magic numbers are those of statfs(2).
        let directory = match i128::from(fstatfs(file).ok()?.f_type) & 0xffff_ffff {
            0x0102_1994 => return Some(Self::Memory),
            0xef53 => Path::new("/sys/fs/ext4").join(device(file)?),
            0x5846_5342 => Path::new("/sys/fs/xfs").join(device(file)?),
            0x9123_683e => btrfs_directory(file)?,
            _ => return None,
        };
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        syncfs_reports_errors(&release).then_some(Self::Disk(directory.metadata().ok()?.ino()))
    }

    /// Checks that all data that was written to `file` before the time `written` has reached the disk without
    /// a write-back error.
    ///
    /// Linux records an error in both the inode and the superblock (`mapping_set_error`). Both are checked,
    /// because either can be lost: the first is cleared by any fsync, even of a killed process, or when the
    /// inode is evicted; the second by any process's syncfs.
    pub(super) fn check_write_back(
        self,
        file: &File,
        stayed_in_memory: bool,
        written: SystemTime,
    ) -> Result<(), Doubt> {
        if self == Self::Memory {
            return Ok(());
        }
        let mut syncs = SYNCS.lock();
        let last = syncs.entry(self).or_insert(Ok(SystemTime::UNIX_EPOCH));
        if last.is_ok_and(|started| started <= written) {
            let started = SystemTime::now();
            *last = sync_in_time(file).map(|()| started);
        }
        let synced = *last;
        drop(syncs);
        synced?;
        file.sync_data().map_err(|_| Doubt::Failed)?;
        if stayed_in_memory { Ok(()) } else { Err(Doubt::Unproven) }
    }
}

/// Names what must stay in place for the page cache of `file` to last, apart from the boot: its mount, or else
/// its device or network connection. Empty if sysfs shows none of them, as for ZFS and overlayfs.
pub(super) fn instance(file: &File) -> String {
    let Ok(found) = file.metadata() else { return String::new() };
    if let Some(Mount::Disk(number)) = Mount::of(file).filter(|_| found.is_file()) {
        return number.to_string();
    }
    let device = if found.is_file() { found.dev() } else { found.rdev() };
    let instances = ["/sys/dev/block", "/sys/class/bdi"].into_iter().filter_map(|class| {
        let directory = Path::new(class).join(format!("{}:{}", major(device), minor(device)));
        // A loop device keeps its directory, but counts the files that it was attached to.
        let sequence = fs::read_to_string(directory.join("diskseq")).unwrap_or_default();
        Some(format!("{}.{}", directory.metadata().ok()?.ino(), sequence.trim()))
    });
    instances.take(1).collect()
}

fn sync_in_time(file: &File) -> Result<(), Doubt> {
    // Reopen the file: a duplicate descriptor would keep the image locked for as long as the sync hangs.
    let file = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map_err(|_| Doubt::Unproven)?;
    let (done, result) = tasks::channel();
    tasks::spawn_thread("syncfs", move || done.send(syncfs(file))).map_err(|_| Doubt::Unproven)?;
    result.recv_timeout(SYNC_TIMEOUT).map_err(|_| Doubt::Unproven)?.map_err(|_| Doubt::Failed)
}

/// Finds the sysfs directory through the mount's source device, because Btrfs names it by UUID and gives
/// files a virtual device number.
fn btrfs_directory(file: &File) -> Option<PathBuf> {
    let found = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID).ok()?;
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    let prefix = format!("{} ", found.stx_mnt_id);
    let (_, rest) = mounts.lines().find(|line| line.starts_with(&prefix))?.split_once(" - btrfs ")?;
    let source = Path::new(rest.split(' ').next()?);
    let source = source.canonicalize().unwrap_or_else(|_| source.into());
    let name = source.file_name()?;
    let mut directories = fs::read_dir("/sys/fs/btrfs").ok()?.flatten().map(|entry| entry.path());
    directories.find(|directory| directory.join("devices").join(name).exists())
}

/// Whether syncfs(2) reports write-back errors, as it does from Linux 5.8.
fn syncfs_reports_errors(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(5), Some(8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writeback_error_detection_requires_supported_kernel_and_fs() {
        let releases = ["4.19.0-27", "5.4.0", "", "5.8-rc1", "5.15.0-91-generic", "6.1.0"];
        assert_eq!(releases.map(syncfs_reports_errors), [false, false, false, true, true, true]);
        assert_eq!(Mount::of(&File::open("/proc/self/status").unwrap()), None);
    }
}
