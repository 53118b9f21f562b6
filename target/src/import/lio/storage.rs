//! Converts a storage object to a LUN.

use std::path::Path;

use super::file::StorageObject;
use super::refuse_unknown;
use crate::image::Format;
use crate::import::Report;
use crate::import::error::ImportError;
use crate::import::setup::{Found, look_at};
use crate::settings::identity;
use crate::settings::lun::{LunSettings, block_size};
use crate::settings::paths::folder_of;

pub(super) fn lun(object: &StorageObject, report: &mut Report) -> Option<LunSettings> {
    let place = format!("/backstores/{}/{}", object.plugin, object.name);
    let converted = convert(object, &place, report);
    report.keep(place, converted)
}

fn convert(object: &StorageObject, place: &str, report: &mut Report) -> Result<LunSettings, ImportError> {
    let model = match &*object.plugin {
        "fileio" => "FILEIO",
        "block" => "IBLOCK",
        "ramdisk" => {
            return Err(ImportError::Unsupported(
                "its data is in the kernel's memory; copy it to a fileio object first",
            ));
        }
        _ => return Err(ImportError::Unsupported("only fileio and block objects can be imported")),
    };
    refuse_unknown(&object.rest, &["aio", "exclusive", "exists", "buffered_mode"], place, report);
    let attribute = |name, default| object.attributes.number(name, default);
    if attribute("pi_prot_type", 0)? != 0 {
        return Err(ImportError::Unsupported("protection information (pi_prot_type) is not supported"));
    }
    if attribute("emulate_pr", 1)? == 0 {
        report.note(place, "emulate_pr is 0, but Lunkeep always supports reservations");
    }
    let path = object.dev.as_deref().ok_or(ImportError::Missing("dev"))?;
    let mut lun = LunSettings {
        format: Some(Format::Raw.into()),
        read_only: object.readonly.0,
        ..LunSettings::of(path)
    };
    let is_block = object.plugin == "block";
    // Zero selects the device's own block size.
    let block = attribute("block_size", if is_block { 0 } else { 512 })?;
    if block != 0 {
        lun.block_size =
            block_size(&block.to_string()).map_err(|reason| ImportError::BlockSize(reason, block))?;
    }
    let name = path.display();
    match (look_at(path)?, object.size) {
        (Found::Device, _) => {}
        (Found::File { .. }, _) if is_block => return Err(ImportError::NotDevice(path.into())),
        (Found::Nothing, _) if is_block || path.starts_with("/dev") || !folder_of(path).is_dir() => {
            return Err(ImportError::Absent(path.into()));
        }
        (_, None) => return Err(ImportError::Missing("size")),
        (Found::Nothing, Some(size)) => {
            report.note(place, format_args!("{name} does not exist, and will be created empty as LIO would"));
            lun.size = Some(size - size % u64::from(lun.block_size.unwrap_or(512)));
        }
        (Found::File { len }, Some(size)) => {
            same_size(path, len, size, lun.block_size.unwrap_or(512).into())?
        }
    }
    // If LIO reported no write cache, hosts send no flushes, so the LUN must be write-through.
    lun.write_through = if is_block {
        !has_write_cache(path)
    } else {
        !object.write_back.0 || attribute("emulate_write_cache", 1)? == 0
    };
    let product = if attribute("emulate_model_alias", 0)? == 0 { model } else { &object.name };
    match object.wwn.as_deref().filter(|wwn| !wwn.is_empty()) {
        Some(wwn) => identity::apply_lio(wwn, product, &mut lun)?,
        None => report.note(place, "it has no `wwn`, and gets a new identity as it would in LIO"),
    }
    Ok(lun)
}

/// Checks that the file's length matches the configured `size`, in whole blocks. LIO serves `size` bytes
/// regardless of the file's length.
fn same_size(path: &Path, len: u64, size: u64, block: u64) -> Result<(), ImportError> {
    match (len / block).cmp(&(size / block)) {
        std::cmp::Ordering::Equal => Ok(()),
        std::cmp::Ordering::Less => Err(ImportError::ShortFile { path: path.into(), size, len }),
        std::cmp::Ordering::Greater => Err(ImportError::LongFile { path: path.into(), size, len }),
    }
}

/// Whether the block device's queue has a write cache, which is what LIO reports to initiators. A partition
/// uses the queue of its disk.
fn has_write_cache(device: &Path) -> bool {
    let Some(name) = device.canonicalize().ok().and_then(|real| Some(real.file_name()?.to_owned())) else {
        return false;
    };
    let read = |queue| std::fs::read_to_string(Path::new("/sys/class/block").join(&name).join(queue));
    read("queue/write_cache")
        .or_else(|_| read("../queue/write_cache"))
        .is_ok_and(|mode| mode.trim() == "write back")
}
