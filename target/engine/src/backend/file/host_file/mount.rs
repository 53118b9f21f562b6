//! Identifies the mount that holds a file, and detects write-back errors on it.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::{Duration, SystemTime};

use lunkeep_host::file_system::{self, Kind};
use parking_lot::Mutex;
use rustix::fs::syncfs;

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
    /// See [`file_system::superblock`].
    Disk(u64),
}

impl Mount {
    /// Returns `None` unless the file system is known to keep its cache on this host and to record write-back
    /// errors.
    pub(super) fn of(file: &File) -> Option<Self> {
        if Kind::of(file) == Kind::Tmpfs {
            return Some(Self::Memory);
        }
        let superblock = file_system::superblock(file)?;
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        syncfs_reports_errors(&release).then_some(Self::Disk(superblock))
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

fn sync_in_time(file: &File) -> Result<(), Doubt> {
    // Reopen the file: a duplicate descriptor would keep the image locked for as long as the sync hangs.
    let file = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map_err(|_| Doubt::Unproven)?;
    let (done, result) = tasks::channel();
    tasks::spawn_thread("syncfs", move || done.send(syncfs(file))).map_err(|_| Doubt::Unproven)?;
    result.recv_timeout(SYNC_TIMEOUT).map_err(|_| Doubt::Unproven)?.map_err(|_| Doubt::Failed)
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
