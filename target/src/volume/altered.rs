//! Rejects partly merged images and modified snapshots.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::backend::file::{HostFile, host_children};
use crate::image::{BlockFile, Disk, DiskFormat, Format, merge, vhd};
use crate::store::snapshots;

const PARTLY_MERGED: &str = "it holds a part of its child's data. Finish the merge by repeating its command; \
    if the child is lost, serve this image writable once";
const CHANGED: &str = "it has been modified since that snapshot was taken; restore it, or copy its present \
    content with `image convert`";

/// Checks `disk`, which is open read-only from `file`.
pub(super) fn refuse(file: &Arc<HostFile>, format: DiskFormat, disk: &dyn Disk) -> io::Result<()> {
    let (Some(format), path) = (format.builtin(), file.path()) else { return Ok(()) };
    refuse_partly_merged(format, &(file.clone() as _))?;
    // An unpacked image has no name.
    if disk.vhd_layer().is_some() && file.is_at(path) { refuse_changed_snapshot(path, disk) } else { Ok(()) }
}

pub(crate) fn refuse_partly_merged(format: Format, file: &Arc<dyn BlockFile>) -> io::Result<()> {
    if merge::is_unfinished(format, file) { Err(io::Error::other(PARTLY_MERGED)) } else { Ok(()) }
}

/// Fails if `disk`, at `path`, is a VHD snapshot with another checksum than its catalog has recorded.
pub(super) fn refuse_changed_snapshot(path: &Path, disk: &dyn Disk) -> io::Result<()> {
    if disk.vhd_layer().is_none() {
        return Ok(());
    }
    let identity = host_children::identity_at(path, Format::Vhd)?.to_string();
    for (_, catalog, name) in snapshots::owners(path).map_err(io::Error::other)? {
        if let Some(sum) =
            catalog.entry(&name).filter(|entry| entry.identity == identity).and_then(|entry| entry.checksum)
            && vhd::checksum(disk, &|| false).map_err(io::Error::other)? != sum
        {
            return Err(io::Error::other(CHANGED));
        }
    }
    Ok(())
}
