//! Creates the image of a LUN from a golden image: as a differencing disk, a reflink or a copy.
//!
//! A clone gets its name only when it is complete and durable, so an interrupted one is never served.

use std::fmt::Display;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::new_image::{Blueprint, NewImage};
use super::{child, origin};
use crate::backend::file::new_file::Existing;
use crate::backend::file::{HostFileError, ParentFolders};
use crate::image::{
    Allocation, CreateOptions, DiskFormat, FileKey, Format, Geometry, OpenError, OpenErrorKind, raw,
};
use crate::limits::UNPACKED_LEN_DEFAULT;
use crate::settings::lun::Golden;
use crate::settings::paths::folder_of;
use crate::settings::spec::{CreateSpec, LunSpec};
use crate::store::snapshots;
use crate::volume::error::VolumeError;
use crate::volume::formats;
use crate::volume::images::{self, ImageError};
use crate::volume::source::{Progress, Request, Source};

/// How often a long copy is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Allowance for image metadata: a VHDX log and one block of the largest size. An image file's length is
/// limited to twice the disk size plus this allowance.
const METADATA_LEN: u64 = 512 << 20;

static CANCELLED: AtomicBool = AtomicBool::new(false);

/// Sets or clears the process-wide flag that aborts the copying of golden images. Used at shutdown.
#[cfg(feature = "cli")]
pub fn set_cancelled(is_cancelled: bool) {
    CANCELLED.store(is_cancelled, Ordering::Relaxed);
}

impl Golden {
    /// Checks that the missing image of `lun` can be created. The golden image stays locked until the result
    /// is dropped. A compressed file or OVA is not unpacked here, so that a reload unpacks it only once.
    pub(crate) fn check(
        &self,
        lun: &LunSpec,
        parents: &Arc<ParentFolders>,
    ) -> Result<Option<Source>, ImageError> {
        if self.check_container(lun, parents)? {
            return Ok(None);
        }
        let source = self.open(lun, parents, None).map_err(|reason| self.failed(lun, reason))?;
        self.plan(lun, source.geometry(lun.logical_block))?;
        Ok(Some(source))
    }

    /// Whether the golden image is a compressed file or an OVA. If so, runs the checks that need no
    /// unpacking.
    fn check_container(&self, lun: &LunSpec, parents: &Arc<ParentFolders>) -> Result<bool, ImageError> {
        let is_packed = self.request(lun, parents).is_packed().map_err(|reason| self.failed(lun, reason))?;
        if is_packed {
            let create = lun.create.or(Some(CreateSpec { size: 1 << 20, allocation: Allocation::Dynamic }));
            images::validate_new(&LunSpec { create, ..lun.clone() })?;
        }
        Ok(is_packed)
    }

    /// Like [`images::create`], but creates the missing image as a clone of this golden image.
    pub(crate) fn clone_if_missing(
        &self,
        lun: &LunSpec,
        physical_block: Option<u32>,
        parents: &Arc<ParentFolders>,
    ) -> Result<Option<FileKey>, ImageError> {
        if lun.path.try_exists().map_err(|error| self.failed(lun, error))? {
            return Ok(None);
        }
        let failed = |reason: VolumeError| self.failed(lun, reason);
        if !self.check_container(lun, parents)? {
            child::recover_parent(&self.path).map_err(failed)?;
        }
        let has_defaults = lun.logical_block.or(physical_block).is_none()
            && lun.create.is_none_or(|create| create.allocation == Allocation::Dynamic);
        let copy = images::format_of_new(lun).ok().filter(|_| has_defaults);
        let source = self.open(lun, parents, copy).map_err(failed)?;
        let geometry = source.geometry(lun.logical_block);
        let (format, mut options) = self.plan(lun, geometry)?;
        let physical = physical_block.unwrap_or(geometry.physical_block).max(geometry.logical_block);
        options.physical_sector = (format == Format::Vhdx).then_some(physical);
        let (image, golden) = (lun.path.display(), self.path.display());
        let file = if source.can_be_parent(format, &options).map_err(|error| self.failed(lun, error))? {
            let size = (Some(options.size), None);
            let is_cancelled = || CANCELLED.load(Ordering::Relaxed);
            child::create(
                &lun.path,
                format,
                &self.path,
                size,
                parents,
                Existing::Keep,
                (&is_cancelled, || Ok(())),
            )
            .map_err(failed)?
            .1
        } else {
            tracing::info!(%image, %golden, "copying the golden image");
            let mut log = logger(&lun.path);
            let mut progress = |done| log(Progress { activity: "copying", done, total: geometry.size });
            let copy = NewImage::copy_of(&source, &lun.path, &Blueprint::new(format, options), &mut progress);
            let new = copy.map_err(failed)?.into_file();
            let file = new.file();
            // A backup would take a flat VHD or VHDX for a child of a golden image of the same format.
            if source.containers.is_empty() && (format == Format::Raw || source.format != format) {
                origin::record(&file, &self.path, source.format);
            }
            new.commit(Existing::Keep)?;
            if format != Format::Vhdx && physical == 512 && physical_block.is_none() {
                tracing::warn!(%image, "a {format} image does not record the golden image's physical sector size; add physical_block=512 to keep it");
            }
            file
        };
        tracing::info!(%image, %golden, "clone created");
        file.key().map(Some).map_err(|error| self.failed(lun, error))
    }

