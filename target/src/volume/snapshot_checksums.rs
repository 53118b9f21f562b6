//! Records the checksums of the VHD snapshots that no child verifies: those outside the image's chain, and
//! those of earlier releases.

use std::path::Path;
use std::sync::Arc;

use crate::backend::file::{HostEnvironment, HostFile, HostFileError, ParentFolders, host_children};
use crate::image::{Access, Disk, Environment, FileKey, Format, OpenError, vhd};
use crate::store::StoreError;
use crate::store::snapshot_checksums::{SnapshotChecksum, SnapshotChecksums};
use crate::store::snapshots::{Catalog, file_of, name_of};

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) enum ChecksumError {
    Io(#[from] std::io::Error),
    File(#[from] HostFileError),
    Image(#[from] OpenError),
    Store(#[from] StoreError),
}

/// Opens the VHD at `path` read-only.
pub(super) fn open(
    path: &Path,
    parents: &Arc<ParentFolders>,
) -> Result<(FileKey, Arc<dyn Disk>), ChecksumError> {
    let (file, environment): (_, Arc<dyn Environment>) =
        (HostFile::open(path, Access::ReadOnly)?, Arc::new(HostEnvironment));
    let (key, lineage) = (file.key()?, parents.lineage(&file)?);
    let disk = Format::Vhd.open_in(Arc::new(file), Access::ReadOnly, &environment, &lineage);
    Ok((key, disk?))
}

fn of_ancestor(ancestor: &vhd::Ancestor) -> Result<SnapshotChecksum, ChecksumError> {
    Ok(SnapshotChecksum { identity: ancestor.id().to_string(), checksum: ancestor.checksum()? })
}

/// Adds the missing checksums of the snapshots of `image`, which is open for writing as `disk`. Keeps those of
/// missing snapshots, which may return.
pub(super) fn update(
    image: &Path,
    disk: &dyn Disk,
    parents: &Arc<ParentFolders>,
) -> Result<(), ChecksumError> {
    let old = SnapshotChecksums::load(image)?;
    let mut new = old.clone();
    let mut branches = Catalog::load(image)?.unwrap_or_default().snapshots;
    for ancestor in vhd::ancestors(disk) {
        let Some(name) = name_of(image, ancestor.path()) else { continue };
        branches.retain(|entry| entry.name != name);
        if ancestor.is_verified_by_children() {
            new.snapshots.remove(&name);
        } else {
            new.snapshots.insert(name, of_ancestor(&ancestor)?);
        }
    }
    for entry in branches.into_iter().filter(|entry| !entry.deleting) {
        let (file, identity) = (file_of(image, &entry.name), entry.identity);
        if old.get(&entry.name, &identity).is_none()
            && host_children::identity_at(&file, Format::Vhd).is_ok_and(|id| id.to_string() == identity)
        {
            match open(&file, parents).and_then(|(_, disk)| Ok(vhd::checksum(&*disk, &|| false)?)) {
                Ok(checksum) => {
                    drop(new.snapshots.insert(entry.name, SnapshotChecksum { identity, checksum }))
                }
                Err(error) => {
                    tracing::warn!(snapshot = %file.display(), %error, "cannot record its checksum")
                }
            }
        }
    }
    Ok(new.replace(&old, image)?)
}

/// Adds the checksums of the snapshots that a revert to `snapshot` removes from the chain of `disk`.
pub(super) fn before_revert(image: &Path, disk: &dyn Disk, snapshot: &Path) -> Result<(), ChecksumError> {
    let mut removed = Vec::new();
    for ancestor in vhd::ancestors(disk).iter().take_while(|ancestor| ancestor.path() != snapshot) {
        if let Some(name) = name_of(image, ancestor.path()) {
            removed.push((name, of_ancestor(ancestor)?));
        }
    }
    if removed.is_empty() {
        return Ok(());
    }
    let old = SnapshotChecksums::load(image)?;
    let mut new = old.clone();
    new.snapshots.extend(removed);
    Ok(new.replace(&old, image)?)
}

/// Removes the checksum of the deleted snapshot `name`.
pub(super) fn remove(image: &Path, name: &str) -> Result<(), StoreError> {
    let old = SnapshotChecksums::load(image)?;
    let mut new = old.clone();
    new.snapshots.remove(name).map_or(Ok(()), |_| new.replace(&old, image))
}
