//! Deletes a disk with its snapshots and state.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_host::access::can_make_files_in;
use pathdiff::diff_paths;

use super::own_files::{OwnFiles, refuse_protected};
use crate::backend::file::{HostFile, ParentFolders, host_children};
use crate::image::qemu::extent_names;
use crate::image::{Access, Disk as _, DiskFormat, QemuFormat};
use crate::settings::lun::LunSettings;
use crate::settings::paths::folder_of;
use crate::store::claims::ImageId;
use crate::store::lun_folder::relocation::former_names;
use crate::store::snapshots::Catalog;
use crate::store::{LunFolder, Naa, StateLocation};
use crate::volume::error::{MoveError, VolumeError, at};
use crate::volume::lun::PreparedLun;
use crate::volume::open::interrupted::Deletion;
use crate::volume::rules::index;
use crate::volume::space;

/// A deletion that has been checked.
pub struct Delete {
    own: OwnFiles,
    id: Option<ImageId>,
    /// The files beside the image.
    others: Vec<PathBuf>,
    state: PathBuf,
    naa: Naa,
    /// Whether the configuration gives the disk its identity, which a blank disk under its name would get too.
    has_chosen_identity: bool,
}

impl Delete {
    /// Checks that the files of `lun` can be deleted once it is closed. `served` has the server's LUNs. Blocks.
    pub fn plan(
        (lun, settings): (&PreparedLun, &LunSettings),
        served: &[(String, Arc<PreparedLun>)],
        parents: &ParentFolders,
    ) -> Result<Self, VolumeError> {
        let (own, file) = OwnFiles::of(lun, settings.from.as_deref(), parents)?;
        own.refuse_readers(lun, served, parents)?;
        let image = &own.image;
        // Not every clone of a golden image can be found.
        if lun.disk.geometry().read_only || !lun.folder.is_authoritative() {
            return Err(MoveError::ReadOnly(image.clone()).into());
        }
        own.paths().iter().try_for_each(|file| refuse_protected(file))?;
        can_make_files_in(folder_of(image)).map_err(at(folder_of(image)))?;
        let mut others: Vec<_> = own.snapshot_files().filter(|file| !own.unrecorded.contains(file)).collect();
        if own.format == DiskFormat::Qemu(QemuFormat::Vmdk) {
            let names = extent_names(&*file).map_err(at(image))?;
            let mut descriptors = host_children::descriptors(folder_of(image)).map_err(at(image))?;
            descriptors.retain(|(descriptor, _)| descriptor != image);
            let extents = names.iter().filter(|name| is_extent(name)).map(|name| image.with_file_name(name));
            others.extend(extents.filter(|it| !descriptors.iter().any(|(_, files)| files.contains(it))));
        }
        others.extend([Catalog::path(image), space::reserve_of(image)]);
        others.retain(|file| file.symlink_metadata().is_ok_and(|it| it.is_file()));
        let properties = lun.properties();
        let has_chosen_identity = !properties.identity.unique(None).is_empty()
            || *properties.serial != *lun.folder.identity().serial;
        Ok(Self {
            id: file.id(),
            own,
            others,
            state: lun.folder.current_path(),
            naa: lun.folder.identity().naa,
            has_chosen_identity,
        })
    }

    /// The files and directories that are removed.
    pub fn paths(&self) -> Vec<PathBuf> {
        let image = &self.own.image;
        [vec![image.clone()], self.others.clone(), vec![self.state.clone()], former_names(image)].concat()
    }

    /// Removes the files of the closed LUN. `had_registrations` includes those without APTPL. Blocks.
    pub fn run(self, had_registrations: bool) -> Result<(), VolumeError> {
        let image = &self.own.image;
        // Another process may have opened or cloned the disk since it was closed.
        let file = Arc::new(HostFile::open(image, Access::ReadWrite)?);
        if file.id() != self.id {
            return Err(VolumeError::Replaced(image.clone()));
        }
        let _snapshots = self.own.lock_snapshots()?;
        self.own.refuse_children(&file)?;
        let describe = |file: &PathBuf| {
            Some((file.file_name()?.to_str()?.to_owned(), ImageId::of(&file.symlink_metadata().ok()?)))
        };
        // A failed close leaves the sidecar.
        let sidecar = file.sidecar_path().ok();
        let was_fenced = had_registrations || LunFolder::registered_in(&self.state).is_some();
        if self.state != StateLocation::BesideImage.folder_of(image) {
            index::forget(image).map_err(at(image))?;
        }
        let relative = |path: &Path| diff_paths(path, folder_of(image)).unwrap_or_else(|| path.into());
        let deletion = Deletion {
            files: self.others.iter().chain(&sidecar).filter_map(describe).collect(),
            state: relative(&self.state),
            naa: self.naa,
            keeps_name: self.has_chosen_identity && was_fenced,
            golden: self.own.golden.clone().map(|(golden, key)| (relative(&golden), key)),
        };
        deletion.run(image).map_err(at(image))
    }
}

/// Whether `name` is what VMware and QEMU call an extent. A descriptor can name any other file too.
fn is_extent(name: &str) -> bool {
    let suffix = name.strip_suffix(".vmdk").and_then(|stem| stem.rsplit_once('-')).map(|(_, suffix)| suffix);
    let is_numbered =
        |it: &str| it.strip_prefix(['s', 'f']).is_some_and(|number| number.parse::<u32>().is_ok());
    !name.contains('/') && suffix.is_some_and(|it| ["flat", "delta"].contains(&it) || is_numbered(it))
}
