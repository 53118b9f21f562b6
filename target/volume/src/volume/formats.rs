//! Gathers the evidence from which a file's format is decided: its name, its content and its state.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use lunkeep_common::disk_format::{Doubt, Kind, Served};

use crate::backend::file::HostFile;
use crate::image::content::Detection;
use crate::image::{Access, BlockFile, DiskFormat, Format, Lineage, OpenError, OpenErrorKind, chain};
use crate::store::{LunFolder, ServedImage, StateLocation};

/// The record from which a later start recognizes `file` and its `format`.
pub(super) fn record(format: Format, file: &HostFile) -> io::Result<ServedImage> {
    let raw_length = if format == Format::Raw { Some(file.len()?) } else { None };
    Ok(ServedImage { format, inode: file.key()?.inode, raw_length })
}

/// How `file` relates to the image that was served `before`.
pub(super) fn compare(before: &ServedImage, file: &HostFile) -> io::Result<Served> {
    let now = record(before.format, file)?;
    let kind = before.format.kind();
    let is_device = file.is_device();
    // A device can grow, and its node changes with a reboot.
    let has_length = now.raw_length == before.raw_length || is_device && now.raw_length > before.raw_length;
    Ok(match (now.inode == before.inode, has_length) {
        (true, true) => Served::As(kind),
        _ if is_device && kind == Kind::Raw => Served::Resized,
        (false, true) => Served::Original(kind),
        (true, false) => Served::Resized,
        (false, false) => Served::Replaced,
    })
}

/// The name that tells most about `file`. A link may keep the name of a disk that has been converted.
fn name_of(file: &HostFile) -> PathBuf {
    let path = file.path();
    let tells_more = |real: &PathBuf| match (Kind::named(path), Kind::named(real)) {
        (None, Some(_)) => true,
        (Some(Kind::Raw), Some(real)) => real != Kind::Raw,
        _ => false,
    };
    path.canonicalize().ok().filter(tells_more).unwrap_or_else(|| path.into())
}

/// Decides what `file` is. `before` defaults to the record to which `IMAGE.lunkeep` leads.
pub(super) fn examine(
    file: &HostFile,
    stated: Option<DiskFormat>,
    before: Option<&ServedImage>,
) -> Result<Detection, OpenError> {
    // Errors are ignored, because the state may be another user's.
    let beside = || LunFolder::peek_image(&StateLocation::BesideImage, file.path(), Access::ReadOnly).ok()?;
    let served = before.cloned().or_else(beside).map(|before| compare(&before, file)).transpose();
    let served = served.map_err(|e| OpenError::new(OpenErrorKind::Io, None, "content", e.to_string()))?;
    Detection::of(file, &name_of(file), stated, served)
}

/// As [`examine`], but believes a signature alone if the image names no other file. A block device is far
/// more likely to be a raw disk.
pub fn detect(file: &Arc<HostFile>, stated: Option<DiskFormat>) -> Result<Detection, OpenError> {
    let detection = examine(file, stated, None)?;
    Ok(if file.is_device() { detection } else { accept_standalone(detection, file.clone()) })
}

/// Believes an unconfirmed signature if the image has no parent. External data files are never opened.
pub(super) fn accept_standalone(detection: Detection, file: Arc<dyn BlockFile>) -> Detection {
    accept(detection, move |format| chain::ancestors(format, &file, &Lineage::none()).1.is_none())
}

/// As [`detect`], but believes any unconfirmed signature of a [`Format`]. For a file that is not opened as a
/// disk, or only if it has the format of the child that the user wants to base on it.
pub fn presume(file: &HostFile) -> Result<Format, OpenError> {
    accept(examine(file, None, None)?, |_| true).builtin()
}

fn accept(mut detection: Detection, is_safe: impl FnOnce(Format) -> bool) -> Detection {
    if let Err(Doubt::Unconfirmed(kind)) = detection.outcome
        && DiskFormat::of_kind(kind).and_then(DiskFormat::builtin).is_some_and(is_safe)
    {
        detection.outcome = Ok(kind);
    }
    detection
}
