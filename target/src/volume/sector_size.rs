//! The sector size of a LUN whose image does not record it.
//!
//! Partition tables count in sectors, so the size must never change implicitly. A new LUN on a block device
//! uses the device's sector size, which is then recorded in the state directory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use super::images::ImageError;
use crate::backend::file::HostFileError;
use crate::image::raw::USUAL_BLOCK;
use crate::image::{Access, DiskFormat, Format, Geometry};
use crate::settings::lun::LunSettings;
use crate::settings::spec::LunSpec;
use crate::store::{LunFolder, ServedImage, StateLocation, StoreError};

/// Returns `lun` with its sector size filled in, unless the size is configured or the format records it.
/// `before` describes the image as it was last served. A block device's own sector size is used only for a
/// new LUN, meaning one that has no stored identity yet, regardless of `before`.
///
/// # Errors
/// Fails if the LUN's state cannot be read.
pub(crate) fn resolve(
    lun: &LunSpec,
    before: Option<&ServedImage>,
    state: &StateLocation,
    access: Access,
) -> Result<LunSpec, StoreError> {
    let format = lun.format.or(before.map(|before| before.format.into()));
    let format = format.or_else(|| DiskFormat::of_extension(&lun.path));
    if format.is_none_or(|format| format == Format::Vhd || format == Format::Vhdx)
        || lun.logical_block.is_some()
    {
        return Ok(lun.clone());
    }
    let device = of_device(&lun.path).filter(|_| format == Some(Format::Raw.into()));
    let size = match LunFolder::peek_sector_size(state, &lun.path, access)? {
        Some(kept) => kept,
        None if device.is_none() => return Ok(lun.clone()),
        None if device == Some(USUAL_BLOCK) || LunFolder::peek(state, &lun.path, access)?.is_some() => {
            USUAL_BLOCK
        }
        // The device's sector size is not 512, and 4096 is the only other size that a LUN supports.
        None => 4096,
    };
    Ok(LunSpec { logical_block: Some(size), ..lun.clone() })
}

/// Returns the `LunSpec` for creating or opening `lun`. A new clone of a raw image inherits the sector size
/// recorded for its golden image.
pub(crate) fn of_new(lun: &LunSettings, state: &StateLocation) -> LunSpec {
    let golden = lun.from.as_ref().filter(|_| lun.block_size.is_none() && !lun.path.exists());
    // Ignore errors, because the golden image's state may be unreadable or belong to another server.
    let kept = golden.and_then(|golden| LunFolder::peek_sector_size(state, golden, Access::ReadOnly).ok()?);
    LunSpec { logical_block: lun.block_size.or(kept), ..lun.image() }
}

/// The sector size that is recorded beside the image at `path`.
pub(crate) fn as_served(path: &Path) -> Option<u32> {
    // Ignore errors, because this user may not be allowed to read the state.
    LunFolder::peek_sector_size(&StateLocation::BesideImage, path, Access::ReadOnly).ok().flatten()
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

/// The logical sector size of the block device at `path`, or `None` for other files. Errors are ignored here,
/// because opening the LUN reports them.
fn of_device(path: &Path) -> Option<u32> {
    path.metadata().ok().filter(|metadata| metadata.file_type().is_block_device())?;
    rustix::fs::ioctl_blksszget(File::open(path).ok()?).ok()
}
