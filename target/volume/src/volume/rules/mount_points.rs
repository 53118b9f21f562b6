//! Remembers on which mount points images were served, so that `size=` creates no blank disk in place of one
//! whose file system is not mounted.
//!
//! A record is a symbolic link `mounts/HASH` to the mount point, in `--state` and in the user's index.

use std::path::{Path, PathBuf};

use lunkeep_host::file_system::Kind;
use lunkeep_host::{Answer, mounts};

use super::index::{SERVE, hash, root, set_link};
use crate::backend::file::bounded;
use crate::store::StateLocation;

/// Whether `folder` is known to be a mount point. The root directory cannot be missing, so it does not count.
fn is_mounted(folder: &Path) -> bool {
    folder.parent().is_some() && mounts::is_mounted(folder) == Answer::Yes
}

/// The directories above `image`, up to but without the nearest mount point.
fn folders_below_mount(image: &Path) -> impl Iterator<Item = &Path> {
    let folders = image.ancestors().skip(1);
    folders.take_while(|folder| !is_mounted(folder))
}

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
    let mut folders = image.ancestors().skip(1);
    let Some(point) = folders.find(|folder| is_mounted(folder)) else { return };
    // Unmounting a tmpfs deletes its images.
    if Kind::at(point) == Kind::Tmpfs {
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
    folders_below_mount(image).find(is_recorded).map(PathBuf::from)
}

/// Accepts that the directories above the missing `image` are no longer mount points.
pub(crate) fn forget(image: &Path, location: &StateLocation) {
    for point in folders_below_mount(image) {
        for (link, _) in records(point, location) {
            drop(std::fs::remove_file(link));
        }
    }
}
