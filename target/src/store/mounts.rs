//! Detects unmounted file systems. A mount point is expected to be mounted if it is in fstab, or if this user
//! has served an image below it since the last reboot.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statvfs, statx};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::record::hex;
use super::{fstab, runtime, stat};
use crate::image::advice::shell;

/// A directory whose file system is not mounted.
#[derive(Debug)]
pub(crate) struct Unmounted {
    pub(crate) point: PathBuf,
    /// The file that lists `point` as a mount point: fstab or a marker file.
    pub(crate) source: PathBuf,
}

/// Whether `folder` is on another file system than its parent.
pub(crate) fn is_mount_point(folder: &Path) -> bool {
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    folder.parent().is_some_and(|above| device(above) != device(folder))
}

/// A mounted file system.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Mount {
    pub(crate) point: PathBuf,
    /// `f_fsid` of statfs(2). Some file systems report 0, or a device number that can change at a reboot.
    id: u64,
}

impl Mount {
    /// The mount that holds the absolute `path`, which need not exist.
    pub(crate) fn of(path: &Path) -> Self {
        let point = path.ancestors().find(|it| it.exists() && is_mount_point(it)).unwrap_or(Path::new("/"));
        Self { point: point.into(), id: statvfs(point).map_or(0, |it| it.f_fsid) }
    }
}

/// As [`is_mount_point`], but also for a bind mount. `None` if that is unknown, as it is before Linux 5.8.
pub(crate) fn is_mounted(folder: &Path) -> io::Result<Option<bool>> {
    let Some(found) = stat::metadata(folder)? else {
        // Nothing is mounted on a missing directory, but an inaccessible one is unknown.
        return Ok(folder.try_exists().ok());
    };
    if stat::metadata(folder.parent().unwrap_or(folder))?.is_some_and(|above| above.dev() != found.dev()) {
        return Ok(Some(true));
    }
    let found = match statx(CWD, folder, AtFlags::empty(), StatxFlags::empty()) {
        Err(Errno::NOSYS) => None,
        found => stat::optional(folder, found.map_err(Into::into))?,
    };
    let root = StatxAttributes::MOUNT_ROOT;
    Ok(found.filter(|it| it.stx_attributes_mask.contains(root)).map(|it| it.stx_attributes.contains(root)))
}

/// The marker file for the mount point `point`. Only its name and modification time are used. Its content,
/// the path, is for the operator.
fn marker(directory: &Path, point: &Path) -> PathBuf {
    directory.join(format!("mount-{}", hex(&Sha256::digest(point.as_os_str().as_encoded_bytes())[..8])))
}

/// Remembers the mount points above the canonical path `image`.
pub(crate) fn remember(image: &Path) {
    for point in image.ancestors().skip(1).filter(|folder| folder.exists() && is_mount_point(folder)) {
        let text = point.as_os_str().as_encoded_bytes();
        let write = |directory: PathBuf| fs::write(marker(&directory, point), text);
        if let Err(error) = runtime::create().and_then(|directory| directory.map(write).transpose()) {
            tracing::debug!(%error, "cannot remember the mount point {}", point.display());
        }
    }
}

/// Finds an unmounted mount point above the canonical path `image`.
pub(crate) fn unmounted(image: &Path) -> io::Result<Option<Unmounted>> {
    let fstab = fstab::path();
    let listed = fstab::points_above(&fstab, image)?;
    let directory = marker_directory()?;
    for point in image.ancestors().skip(1).filter(|folder| folder.parent().is_some()) {
        let source = match (is_mounted(point)?, &directory) {
            (Some(false), _) if listed.iter().any(|listed| listed == point) => fstab,
            (Some(false) | None, Some(directory)) if is_remembered(directory, point)? => {
                marker(directory, point)
            }
            _ => continue,
        };
        return Ok(Some(Unmounted { point: point.into(), source }));
    }
    Ok(None)
}

/// The runtime directory, if it exists and is private.
fn marker_directory() -> io::Result<Option<PathBuf>> {
    let Some(directory) = runtime::directory() else { return Ok(None) };
    let found = stat::optional(&directory, directory.symlink_metadata())?;
    Ok(found.filter(runtime::is_private).map(|_| directory))
}

/// Ignores a marker file if the directory `point` has been deleted or created again since.
fn is_remembered(directory: &Path, point: &Path) -> io::Result<bool> {
    let Some(marker) = stat::metadata(&marker(directory, point))? else { return Ok(false) };
    let marked = marker.modified()?;
    Ok(stat::metadata(point)?.is_some_and(|found| !found.created().is_ok_and(|born| born > marked)))
}

/// Fails if the state directory `folder`, a canonical path, is missing and below an unmounted mount point.
pub(crate) fn refuse_new_state(folder: &Path) -> io::Result<()> {
    let Some(Unmounted { point, source }) = unmounted(folder)?.filter(|_| !folder.exists()) else {
        return Ok(());
    };
    Err(io::Error::other(format!(
        "its state belongs on {}, which is not mounted ({} records that mount point). Mount it; or to start \
         without any earlier reservations, run `mkdir -p {}`",
        point.display(),
        source.display(),
        shell(&folder.to_string_lossy())
    )))
}
