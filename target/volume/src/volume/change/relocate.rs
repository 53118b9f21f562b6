//! Gives a served LUN another image name, for a rename or a conversion. [`relocation`] has the order of the
//! steps, and what a crash leaves of them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_host::access::can_make_files_in;

use crate::backend::file::HostFile;
use crate::backend::file::new_file::{Existing, NewFile};
use crate::image::{Disk, DiskFormat};
use crate::refusal::{Code, Refusal};
use crate::settings::paths::{folder_of, is_remote, real_name};
use crate::settings::spec::LunSpec;
use crate::store::claims::ImageId;
use crate::store::lun_folder::refuse_reserved_name;
use crate::store::lun_folder::relocation::{self, Failure, Kind, Relocation};
use crate::store::snapshots::Catalog;
use crate::store::{Files as _, HostFiles, StateLocation, StoreError};
use crate::volume::create::child::NotReplaced;
use crate::volume::error::PrepareError;
use crate::volume::error::{MoveError, VolumeError, at};
use crate::volume::formats;
use crate::volume::images::OpenImage;
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::open::interrupted;
use crate::volume::rules::mount_points;
use crate::volume::space;

/// The configuration that names the LUN's image.
pub trait Save {
    /// Keeps others from changing it. May wait for them.
    fn lock(&mut self) -> io::Result<()>;

    /// Durably makes it name the new image, or the old one again.
    fn write(&self, is_moved: bool) -> io::Result<()>;
}

/// Fails if the file system that has held images at `to` is not mounted. It would hide a file that is created now.
pub fn refuse_unmounted(to: &Path, state: &StateLocation) -> Result<(), Refusal> {
    let Some(point) = mount_points::unmounted(to, state) else { return Ok(()) };
    Err(Refusal::new(Code::StateConflict, format!("{} is not mounted", point.display())).advise("mount it"))
}

/// Checks that `lun` can get the image name `to`, and returns that name's canonical form.
pub fn destination(lun: &PreparedLun, to: &Path) -> Result<PathBuf, VolumeError> {
    refuse_reserved_name(&real_name(to)).map_err(PrepareError::Name)?;
    if lun.is_rbd() || is_remote(to) {
        return Err(MoveError::NotAFile(if lun.is_rbd() { lun.path.clone() } else { to.into() }).into());
    }
    if lun.image().spec.path != *lun.path {
        return Err(MoveError::OtherMedium.into());
    }
    if !lun.folder.is_at_name() {
        return Err(MoveError::OtherReader(lun.path.clone()).into());
    }
    // An earlier attempt may have left its copy.
    if !to.is_symlink() && relocation::is_arriving(to) {
        interrupted::recover(to, &StateLocation::BesideImage)?;
    }
    if to.symlink_metadata().is_ok() {
        return Err(MoveError::Exists(to.into()).into());
    }
    let to = real_name(to);
    can_make_files_in(folder_of(&to)).map_err(at(folder_of(&to)))?;
    if to.to_str().is_none() {
        return Err(StoreError::NotUtf8 { path: to }.into());
    }
    Ok(to)
}

/// A move that is about to happen. The configuration is locked.
pub struct Move<'a> {
    lun: &'a PreparedLun,
    to: PathBuf,
    save: &'a dyn Save,
}

impl<'a> Move<'a> {
    /// Call it before I/O is paused, because it may wait.
    pub fn begin(lun: &'a PreparedLun, to: &Path, save: &'a mut dyn Save) -> Result<Self, VolumeError> {
        save.lock()?;
        let to = destination(lun, to)?;
        // The disk must not take over the snapshots of an earlier one.
        Catalog::set_aside(&to)?;
        if Catalog::path(&to).exists() {
            HostFiles.remove(&Catalog::path(&to)).map_err(at(&to))?;
        }
        Ok(Self { lun, to, save })
    }

    /// Serves `new` in place of the LUN's image, which stays where it is. I/O must be paused, and `new` must
    /// have all data. `open` is called once it has its name. Call [`PreparedLun::keep_image`] after the pause.
    pub fn switch_to_copy(
        self,
        new: NewFile,
        format: DiskFormat,
        open: impl FnOnce(&LunSpec, Arc<HostFile>) -> Result<OpenImage, VolumeError>,
    ) -> Result<Arc<dyn Disk>, NotReplaced> {
        let (lun, file) = (self.lun, new.file());
        let block = lun.disk.geometry().logical_block;
        let old = lun.image().spec.clone();
        let spec = LunSpec { path: self.to.clone(), format: Some(format), logical_block: Some(block), ..old };
        // Only now, because the LUN's own writes would take the space.
        space::use_state_reserve(&lun.folder.current_path());
        if format.takes_any_block_size() {
            lun.folder.keep_sector_size(block).map_err(VolumeError::from)?;
        }
        let image = format.known().map(|format| formats::record(format, &file)).transpose();
        let kind = Kind::Copy { image: image.map_err(at(&self.to))? };
        let install = || {
            new.commit(Existing::Keep)?;
            open(&spec, file.clone())
        };
        let (relocation, open) = self.commit(file.id().unwrap_or_default(), kind, install, || Ok(()))?;
        lun.format.set(open.format);
        lun.set_image(LunImage { spec, format: open.format, file: Some(open.file) });
        self.finish(relocation);
        Ok(open.disk)
    }

    /// Runs `prepare`, saves the configuration, commits, and runs `first`. Undoes the move if any of them fails.
    pub(super) fn commit<T>(
        &self,
        file: ImageId,
        kind: Kind,
        prepare: impl FnOnce() -> Result<T, VolumeError>,
        first: impl FnOnce() -> io::Result<()>,
    ) -> Result<(Relocation, T), NotReplaced> {
        let failed = |it: Failure| NotReplaced { error: it.error.into(), restored: !it.is_in_doubt };
        let relocation = Relocation::plan(&self.lun.folder, &self.to, file, kind).map_err(failed)?;
        let saved = prepare().and_then(|prepared| Ok(self.save.write(true).map(|()| prepared)?));
        let error = match saved {
            Err(error) => error,
            Ok(prepared) => match relocation.commit(&self.lun.folder, first).map_err(failed) {
                Ok(()) => {
                    self.lun.path.set(self.to.clone());
                    return Ok((relocation, prepared));
                }
                Err(doubt @ NotReplaced { restored: false, .. }) => return Err(doubt),
                Err(NotReplaced { error, .. }) => match self.save.write(false) {
                    Ok(()) => error,
                    Err(source) => MoveError::StillSaved { cause: Box::new(error), source }.into(),
                },
            },
        };
        Err(NotReplaced { error, restored: relocation.undo().is_ok() })
    }

    /// Ends a committed move whose files are in place.
    pub(super) fn finish(&self, relocation: Relocation) {
        if let Err(error) = relocation.finish() {
            tracing::warn!(image = %self.to.display(), %error, "the next start removes its former state");
        }
        self.lun.folder.release_former();
        space::keep_state_reserve(&self.lun.folder.current_path());
    }
}
