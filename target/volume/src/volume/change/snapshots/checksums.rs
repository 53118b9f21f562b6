//! Carries the checksums of VHD snapshots across a merge, which changes their files but not their content.
//! Otherwise they would be computed again while I/O is paused.

use std::iter::once;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Volume;
use crate::backend::file::{HostFile, ParentFolders};
use crate::image::{Access, Disk, FileKey, Format, vhd};
use crate::volume::error::{VolumeError, at};
use crate::volume::host::environment;

/// The path, inode and checksum of each snapshot, oldest first.
pub(super) struct Checksums(Vec<(PathBuf, FileKey, u64)>);

impl Checksums {
    /// Takes the checksums of the `child` that will be merged, and of the snapshots between it and the image.
    pub(super) fn take(
        volume: &Volume,
        child: Option<&Path>,
        parents: &Arc<ParentFolders>,
    ) -> Result<Self, VolumeError> {
        let Some(child) = child.filter(|child| volume.format == Format::Vhd && *child != volume.image) else {
            return Ok(Self(Vec::new()));
        };
        let later = volume.chain.iter().rev().map(PathBuf::as_path).skip_while(|path| *path != child).skip(1);
        let take = |path: &Path| {
            let (key, disk) = open(path, parents)?;
            Ok((path.into(), key, vhd::checksum(&*disk, &|| false).map_err(at(path))?))
        };
        once(child).chain(later).map(take).collect::<Result<_, _>>().map(Self)
    }

    /// Restores the checksum of the snapshot at `path`, which is open as `disk`.
    pub(super) fn keep(&self, path: &Path, disk: &dyn Disk) {
        if let Some((.., sum)) = self.0.iter().find(|(known, ..)| known == path) {
            vhd::keep_checksum(disk, *sum);
        }
    }

    /// Restores all checksums after the merge, in which the file `heir` may have replaced the child.
    pub(super) fn keep_all(&self, heir: FileKey, parents: &Arc<ParentFolders>) {
        // Open disks share their parents with the next one.
        let mut held = Vec::new();
        for (path, before, sum) in &self.0 {
            // Opening the image reports any error, and verifies a file that another program has replaced.
            let Some((_, disk)) = open(path, parents).ok().filter(|(key, _)| [*before, heir].contains(key))
            else {
                return;
            };
            vhd::keep_checksum(&*disk, *sum);
            held.push(disk);
        }
    }
}

/// Opens the VHD at `path` read-only.
fn open(path: &Path, parents: &Arc<ParentFolders>) -> Result<(FileKey, Arc<dyn Disk>), VolumeError> {
    let file = HostFile::open(path, Access::ReadOnly)?;
    let key = file.key().map_err(at(path))?;
    let lineage = parents.lineage(&file).map_err(at(path))?;
    let disk = Format::Vhd.open_in(Arc::new(file), Access::ReadOnly, &environment(), &lineage);
    Ok((key, disk.map_err(at(path))?))
}
