//! Rejects partly merged images and modified snapshots.

use std::io;
use std::sync::Arc;

use crate::backend::file::HostFile;
use crate::image::{BlockFile, Disk, DiskFormat, Format, merge, vhd};

const PARTLY_MERGED: &str = "it holds a part of its child's data. Finish the merge by repeating its command; \
    if the child is lost, serve this image writable once";
const CHANGED: &str = "it has been modified since that snapshot was taken; restore it, or copy its present \
    content with `image convert`";

/// Checks `disk`, which is open read-only from `file`.
pub(crate) fn refuse(file: &Arc<HostFile>, format: DiskFormat, disk: &dyn Disk) -> io::Result<()> {
    let Some(format) = format.builtin() else { return Ok(()) };
    refuse_partly_merged(format, &(file.clone() as _))?;
    refuse_changed_snapshot(disk)
}

pub(crate) fn refuse_partly_merged(format: Format, file: &Arc<dyn BlockFile>) -> io::Result<()> {
    if merge::is_unfinished(format, file) { Err(io::Error::other(PARTLY_MERGED)) } else { Ok(()) }
}

/// Fails if `disk` is a VHD snapshot with another checksum than was recorded for it.
pub(super) fn refuse_changed_snapshot(disk: &dyn Disk) -> io::Result<()> {
    if vhd::is_changed_snapshot(disk).map_err(io::Error::other)? {
        Err(io::Error::other(CHANGED))
    } else {
        Ok(())
    }
}
