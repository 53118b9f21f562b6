//! Records the checksums of the VHD snapshots that no child verifies: those outside the image's chain, and
//! those of earlier releases.

use std::path::Path;
use std::sync::Arc;

use uuid::Uuid;

use crate::backend::file::{HostEnvironment, HostFile, HostFileError, ParentFolders, host_children};
use crate::image::{Access, Disk, Environment, FileKey, Format, OpenError, vhd};
use crate::store::StoreError;
use crate::store::snapshot_checksums::{SnapshotChecksum, SnapshotChecksums};
use crate::store::snapshots::{Catalog, Entry, file_of, name_of};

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
    let (identity, write_id) = (ancestor.id().to_string(), ancestor.write_id().to_string());
    Ok(SnapshotChecksum { identity, checksum: ancestor.checksum()?, write_id })
}

/// Adds the missing checksums of the snapshots of `image`, which is open for writing as `disk`. Keeps those of
/// missing snapshots, which may return.
pub(super) fn update(
    image: &Path,
    disk: &dyn Disk,
    parents: &Arc<ParentFolders>,
) -> Result<(), ChecksumError> {
    SnapshotChecksums::update(image, |known| {
        let mut branches = Catalog::load(image)?.unwrap_or_default().snapshots;
        for ancestor in vhd::ancestors(disk) {
            let Some(name) = name_of(image, ancestor.path()) else { continue };
            branches.retain(|entry| entry.name != name);
            if ancestor.is_verified_by_children() {
                known.remove(&name, &ancestor.id().to_string());
            } else {
                known.insert(name, of_ancestor(&ancestor)?);
            }
        }
        for Entry { name, identity, .. } in branches.into_iter().filter(|entry| !entry.deleting) {
            let file = file_of(image, &name);
            if host_children::identity_at(&file, Format::Vhd).is_ok_and(|id| id.to_string() == identity)
                && let Err(error) = add_branch(known, (name, identity), &file, parents)
            {
                tracing::warn!(snapshot = %file.display(), %error, "cannot record its checksum");
            }
        }
        Ok(())
    })
}

/// Adds the checksum of the snapshot `file`, unless it has had one.
fn add_branch(
    known: &mut SnapshotChecksums,
    (name, identity): (String, String),
    file: &Path,
    parents: &Arc<ParentFolders>,
) -> Result<(), ChecksumError> {
    if known.get(&name, &identity)?.is_none() {
        let (_, disk) = open(file, parents)?;
        let (checksum, write_id) = (vhd::checksum(&*disk, &|| false)?, vhd::write_id(&*disk)?.to_string());
        known.insert(name, SnapshotChecksum { identity, checksum, write_id });
    }
    Ok(())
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
    SnapshotChecksums::update(image, |known| {
        removed.into_iter().for_each(|(name, checksum)| known.insert(name, checksum));
        Ok(())
    })
}

/// Removes the checksum of a deleted snapshot.
pub(super) fn remove(image: &Path, name: &str, identity: Uuid) -> Result<(), StoreError> {
    SnapshotChecksums::update(image, |known| {
        known.remove(name, &identity.to_string());
        Ok(())
    })
}
