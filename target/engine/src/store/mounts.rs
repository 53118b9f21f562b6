//! The file system that holds a path, as records store it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;
use serde::{Deserialize, Serialize};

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
