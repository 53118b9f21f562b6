//! Opens a VMDK image as the source of a copy.

use std::path::Path;
use std::sync::Arc;

use crate::backend::file::{HostFile, ParentFolders};
use crate::image::{Access, Disk, vmdk};

/// The read-only disk of the VMDK image at `path`, which keeps its extent files locked. `None` if the file is
/// not a VMDK descriptor. The error names the file.
pub(crate) fn open(path: &Path, parents: &Arc<ParentFolders>) -> Result<Option<Arc<dyn Disk>>, String> {
    if !vmdk::has_extension(path) {
        return Ok(None);
    }
    let failed = |e: &dyn std::fmt::Display| format!("{}: {e}", path.display());
    let file = HostFile::open(path, Access::ReadOnly).map_err(|e| e.to_string())?;
    let lineage = parents.lineage(&file).map_err(|e| failed(&e))?;
    vmdk::open(&file, path, &lineage).map_err(|e| failed(&e))
}
