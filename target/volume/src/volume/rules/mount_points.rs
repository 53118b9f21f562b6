//! Remembers on which mount points images were served, so that `size=` creates no blank disk in place of one
//! whose file system is not mounted.
//!
//! A record is a symbolic link `mounts/HASH` to the mount point, in `--state` and in the user's index.

use std::path::{Path, PathBuf};

use rustix::fs::statfs;

use super::index::{SERVE, hash, root, set_link};
use crate::backend::file::bounded;
use crate::store::StateLocation;
use crate::store::mounts::has_own_file_system;

/// From statfs(2). Unmounting such a file system deletes its images.
const TMPFS_MAGIC: i128 = 0x0102_1994;

/// The paths of the records of `point`, each with the root of its tree.
fn records(point: &Path, location: &StateLocation) -> Vec<(PathBuf, PathBuf)> {
    let own = if let StateLocation::Folder(folder) = location { Some(folder.clone()) } else { None };
    let name = format!("mounts/{}", hash(point.as_os_str().as_encoded_bytes()));
    let trees = own.into_iter().chain(root().map(|root| root.join(SERVE)));
    trees.map(|tree| (tree.join(&name), tree)).collect()
}

/// Records the mount point above the canonical path `image`. A server must work without a home directory, so a
/// failure is only logged.
pub(crate) fn record(image: &Path, location: &StateLocation) {
    let Some(point) = image.ancestors().skip(1).find(|it| has_own_file_system(it)) else { return };
    if statfs(point).is_ok_and(|it| i128::from(it.f_type) == TMPFS_MAGIC) {
        return;
    }
    for (link, tree) in records(point, location).into_iter().filter(|(link, _)| !link.starts_with(point)) {
        let point = point.to_owned();
        if let Err(error) = bounded::call(&tree, move |tree| set_link(tree, &link, &point)).flatten() {
            tracing::debug!(image = %image.display(), %error, "cannot record its mount point");
        }
    }
}

/// The recorded mount point above the missing `image` on which nothing is mounted now.
pub(crate) fn unmounted(image: &Path, location: &StateLocation) -> Option<PathBuf> {
    let is_recorded = |point: &&Path| records(point, location).iter().any(|(link, _)| link.is_symlink());
    image.ancestors().skip(1).take_while(|it| !has_own_file_system(it)).find(is_recorded).map(PathBuf::from)
}

/// Accepts that the directories above the missing `image` are no longer mount points.
pub(crate) fn forget(image: &Path, location: &StateLocation) {
    let points = image.ancestors().skip(1).take_while(|it| !has_own_file_system(it));
    points.flat_map(|point| records(point, location)).for_each(|(link, _)| drop(std::fs::remove_file(link)));
}
