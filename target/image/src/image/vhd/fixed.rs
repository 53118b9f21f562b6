//! Fixed disks: the disk's data followed by the footer. They never deallocate.

use std::sync::Arc;

use uuid::Uuid;

use super::layer::Layer;
use super::layout::FoundFooter;
use crate::image::first_write::FirstWrite;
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

/// Opens a fixed disk. Its first write gives it the write ID `renewed`.
pub(super) fn open(
    file: Arc<dyn BlockFile>,
    found: &FoundFooter,
    access: Access,
    renewed: Option<Uuid>,
) -> Result<Arc<dyn Disk>, OpenError> {
    let geometry = Geometry {
        size: size(found)?,
        logical_block: 512,
        physical_block: 4096,
        allocation_unit: 4096,
        thin: false,
        read_only: access == Access::ReadOnly,
    };
    let mut disk = RawDisk::fixed(Arc::clone(&file), geometry, access);
    disk.layer = Some(Layer::new(file, None));
    // There is no copy of the footer, so it is replaced only if that takes a single sector.
    let at = found.body_end();
    if let Some(id) = renewed {
        let footer = found.footer.without_marks();
        let bytes = footer.bytes().iter().zip(at..found.len).map(|(byte, _)| *byte);
        disk.first_write =
            FirstWrite::new(id, Vec::from_iter(at.is_multiple_of(512).then(|| (at, bytes.collect()))));
    }
    Ok(Arc::new(disk))
}
