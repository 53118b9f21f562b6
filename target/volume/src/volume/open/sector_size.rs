//! The sector size of a LUN whose image does not record it.
//!
//! Partition tables count in sectors, so the size must never change implicitly. A new LUN on a block device
//! uses the device's sector size, which is then recorded in the state directory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use crate::backend::file::HostFileError;
use crate::image::raw::USUAL_BLOCK;
use crate::image::{Access, DiskFormat, Format, Geometry};
use crate::settings::lun::LunSettings;
use crate::settings::spec::LunSpec;
use crate::store::lun_folder::StoredState;
use crate::store::{LunFolder, StateLocation};
use crate::volume::images::ImageError;

/// Returns `lun` with its sector size filled in, unless the size is configured or the format records it. A
/// block device's own sector size is used only for a new LUN, meaning one without `stored` state.
pub(crate) fn resolve(lun: &LunSpec, stored: Option<&StoredState>) -> LunSpec {
    let format = lun.format.or(stored.and_then(|it| Some(it.image.as_ref()?.format.into())));
    let format = format.or_else(|| DiskFormat::of_extension(&lun.path));
    if format.is_none_or(|format| format == Format::Vhd || format == Format::Vhdx)
        || lun.logical_block.is_some()
    {
        return lun.clone();
    }
    let of_device = || of_device(&lun.path, stored).filter(|_| format == Some(Format::Raw.into()));
    LunSpec { logical_block: stored.and_then(|it| it.sector_size).or_else(of_device), ..lun.clone() }
}

/// The sector size that is recorded for `image`. Ignores errors, because the state may be another user's.
pub(crate) fn recorded(image: &Path, state: &StateLocation) -> Option<u32> {
    LunFolder::inspect(state, image, Access::ReadOnly).ok()??.sector_size
}

/// Returns the `LunSpec` for creating or opening `lun`. A new clone of a raw image inherits the sector size
/// recorded for its golden image.
pub(crate) fn of_new(lun: &LunSettings, state: &StateLocation) -> LunSpec {
    let golden = lun.from.as_ref().filter(|_| lun.block_size.is_none() && !lun.path.exists());
    let kept = golden.and_then(|golden| recorded(golden, state));
    LunSpec { logical_block: lun.block_size.or(kept), ..lun.image() }
}

/// The sector size that is recorded beside the image at `path`.
pub fn as_served(path: &Path) -> Option<u32> {
    recorded(path, &StateLocation::BesideImage)
}

/// Refuses a `physical_block` that is smaller than the logical blocks of the LUN's disk.
pub(crate) fn check_physical(lun: &LunSettings, geometry: Geometry) -> Result<(), ImageError> {
    let logical = geometry.logical_block;
    let Some(physical) = lun.physical_block.filter(|physical| *physical < logical) else { return Ok(()) };
    let source = io::Error::other(format!(
        "physical_block={physical} is less than its logical block size of {logical} bytes; omit the option"
    ));
    Err(HostFileError::Io { path: lun.path.clone(), source }.into())
}

/// The sector size of a raw LUN on the block device at `path`, if none is recorded. `None` for other files.
/// Errors are ignored here, because opening the LUN reports them.
pub(crate) fn of_device(path: &Path, stored: Option<&StoredState>) -> Option<u32> {
    path.metadata().ok().filter(|metadata| metadata.file_type().is_block_device())?;
    let size = rustix::fs::ioctl_blksszget(File::open(path).ok()?).ok()?;
    // 4096 is the only other size that a LUN supports.
    Some(if size == USUAL_BLOCK || stored.is_some() { USUAL_BLOCK } else { 4096 })
}
