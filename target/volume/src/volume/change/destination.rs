//! A new image that takes the place of a served one.

use std::path::Path;
use std::sync::Arc;

use super::online::{self, DRAIN_TIMEOUT};
use crate::backend::file::new_file::{self, NewFile};
use crate::backend::file::{HostFile, ParentFolders};
use crate::backend::write_cache_of;
use crate::image::{Access, BlockFile as _, Disk, DiskFormat, Format, Geometry, QemuFormat};
use crate::settings::spec::LunSpec;
use crate::volume::create::child::{Current, NotReplaced};
use crate::volume::create::new_image::{Blocks, Blueprint, Extras, ImageSink, NewImage, settings};
use crate::volume::error::{VolumeError, at};
use crate::volume::images::{self, OpenImage};
use crate::volume::lun::PreparedLun;

/// An image under a temporary name. Dropping it removes the file.
#[derive(Debug)]
pub struct Destination {
    spec: LunSpec,
    format: Format,
    disk: Arc<dyn Disk>,
    /// The driver, once `disk` is open as a LUN needs it.
    driver: Option<DiskFormat>,
    file: Arc<HostFile>,
    /// `None` once it is being renamed.
    new: Option<NewFile>,
}

impl Destination {
    /// Creates an empty image for the disk of `lun` beside `path`. In the LUN's own format, it has the options of
    /// the LUN's image. Also returns the way to fill it.
    ///
    /// # Errors
    /// Fails if the format cannot hold that disk, or the file cannot be created.
    pub fn create(
        lun: &PreparedLun,
        path: &Path,
        format: Format,
        parents: &Arc<ParentFolders>,
    ) -> Result<(Self, ImageSink), VolumeError> {
        let Geometry { size, logical_block, physical_block, .. } = lun.disk.geometry();
        if format == Format::Vhd && logical_block != 512 {
            return Err(VolumeError::VhdBlockSize(logical_block));
        }
        let mut blueprint = Blueprint::sparse(format, size, logical_block, physical_block);
        let mut extras = Extras::None;
        if let Some(original) = original_in(lun, format) {
            let blocks = Blocks::of(format, lun.disk.image_geometry());
            // The original may have been deleted or damaged, which is a reason to convert it.
            blueprint = blueprint.like(original.path(), blocks).unwrap_or(blueprint);
            let read = |disk| (Some(disk), Ok::<_, VolumeError>(Extras::of(&original, format, size)));
            extras = lun.disk.exchange(DRAIN_TIMEOUT, read)?;
        }
        let image = NewImage::create(path, &blueprint)?;
        let file = image.file();
        extras.store(&file)?;
        let disk = image.open(logical_block, parents)?;
        let sink = image.sink(disk.clone());
        let driver = (format == Format::Qcow2).then_some(DiskFormat::Qemu(QemuFormat::Qcow2));
        let spec = settings(path, format, logical_block).image();
        Ok((Self { spec, format, disk, driver, file, new: Some(image.into_file()) }, sink))
    }

