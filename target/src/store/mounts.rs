//! Detects unmounted file systems. A mount point is expected to be mounted if it is in fstab, or if this user
//! has served an image below it since the last reboot.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statvfs, statx};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::record::hex;
use super::runtime;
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

/// As [`is_mount_point`], but also for a bind mount. `None` before Linux 5.8.
fn is_mount_root(folder: &Path) -> Option<bool> {
    let (found, root) =
        (statx(CWD, folder, AtFlags::empty(), StatxFlags::empty()).ok()?, StatxAttributes::MOUNT_ROOT);
    found.stx_attributes_mask.contains(root).then(|| found.stx_attributes.contains(root))
}

/// The marker file for the mount point `point`. Only its name and modification time are used. Its content,
/// the path, is for the operator.
fn marker(directory: &Path, point: &Path) -> PathBuf {
    directory.join(format!("mount-{}", hex(&Sha256::digest(point.as_os_str().as_encoded_bytes())[..8])))
}

/// Remembers the mount points above the canonical path `image`.
pub(crate) fn remember(image: &Path) {
    for point in image.ancestors().skip(1).filter(|folder| is_mount_point(folder)) {
        let text = point.as_os_str().as_encoded_bytes();
        let write = |directory: PathBuf| fs::write(marker(&directory, point), text);
        if let Err(error) = runtime::create().and_then(|directory| directory.map(write).transpose()) {
            tracing::debug!(%error, "cannot remember the mount point {}", point.display());
        }
    }
}

/// Finds an unmounted mount point above the canonical path `image`.
pub(crate) fn unmounted(image: &Path) -> Option<Unmounted> {
    // mount(8) uses the same environment variable.
    let fstab = std::env::var_os("LIBMOUNT_FSTAB").map_or_else(|| "/etc/fstab".into(), PathBuf::from);
    let listed = points_in(&String::from_utf8_lossy(&fs::read(&fstab).unwrap_or_default()));
    let directory = runtime::existing().ok().flatten();
    let folders =
        image.ancestors().skip(1).filter(|folder| folder.parent().is_some() && !is_mount_point(folder));
    let unmounted = |point: &Path| {
        let source = match is_mount_root(point) {
            Some(true) => return None,
            Some(false) if listed.iter().any(|listed| listed == point) => fstab.clone(),
            _ => marker(directory.as_deref()?, point),
        };
        // Ignore the marker file if the directory `point` was created after it, because the marker then
        // describes an earlier mount point at the same path.
        let is_newer =
            |marked| point.metadata().and_then(|found| found.created()).is_ok_and(|born| born > marked);
        let counts = source == fstab || !is_newer(source.metadata().ok()?.modified().ok()?);
        counts.then(|| Unmounted { point: point.into(), source })
    };
    folders.into_iter().find_map(unmounted)
}

/// Fails if the state directory `folder`, a canonical path, is missing and below an unmounted mount point.
pub(crate) fn refuse_new_state(folder: &Path) -> io::Result<()> {
    let Some(Unmounted { point, source }) = unmounted(folder).filter(|_| !folder.exists()) else {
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

/// Parses the mount points from fstab(5). Skips tmpfs and ramfs, which are empty when mounted.
fn points_in(fstab: &str) -> Vec<PathBuf> {
    let point = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [device, point, kind, ..] if !device.starts_with('#') && !["tmpfs", "ramfs"].contains(&kind) => {
            Some(point.replace("\\040", " ").replace("\\011", "\t").into())
        }
        _ => None,
    };
    fstab.lines().filter_map(point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_is_parsed() {
        let text = "# /dev/a /old ext4\n\nUUID=1\t/my\\040disks/  xfs noauto 0 2\ntmpfs /tmp tmpfs\nbroken\n";
        assert_eq!(points_in(text), [Path::new("/my disks")]);
    }
}
