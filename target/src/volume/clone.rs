//! Creates the image of a LUN from a golden image: as a differencing disk, a reflink or a copy.
//!
//! A clone gets its name only when it is complete and durable, so an interrupted one is never served.

use std::fmt::Display;
use std::io::{self, IoSlice};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::error::VolumeError;
use super::images::{self, ImageError};
use super::{child, displaced, vmdk};
use crate::backend::file::new_file::{Existing, NewFile};
use crate::backend::file::{HostEnvironment, HostFile, HostFileError, ParentFolders, host_children};
use crate::image::copy::copy_with;
use crate::image::{
    Access, Allocation, BlockFile, CreateOptions, Disk, Environment, FileKey, Format, OpenErrorKind, decide,
    padded_file, raw,
};
use crate::settings::lun::Golden;
use crate::settings::spec::{CreateSpec, LunSpec};
use crate::store::snapshots;

impl Golden {
    /// Checks that the missing image of `lun` can be created. The golden image stays locked while the result
    /// lives.
    pub(crate) fn check(&self, lun: &LunSpec, parents: &Arc<ParentFolders>) -> Result<Source, ImageError> {
        let source = Source::open(self, lun, parents).map_err(|reason| self.failed(lun, reason))?;
        let (format, _) = self.plan(lun, &source, parents)?;
        if let Ok(id) = host_children::identity_at(&self.path, format) {
            displaced::refuse_earlier_clone(&self.path, id, &lun.path)
                .map_err(|reason| self.failed(lun, reason))?;
        }
        Ok(source)
    }

    /// As [`images::create_if_missing`].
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
        child::make_whole(&self.path).map_err(failed)?;
        let source = Source::open(self, lun, parents).map_err(failed)?;
        let (format, mut options) = self.plan(lun, &source, parents)?;
        let geometry = source.disk.geometry();
        let physical = physical_block.unwrap_or(geometry.physical_block).max(geometry.logical_block);
        options.physical_sector = (format == Format::Vhdx).then_some(physical);
        let (image, golden) = (lun.path.display(), self.path.display());
        let file = if source.can_be_parent(format, &options) {
            let size = (Some(options.size), None);
            child::create(&lun.path, format, &self.path, size, parents, Existing::Keep, || Ok(()))
                .map_err(failed)?
                .1
        } else {
            let new = NewFile::beside(&lun.path)?;
            let file = new.file();
            if !source.reflink(&file, format, &options).map_err(|error| self.failed(lun, error))? {
                tracing::info!(%image, %golden, "copying the golden image");
                source.copy(&file, format, &options).map_err(|error| self.failed(lun, error))?;
            }
            new.commit(Existing::Keep)?;
            file
        };
        tracing::info!(%image, %golden, "clone created");
        file.key().map(Some).map_err(|error| self.failed(lun, error))
    }

    /// The format and the options of the clone.
    fn plan(
        &self,
        lun: &LunSpec,
        source: &Source,
        parents: &Arc<ParentFolders>,
    ) -> Result<(Format, CreateOptions), ImageError> {
        let (format, golden) = (images::format_of_new(lun)?, source.disk.geometry());
        let create = lun.create.unwrap_or(CreateSpec { size: golden.size, allocation: Allocation::Dynamic });
        if create.size < golden.size {
            return Err(self.failed(lun, format!("the size must be at least its {} bytes", golden.size)));
        }
        // Partition tables count in blocks, and a raw file does not record their size.
        let block = golden.logical_block;
        let implied = if format == Format::Raw { raw::USUAL_BLOCK } else { block };
        if lun.logical_block.unwrap_or(implied) != block {
            return Err(self.failed(lun, format!("it has blocks of {block} bytes; specify block={block}")));
        }
        let blank =
            LunSpec { create: Some(create), logical_block: Some(block), read_only: false, ..lun.clone() };
        images::check(&blank, None, parents)?;
        let options = CreateOptions {
            allocation: create.allocation,
            logical_sector: (format != Format::Raw).then_some(block),
            ..CreateOptions::dynamic(create.size)
        };
        Ok((format, options))
    }

    fn failed(&self, lun: &LunSpec, reason: impl Display) -> ImageError {
        let source = io::Error::other(format!("cannot clone {}: {reason}", self.path.display()));
        HostFileError::Io { path: lun.path.clone(), source }.into()
    }
}

