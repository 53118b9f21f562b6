//! Opens a VMDK image as the source of a copy.

use std::path::Path;
use std::sync::Arc;

use super::error::{VolumeError, at};
use crate::backend::file::{HostFile, ParentFolders};
use crate::image::{Access, Disk, vmdk};

/// The read-only disk of the VMDK image at `path`, which keeps its extent files locked. `None` if the file is
/// not a VMDK descriptor. The error names the file.
pub(crate) fn open(path: &Path, parents: &Arc<ParentFolders>) -> Result<Option<Arc<dyn Disk>>, VolumeError> {
    if !vmdk::has_extension(path) {
        return Ok(None);
    }

    let file = HostFile::open(path, Access::ReadOnly)?;
    let lineage = parents.lineage(&file).map_err(at(path))?;
    vmdk::open(&file, path, &lineage).map_err(at(path))
}