    fn request<'a>(&'a self, lun: &'a LunSpec, parents: &'a Arc<ParentFolders>) -> Request<'a> {
        let of_size = |create: CreateSpec| create.size.saturating_mul(2).saturating_add(METADATA_LEN);
        Request {
            path: &self.path,
            format: self.format,
            format_option: "from_format=",
            raw_block: lun.logical_block.unwrap_or(raw::USUAL_BLOCK),
            parents,
            scratch: folder_of(&lun.path),
            unpacked_max: lun.create.map_or(UNPACKED_LEN_DEFAULT, of_size),
            size_option: "size=",
        }
    }

    fn open(
        &self,
        lun: &LunSpec,
        parents: &Arc<ParentFolders>,
        copy: Option<Format>,
    ) -> Result<Source, VolumeError> {
        snapshots::refuse_deleted(&self.path)?;
        let source = self.request(lun, parents).open_for(copy, &mut logger(&lun.path))?;
        if let DiskFormat::Builtin(format) = source.format {
            images::refuse_unrecovered_backing(&source.file, format, &source.lineage)?;
        }
        crate::volume::rules::altered::refuse(&source.file, source.format)
            .map_err(crate::volume::error::at(&self.path))?;
        Ok(source)
    }

    /// The format and the options of the clone of a disk with the geometry `golden`.
    fn plan(&self, lun: &LunSpec, golden: Geometry) -> Result<(Format, CreateOptions), ImageError> {
        // Without a size, a refusal does not suggest a blank image.
        let format = images::format_of_new(&LunSpec { create: None, ..lun.clone() })?;
        let create = lun.create.unwrap_or(CreateSpec { size: golden.size, allocation: Allocation::Dynamic });
        if create.size < golden.size {
            return Err(self.failed(lun, format!("the size must be at least its {} bytes", golden.size)));
        }
        // The clone must keep the golden image's block size, because partition tables count in blocks. A raw
        // file does not record that size, so it must be configured unless it is the default.
        let block = golden.logical_block;
        let implied = if format == Format::Raw { raw::USUAL_BLOCK } else { block };
        if lun.logical_block.unwrap_or(implied) != block {
            return Err(self.failed(lun, format!("it has blocks of {block} bytes; specify block={block}")));
        }
        images::validate_new(&LunSpec { create: Some(create), logical_block: Some(block), ..lun.clone() })
    }

    fn failed(&self, lun: &LunSpec, reason: impl Display) -> ImageError {
        let source = io::Error::other(format!("cannot clone {}: {reason}", self.path.display()));
        HostFileError::Io { path: lun.path.clone(), source }.into()
    }
}

/// Returns a callback that logs the progress of creating `image`, and stops the work once `CANCELLED` is set.
fn logger(image: &Path) -> impl FnMut(Progress) -> ControlFlow<()> {
    let mut logged = Instant::now();
    move |Progress { activity, done, total }| {
        if logged.elapsed() >= PROGRESS_INTERVAL {
            logged = Instant::now();
            let percent = u128::from(done) * 100 / u128::from(total.max(1));
            tracing::info!(image = %image.display(), "{activity} the golden image: {percent} %");
        }
        if CANCELLED.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl Source {
    fn can_be_parent(&self, format: Format, options: &CreateOptions) -> Result<bool, OpenError> {
        let fits = match format {
            Format::Vhdx => true,
            // Hyper-V requires a VHD child to have its parent's size.
            Format::Vhd => options.size == self.disk.geometry().size,
            Format::Raw | Format::Qcow2 => false,
        };
        // Require the golden image's format to be detectable from its file name and content, because no
        // option specifies the format of a parent image.
        let is_same = self.containers.is_empty()
            && self.format == DiskFormat::Builtin(format)
            && match formats::presume(&self.file) {
                Err(error) if error.kind() == OpenErrorKind::Io => return Err(error),
                found => found.is_ok_and(|found| found == format),
            };
        Ok(fits && options.allocation == Allocation::Dynamic && is_same)
    }
}