    /// Opens the complete image in `new`.
    ///
    /// # Errors
    /// Fails if it is not valid.
    pub fn open(
        new: NewFile,
        format: Format,
        logical_block: u32,
        parents: &Arc<ParentFolders>,
    ) -> Result<Self, VolumeError> {
        let file = new.file();
        let spec = settings(file.path(), format, logical_block).image();
        let open = images::open_file(&spec, file.clone(), Access::ReadWrite, parents)?;
        Ok(Self { spec, format, disk: open.disk, driver: Some(open.format), file, new: Some(new) })
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(super) fn path(&self) -> &Path {
        &self.spec.path
    }

    /// Gives the file the owner and permissions of `original`.
    pub(super) fn imitate(&self, original: &Path) {
        self.file.descriptor().upgrade().inspect(|file| new_file::imitate(file, original));
    }

    /// Opens the image as a LUN needs it, unless that was done already. Returns its driver.
    pub(super) fn prepare(&mut self, parents: &Arc<ParentFolders>) -> Result<DiskFormat, VolumeError> {
        if let Some(driver) = self.driver {
            return Ok(driver);
        }
        self.disk.close().map_err(at(&self.spec.path))?;
        let open = images::open_file(&self.spec, self.file.clone(), Access::ReadWrite, parents)?;
        self.disk = open.disk;
        Ok(*self.driver.insert(open.format))
    }

    /// Replaces the LUN's file, which has the path of this one, and serves the new content.
    ///
    /// # Errors
    /// Fails if the image cannot be flushed or renamed. The old one is then still served, unless the message
    /// says otherwise.
    pub fn substitute(mut self, lun: &PreparedLun, parents: &Arc<ParentFolders>) -> Result<(), VolumeError> {
        self.prepare(parents)?;
        self.disk.flush().map_err(at(self.path()))?;
        let install = in_place(lun, parents, self.format);
        self.serve(lun, parents, |_, _| Ok(()), install)
    }

    /// Pauses the LUN's I/O, calls `complete` with its disk and this image, installs this one, and serves it.
    /// The old disk stays open until then, so a failure needs no reopen.
    pub(super) fn serve(
        mut self,
        lun: &PreparedLun,
        parents: &Arc<ParentFolders>,
        complete: impl FnOnce(&Arc<dyn Disk>, &Self) -> Result<(), VolumeError>,
        install: impl Install,
    ) -> Result<(), VolumeError> {
        let format = self.prepare(parents)?;
        let new = self.new.take().ok_or_else(|| VolumeError::Closed(self.spec.path.clone()))?;
        let before = lun.image().clone();
        let open = || {
            if !before.spec.read_only {
                return Ok(OpenImage { format, disk: self.disk.clone(), file: self.file.clone() });
            }
            self.disk.close().map_err(at(self.path()))?;
            self.file.share().map_err(at(self.path()))?;
            Ok(images::open(&LunSpec { read_only: true, ..self.spec.clone() }, Access::ReadOnly, parents)?)
        };
        let mut replaced = None;
        let work = |old: Arc<dyn Disk>| {
            // A failed flush must not be hidden by the new disk.
            let completed = old.flush().map_err(VolumeError::from).and_then(|()| {
                complete(&old, &self)?;
                self.disk.flush().map_err(at(self.path()))
            });
            let installed = match completed.map_err(NotReplaced::from).and_then(|()| install(new, &open)) {
                Err(NotReplaced { error, restored: true }) => return (Some(old), Err(error)),
                installed => installed,
            };
            replaced = Some(old);
            let disk = match installed {
                Ok(disk) => disk,
                Err(NotReplaced { error, .. }) => return (None, Err(error.not_served(None))),
            };
            before.file.iter().for_each(|old| self.file.inherit_cache_id(old));
            if let Some(record) = lun.unit.reservations.store.attachments() {
                record.move_cache(write_cache_of(&*disk).as_ref());
            }
            lun.disk.keep_discard_zeroes();
            (Some(disk), Ok(()))
        };
        let served = lun.disk.exchange(DRAIN_TIMEOUT, work);
        if served.is_ok() {
            lun.keep_image();
        }
        if let Some(Err(error)) = replaced.map(|old| old.close()) {
            tracing::warn!(image = %before.spec.path.display(), %error, "cannot close the former image");
        }
        Ok(served?)
    }
}

/// The LUN's image, if it is a file in `format`.
fn original_in(lun: &PreparedLun, format: Format) -> Option<Arc<HostFile>> {
    let image = lun.image().clone();
    image.file.filter(|file| !file.is_device() && image.format.known() == Some(format))
}

impl Drop for Destination {
    fn drop(&mut self) {
        if !self.file.is_at(&self.spec.path) {
            self.file.drop_companion();
        }
    }
}

/// Opens the new file, once it has its name.
pub(super) type Open<'a> = &'a dyn Fn() -> Result<OpenImage, VolumeError>;

/// Gives the new file its name, opens it and makes it the LUN's image. Returns the disk to serve.
pub(super) trait Install: FnOnce(NewFile, Open<'_>) -> Result<Arc<dyn Disk>, NotReplaced> {}

impl<F: FnOnce(NewFile, Open<'_>) -> Result<Arc<dyn Disk>, NotReplaced>> Install for F {}

/// Installs a file of the LUN's own `format` in place of its image.
pub(super) fn in_place(lun: &PreparedLun, parents: &Arc<ParentFolders>, format: Format) -> impl Install {
    move |new, open: Open<'_>| {
        let image = lun.image().clone();
        let path = &image.spec.path;
        let file = image.file.as_ref().ok_or_else(|| VolumeError::Closed(path.clone()))?;
        online::named(&image, file)?;
        let new = Current { path, format, file, parents }.substitute(new, |_, _| open())?;
        lun.image().file = Some(new.file);
        Ok(new.disk)
    }
}
