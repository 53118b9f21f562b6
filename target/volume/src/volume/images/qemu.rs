//! Opens the image of a LUN through QEMU.

use std::sync::Arc;

use super::{ImageError, OpenImage, refuse_unrecovered};
use crate::backend::file::{HostFile, ParentFolders};
use crate::backend::nbd::Options;
use crate::backend::qemu::Chain;
use crate::image::{Access, DiskFormat, OpenErrorKind, QemuFormat, advice};
use crate::settings::spec::LunSpec;

/// Opens the image through QEMU. `checked` is the access mode for which its files are validated and locked,
/// and `access` is the mode in which QEMU opens them.
pub(super) fn open(
    lun: &LunSpec,
    format: QemuFormat,
    file: Arc<HostFile>,
    (checked, access): (Access, Access),
    parents: &Arc<ParentFolders>,
) -> Result<OpenImage, ImageError> {
    let failed = |source| ImageError::Open { path: lun.path.clone(), source };
    let chain = Chain::open(file.clone(), format, checked, parents).map_err(|error| match error.kind() {
        OpenErrorKind::NotWritable => {
            failed(error.advise(advice::serve_unwritable(&lun.path, format.name())))
        }
        _ => failed(error),
    })?;
    for (file, format) in &chain.members {
        format.builtin().map_or(Ok(()), |format| refuse_unrecovered(file, format))?;
    }
    let disk = chain.serve(Options { access, logical_block: lun.logical_block }).map_err(failed)?;
    Ok(OpenImage { format: DiskFormat::Qemu(format), disk, file })
}
