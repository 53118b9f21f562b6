//! Backward-compatible functions that open images. They support only the formats in [`Format`].
#![expect(clippy::missing_errors_doc, missing_docs, reason = "hidden, and documented in `volume::images`")]

use std::path::Path;
use std::sync::Arc;

use super::spec::LunSpec;
use crate::backend::file::{HostFile, ParentFolders};
use crate::image::{Access, DiskFormat, FileKey, Format, OpenError, OpenErrorKind};
use crate::store::ServedImage;
use crate::volume::images;
pub use crate::volume::images::{ImageError, recover_unflushed as take_up, served};

pub type OpenImage = images::OpenImage<Format>;

pub(super) fn builtin(format: DiskFormat, path: &Path) -> Result<Format, ImageError> {
    format.builtin().ok_or_else(|| {
        let kind =
            if format.known().is_some() { OpenErrorKind::NotWritable } else { OpenErrorKind::Unsupported };
        let detail = "only the lunkeep-target program serves this image";
        ImageError::Open { path: path.into(), source: OpenError::new(kind, format.known(), "format", detail) }
    })
}

fn frozen(images::OpenImage { format, disk, file }: images::OpenImage) -> Result<OpenImage, ImageError> {
    Ok(OpenImage { format: builtin(format, file.path())?, disk, file })
}

#[must_use]
pub const fn access_of(lun: &LunSpec) -> Access {
    images::access_of(lun)
}

pub fn as_before(
    lun: &LunSpec,
    before: Option<&ServedImage>,
    file: &HostFile,
) -> Result<LunSpec, ImageError> {
    images::as_before(&lun.current(), before, file).map(|lun| lun.builtin())
}

pub fn check(
    lun: &LunSpec,
    before: Option<&ServedImage>,
    parents: &Arc<ParentFolders>,
) -> Result<Option<OpenImage>, ImageError> {
    images::check(&lun.current(), before, parents)?.map(frozen).transpose()
}

pub fn create_if_missing(lun: &LunSpec) -> Result<Option<FileKey>, ImageError> {
    images::create(&lun.current(), None)
}

pub fn open(
    lun: &LunSpec,
    before: Option<&ServedImage>,
    access: Access,
    parents: &Arc<ParentFolders>,
) -> Result<OpenImage, ImageError> {
    frozen(images::open(&lun.current(), before, access, parents)?)
}

pub fn open_file(
    lun: &LunSpec,
    file: Arc<HostFile>,
    access: Access,
    parents: &Arc<ParentFolders>,
) -> Result<OpenImage, ImageError> {
    frozen(images::open_file(&lun.current(), file, access, parents)?)
}
