//! Refuses to read an image whose content is known not to be a state that the disk has had.

use std::path::Path;
use std::sync::Arc;

use super::error::{VolumeError, at};
use crate::backend::file::{HostFile, host_children};
use crate::image::{BlockFile, Disk, DiskFormat, Format, merge, vhd};
use crate::store::snapshots;

/// Checks `disk`, which is open read-only from `file`.
pub(super) fn refuse(file: &Arc<HostFile>, format: DiskFormat, disk: &dyn Disk) -> Result<(), VolumeError> {
    let (Some(format), path) = (format.builtin(), file.path()) else { return Ok(()) };
    refuse_partly_merged(path, format, &(file.clone() as _))?;
    // An unpacked image has no name.
    if disk.vhd_layer().is_some() && file.is_at(path) { refuse_changed_snapshot(path, disk) } else { Ok(()) }
}

pub(crate) fn refuse_partly_merged(
    path: &Path,
    format: Format,
    file: &Arc<dyn BlockFile>,
) -> Result<(), VolumeError> {
    if merge::is_unfinished(format, file) { Err(VolumeError::PartlyMerged(path.into())) } else { Ok(()) }
}

/// Fails if `disk`, at `path`, is a VHD snapshot with another checksum than its catalog has recorded.
pub(super) fn refuse_changed_snapshot(path: &Path, disk: &dyn Disk) -> Result<(), VolumeError> {
    if disk.vhd_layer().is_none() {
        return Ok(());
    }
    let identity = host_children::identity_at(path, Format::Vhd).map_err(at(path))?.to_string();
    for (_, catalog, name) in snapshots::owners(path)? {
        if let Some(sum) =
            catalog.entry(&name).filter(|entry| entry.identity == identity).and_then(|entry| entry.checksum)
            && vhd::checksum(disk, &|| false).map_err(at(path))? != sum
        {
            return Err(VolumeError::ChangedSnapshot(path.into()));
        }
    }
    Ok(())
}
