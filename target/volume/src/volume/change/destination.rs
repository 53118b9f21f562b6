//! A new image that takes the place of a served one.

use std::path::Path;
use std::sync::Arc;

use super::online::{self, DRAIN_TIMEOUT};
use crate::backend::file::new_file::{self, NewFile};
use crate::backend::file::{HostFile, ParentFolders};
use crate::backend::qemu::create_qcow2;
use crate::backend::write_cache_of;
use crate::image::{Access, BlockFile as _, CreateOptions, Disk, DiskFormat, Format, Geometry};
use crate::settings::lun::LunSettings;
use crate::settings::spec::LunSpec;
use crate::volume::create::child::{Current, NotReplaced};
use crate::volume::error::{VolumeError, at};
use crate::volume::host::environment;
use crate::volume::images::{self, OpenImage};
use crate::volume::lun::PreparedLun;

/// A sparse image under a temporary name. Dropping it removes the file.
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
    /// Creates an empty image beside `path`, with the size and block sizes of `geometry` as far as `format`
    /// records them.
    ///
    /// # Errors
    /// Fails if the format cannot have that geometry, or the file cannot be created.
    pub fn create(
        path: &Path,
        format: Format,
        geometry: Geometry,
        parents: &Arc<ParentFolders>,
    ) -> Result<Self, VolumeError> {
        let Geometry { size, logical_block, physical_block, .. } = geometry;
        if format == Format::Vhd && logical_block != 512 {
            return Err(VolumeError::VhdBlockSize(logical_block));
        }
        let settings = LunSettings {
            format: Some(format.into()),
            block_size: Some(logical_block),
            ..LunSettings::of(path)
        };
        let spec = settings.image();
        let new = NewFile::beside(path)?;
        let file = new.file();
        let (disk, driver) = if format == Format::Qcow2 {
            create_qcow2(&*file, size).map_err(at(path))?;
            let open = images::open_file(&spec, file.clone(), Access::ReadWrite, parents)?;
            (open.disk, Some(open.format))
        } else {
            let options = CreateOptions {
                logical_sector: (format == Format::Vhdx).then_some(logical_block),
                physical_sector: (format == Format::Vhdx).then_some(physical_block),
                ..CreateOptions::dynamic(size)
            };
            format.create(&*file, &options, &*environment()).map_err(at(path))?;
            // Without a sidecar, which a kill would leave behind.
            (format.open(file.clone(), Access::ReadWrite, &environment()).map_err(at(path))?, None)
        };
        Ok(Self { spec, format, disk, driver, file, new: Some(new) })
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
        let settings = LunSettings {
            format: Some(format.into()),
            block_size: Some(logical_block),
            ..LunSettings::of(file.path())
        };
        let spec = settings.image();
        let open = images::open_file(&spec, file.clone(), Access::ReadWrite, parents)?;
        Ok(Self { spec, format, disk: open.disk, driver: Some(open.format), file, new: Some(new) })
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(super) fn file(&self) -> &HostFile {
        &self.file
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
