//! Detects unmounted file systems.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statvfs, statx};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::stat;

/// Whether `folder` is on another file system than its parent.
pub fn is_mount_point(folder: &Path) -> bool {
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    folder.parent().is_some_and(|above| device(above) != device(folder))
}

/// A mounted file system.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    pub point: PathBuf,
    /// `f_fsid` of statfs(2). Some file systems report 0, or a device number that can change at a reboot.
    id: u64,
}

impl Mount {
    /// The mount that holds the absolute `path`, which need not exist.
    pub fn of(path: &Path) -> Self {
        let point = path.ancestors().find(|it| it.exists() && is_mount_point(it)).unwrap_or(Path::new("/"));
        Self { point: point.into(), id: statvfs(point).map_or(0, |it| it.f_fsid) }
    }
}

/// As [`is_mount_point`], but also for a bind mount. `None` if that is unknown, as it is before Linux 5.8.
pub fn is_mounted(folder: &Path) -> io::Result<Option<bool>> {
    let Some(found) = stat::metadata(folder)? else {
        // Nothing is mounted on a missing directory, but an inaccessible one is unknown.
        return Ok(folder.try_exists().ok());
    };
    if stat::metadata(folder.parent().unwrap_or(folder))?.is_some_and(|above| above.dev() != found.dev()) {
        return Ok(Some(true));
    }
    mount_root(folder)
}

/// Whether something is mounted on `path`, which may be a file.
pub fn is_mount_root(path: &Path) -> bool {
    matches!(mount_root(path), Ok(Some(true)))
}

/// Whether another file system is mounted on `folder`. A Btrfs subvolume has only a device number of its own,
/// and a bind mount may show what lies under a mount point.
pub fn has_own_file_system(folder: &Path) -> bool {
    is_mount_point(folder) && matches!(mount_root(folder), Ok(Some(true) | None)) && folder.exists()
}

fn mount_root(path: &Path) -> io::Result<Option<bool>> {
    let found = match statx(CWD, path, AtFlags::empty(), StatxFlags::empty()) {
        Err(Errno::NOSYS) => None,
        found => stat::optional(path, found.map_err(Into::into))?,
    };
    let root = StatxAttributes::MOUNT_ROOT;
    Ok(found.filter(|it| it.stx_attributes_mask.contains(root)).map(|it| it.stx_attributes.contains(root)))
}
