//! The places where the state of a disk can be.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use lunkeep_host::access::{can_make_files_in, can_make_folders_in};
use lunkeep_host::replace::folder_of;
use lunkeep_host::{Answer, mounts};
use sha2::{Digest, Sha256};

use super::{IDENTITY, LUNS, MOVED, READER, with_suffix};
use crate::store::error::StoreError;

use crate::store::record::hex;
use crate::store::stat;

/// The limit of Linux for the symbolic links in one path (path_resolution(7)).
const LINKS_MAX: usize = 40;

/// Where state is kept that has no durable place in `IMAGE.lunkeep`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateLocation {
    /// Nowhere. Such a disk is refused, unless it is a read-only file.
    BesideImage,
    /// `luns/NAME-HASH.lunkeep` in this directory, where HASH is a hash of the image's path. For an image
    /// below this directory's parent the path is relative to that parent, so that the whole tree can be
    /// moved.
    Folder(PathBuf),
}

impl StateLocation {
    /// The directory that this location has for `image`, which must be a canonical path.
    #[must_use]
    pub fn folder_of(&self, image: &Path) -> PathBuf {
        match self {
            Self::BesideImage => beside(image),
            Self::Folder(folder) => {
                let real = folder.canonicalize().ok();
                let around = real.as_deref().and_then(Path::parent);
                folder_for(folder, around.and_then(|around| image.strip_prefix(around).ok()).unwrap_or(image))
            }
        }
    }

    /// The directory in which the state of the canonical path `image` belongs, if there is one.
    pub(super) fn home_of(&self, image: &Path) -> Option<PathBuf> {
        match self {
            Self::Folder(_) if has_place_beside(image) && !refuses_place_beside(image) => Some(beside(image)),
            Self::BesideImage if has_place_beside(image) => Some(beside(image)),
            Self::BesideImage if stands_alone(image) => None,
            _ => Some(self.folder_of(image)),
        }
    }

    /// Checks that this location and the state directory of `image` are writable, or can be created.
    ///
    /// # Errors
    /// Fails if the nearest existing ancestor of either is not a writable directory.
    pub fn check(&self, image: &Path) -> Result<(), StoreError> {
        let own = if let Self::Folder(folder) = self { Some(folder.clone()) } else { None };
        let home = self.home_of(&image.canonicalize().unwrap_or_else(|_| image.into()));
        own.iter().chain(&home).try_for_each(|folder| {
            let action =
                if folder.is_dir() { "write to the state directory" } else { "create the state directory" };
            can_create(folder).map_err(|error| match StoreError::host(action, folder)(error) {
                error if own.is_none() && !folder.exists() => StoreError::NoPlace(Box::new(error)),
                error => error,
            })
        })
    }

    /// Returns `fallback` if `image` needs it, or has state there.
    #[doc(hidden)]
    pub fn or_fallback(self, image: &Path, fallback: Option<&Path>) -> Self {
        let Some(fallback) = fallback.map(|folder| Self::Folder(folder.into())) else { return self };
        let Ok(real) = image.canonicalize() else { return self };
        let needs_fallback =
            !has_place_beside(&real) || fallback.folder_of(&real).exists() || refuses_place_beside(&real);
        if needs_fallback { fallback } else { self }
    }

    /// The directories at the `names` of a disk, those beside them first.
    pub(super) fn starts(&self, names: &[PathBuf]) -> Vec<PathBuf> {
        let mut starts: Vec<_> = names.iter().map(|name| beside(name)).collect();
        if let Self::Folder(folder) = self {
            // Early releases always hashed the absolute path.
            starts.extend(names.iter().flat_map(|name| [self.folder_of(name), folder_for(folder, name)]));
            starts.dedup();
        }
        starts
    }

