//! Fixed disks: the disk's data followed by the footer. They never deallocate.

use std::sync::Arc;

use super::layout::FoundFooter;
use crate::image::raw::RawDisk;
use crate::image::{Access, BlockFile, Disk, Format, Geometry, OpenError};

/// Returns the disk's size, after checking that the file is not truncated.
pub(super) fn size(found: &FoundFooter) -> Result<u64, OpenError> {
    let size = found.disk_size()?;
    if size > found.body_end() {
        return Err(OpenError::damaged(
            Format::Vhd,
            "footer current size",
            format!("{size} bytes, but only {} are before the footer", found.body_end()),
        )
        .advise("the file is truncated; restore it from a backup"));
    }
    Ok(size)
}

/// Opens a fixed disk.
pub(super) fn open(
    file: Arc<dyn BlockFile>,
    found: &FoundFooter,
    access: Access,
) -> Result<Arc<dyn Disk>, OpenError> {
    let geometry = Geometry {
        size: size(found)?,
        logical_block: 512,
        physical_block: 4096,
        allocation_unit: 4096,
        thin: false,
        read_only: access == Access::ReadOnly,
    };
    Ok(Arc::new(RawDisk::fixed(file, geometry, access)))
}