/// A golden image, open and locked against writers.
pub(crate) struct Source {
    disk: Arc<dyn Disk>,
    /// Its file and format, unless it can only be copied.
    file: Option<(Arc<HostFile>, Format)>,
}

impl Source {
    fn open(golden: &Golden, lun: &LunSpec, parents: &Arc<ParentFolders>) -> Result<Self, VolumeError> {
        snapshots::refuse_deleted(&golden.path).map_err(VolumeError::Reported)?;
        if golden.format.is_none()
            && let Some(disk) = vmdk::open(&golden.path, parents)?
        {
            return Ok(Self { disk, file: None });
        }
        let file = Arc::new(HostFile::open(&golden.path, Access::ReadOnly)?);
        let format = decide(&*file, &golden.path, golden.format).map_err(|error| match error.kind() {
            OpenErrorKind::NotRecognised => {
                VolumeError::Reported(format!("{error} (for a golden image: from_format=FORMAT)"))
            }
            _ => error.into(),
        })?;
        let disk = if format == Format::Raw {
            let block = lun.logical_block.unwrap_or(raw::USUAL_BLOCK);
            raw::open_with_blocks(padded_file::pad(file.clone()), Access::ReadOnly, block)
        } else {
            let lineage = parents.lineage(&file)?;
            images::refuse_unrecovered_backing(&file, format, &lineage)?;
            format.open_in(file.clone(), Access::ReadOnly, &environment(), &lineage)
        };
        Ok(Self { disk: disk?, file: Some((file, format)) })
    }

    fn can_be_parent(&self, format: Format, options: &CreateOptions) -> bool {
        let fits = match format {
            Format::Vhdx => true,
            // Hyper-V requires a VHD child to have its parent's size.
            Format::Vhd => options.size == self.disk.geometry().size,
            Format::Raw | Format::Qcow2 => false,
        };
        // A parent is recognised by its name and content alone.
        let is_same = |(file, own): &(Arc<HostFile>, Format)| {
            *own == format && decide(&**file, file.path(), None).is_ok_and(|found| found == format)
        };
        fits && options.allocation == Allocation::Dynamic && self.file.as_ref().is_some_and(is_same)
    }

    /// Shares the blocks of a raw image with the empty file `to` (ioctl_ficlone(2)). False if that is not
    /// possible.
    fn reflink(&self, to: &HostFile, format: Format, options: &CreateOptions) -> io::Result<bool> {
        let (Some((from, Format::Raw)), Format::Raw, Allocation::Dynamic) =
            (&self.file, format, options.allocation)
        else {
            return Ok(false);
        };
        let (Some(source), Some(destination)) = (from.descriptor().upgrade(), to.descriptor().upgrade())
        else {
            return Ok(false);
        };
        // Ignore the error: file systems refuse reflinks with many different codes, and the fallback copy
        // reports any real failure. Part of the file may have been cloned, so reset its length.
        let is_cloned = rustix::fs::ioctl_ficlone(&destination, &source).is_ok();
        to.set_len(if is_cloned { options.size } else { 0 })?;
        Ok(is_cloned)
    }

    fn copy(
        &self,
        to: &Arc<HostFile>,
        format: Format,
        options: &CreateOptions,
    ) -> Result<(), Box<dyn std::error::Error>> {
        format.create(&**to, options, &HostEnvironment)?;
        let disk = format.open(to.clone(), Access::ReadWrite, &environment())?;
        let mut write = |offset, data: &[u8]| disk.write_at(&[IoSlice::new(data)], offset);
        copy_with(&*self.disk, &mut write, &mut |_| ControlFlow::Continue(()))?;
        Ok(disk.close()?)
    }
}

fn environment() -> Arc<dyn Environment> {
    Arc::new(HostEnvironment)
}