    /// Lists the state directories that may belong to `image` under another hash or name. Moving the server's
    /// state directory can change the hash, and a device has several names. Omits state that was set aside.
    pub(super) fn renamed(&self, image: &Path) -> Result<Vec<PathBuf>, StoreError> {
        let own = format!("{}-", image.file_name().unwrap_or_default().to_string_lossy());
        let mut folders = self.list(if is_device(image) { "" } else { &own })?;
        folders.retain(|folder| {
            let name = folder.file_name().unwrap_or_default().to_string_lossy();
            name.ends_with(".lunkeep") && (name.starts_with(&own) || !name.starts_with("old-"))
        });
        Ok(folders)
    }

    /// Lists the directories in this location whose names start with `prefix`.
    pub(super) fn list(&self, prefix: &str) -> Result<Vec<PathBuf>, StoreError> {
        let Self::Folder(folder) = self else { return Ok(Vec::new()) };
        folders_in(&folder.join(LUNS), prefix)
    }
}

/// `IMAGE.lunkeep`.
pub fn beside(image: &Path) -> PathBuf {
    with_suffix(image, ".lunkeep")
}

/// Whether the state of `image` belongs in `IMAGE.lunkeep`. State that is there stays there even if it cannot
/// be written, because a copy elsewhere would leave it outdated.
pub fn has_place_beside(image: &Path) -> bool {
    let folder = beside(image);
    let has = |name| folder.join(name).exists();
    let is_durable = || !is_mount_root(image) || is_mount_root(&folder);
    !is_device(image)
        && (has(IDENTITY) && !has(READER) || has(MOVED) || can_create(&folder).is_ok() && is_durable())
}

/// Whether the directory of `image` only looks writable. If that is unknown, creating the state reports the error.
fn refuses_place_beside(image: &Path) -> bool {
    !beside(image).exists() && can_make_folders_in(folder_of(image)) == Answer::No
}

/// That is unknown only if the storage fails. Opening the disk then reports the error, and its state must not move.
fn is_mount_root(path: &Path) -> bool {
    mounts::is_mount_root(path) == Answer::Yes
}

/// Whether `image` is a device, or a file that is mounted without its directory, as in a container.
pub fn stands_alone(image: &Path) -> bool {
    is_device(image) || is_mount_root(image)
}

fn is_device(image: &Path) -> bool {
    image.metadata().is_ok_and(|it| !it.is_file())
}

/// The name after which the state of `image` is named, followed by the symbolic links that lead to it. A device
/// keeps the name that the user gave, because the node that it resolves to (`/dev/dm-3`, `/dev/sdb`) may be
/// another disk after a reboot.
pub(super) fn names_of(image: &Path) -> io::Result<Vec<PathBuf>> {
    let mut next = std::path::absolute(image)?;
    if is_device(image) {
        return Ok(vec![next]);
    }
    let mut names = Vec::new();
    while names.len() <= LINKS_MAX {
        let above = next.parent().unwrap_or(&next);
        let above = stat::optional(above, above.canonicalize())?.unwrap_or_else(|| above.into());
        let name = above.join(next.file_name().unwrap_or_default());
        let link = name.read_link();
        names.insert(0, name);
        let Ok(link) = link else { break };
        next = above.join(link);
    }
    Ok(names)
}

fn can_create(folder: &Path) -> io::Result<()> {
    let there = folder.ancestors().find(|above| above.exists()).unwrap_or(Path::new("."));
    if there.is_dir() { can_make_files_in(there) } else { Err(ErrorKind::NotADirectory.into()) }
}

pub(super) fn folders_in(folder: &Path, prefix: &str) -> Result<Vec<PathBuf>, StoreError> {
    let entries = stat::entries(folder).map_err(StoreError::host("list", folder))?.into_iter();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    Ok(named.map(|entry| entry.path()).filter(|path| stat::is_dir(path).unwrap_or(true)).collect())
}

fn folder_for(folder: &Path, image: &Path) -> PathBuf {
    let hash = hex(&Sha256::digest(image.as_os_str().as_encoded_bytes())[..8]);
    let name = image.file_name().unwrap_or_default().to_string_lossy();
    folder.join(LUNS).join(format!("{name}-{hash}.lunkeep"))
}
