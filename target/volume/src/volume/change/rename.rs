//! Renames a served disk with its snapshots. I/O pauses only if a locator must change, or the sidecar would stay
//! behind.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_host::replace::rename_new;
use pathdiff::diff_paths;

use super::online::{self, Rollback};
use super::own_files::{OwnFiles, refuse_protected};
use super::relocate::{Move, Save, destination};
use crate::backend::file::{HostFile, ParentFolders, host_children};
use crate::image::qemu::extent_names;
use crate::image::{Disk, DiskFormat, QemuFormat};
use crate::settings::lun::LunSettings;
use crate::settings::paths::folder_of;
use crate::store::StateLocation;
use crate::store::lun_folder::relocation::{Kind, Renaming};
use crate::store::lun_folder::with_suffix;
use crate::store::snapshots::{Catalog, file_of};
use crate::volume::create::child::NotReplaced;
use crate::volume::error::{MoveError, VolumeError, at};
use crate::volume::lun::PreparedLun;
use crate::volume::open::interrupted;
use crate::volume::rules::{dependents, mount_points};

/// A rename that has been checked.
pub struct Rename {
    own: OwnFiles,
    file: Arc<HostFile>,
    /// The canonical path of the new image.
    pub to: PathBuf,
    /// The golden image, if the clone leaves its directory and so needs `from` to reach it.
    pub golden: Option<PathBuf>,
    renaming: Renaming,
}

impl Rename {
    /// Checks that `lun` can be renamed to `to`. `served` has the server's LUNs. Blocks.
    pub fn plan(
        (lun, settings): (&PreparedLun, &LunSettings),
        to: &Path,
        served: &[(String, Arc<PreparedLun>)],
        parents: &ParentFolders,
    ) -> Result<Self, VolumeError> {
        let (own, file) = OwnFiles::of(lun, settings.from.as_deref(), parents)?;
        own.refuse_readers(lun, served, parents)?;
        let (from, to) = (&own.image, destination(lun, to)?);
        let named = DiskFormat::of_extension(&to);
        if named != DiskFormat::of_extension(from) && named.is_none_or(|it| it.name() != own.format.name()) {
            return Err(MoveError::OtherExtension { to, format: own.format }.into());
        }
        let device = |image: &Path| folder_of(image).metadata().map(|it| it.dev()).map_err(at(image));
        if device(from)? != device(&to)? {
            return Err(MoveError::OtherFileSystem(to).into());
        }
        let leaves_folder = folder_of(from) != folder_of(&to);
        let is_vmdk = own.format == DiskFormat::Qemu(QemuFormat::Vmdk);
        let has_extents = is_vmdk && !extent_names(&*file).map_err(at(from))?.is_empty();
        if leaves_folder && own.differencing().is_none() && (own.golden.is_some() || has_extents) {
            return Err(MoveError::NamesFiles(from.clone()).into());
        }
        let renamed: Vec<_> =
            own.snapshots.iter().map(|name| file_of(&to, name)).chain([to.clone()]).collect();
        if let Some(taken) = renamed.iter().find(|file| file.symlink_metadata().is_ok()) {
            return Err(MoveError::Exists(taken.clone()).into());
        }
        // A name that is too long would fail only after the commit.
        let longest = renamed.iter().cloned().chain([with_suffix(&Catalog::path(&to), ".new")]);
        for name in longest {
            match name.symlink_metadata() {
                Err(error) if error.kind() == io::ErrorKind::InvalidFilename => return Err(at(&name)(error)),
                _ => {}
            }
        }
        let relative = |path: &Path| diff_paths(path, folder_of(&to)).unwrap_or_else(|| path.into());
        let golden = own.golden.as_ref().map(|(golden, _)| golden).filter(|_| leaves_folder);
        let files: Vec<_> = own.paths().into_iter().zip(renamed).collect();
        let mut links = Vec::new();
        for ((child, new), format) in files.iter().filter_map(|it| Some((it, own.differencing()?))) {
            let Some(link) = host_children::link_at(child, format).map_err(at(child))? else { continue };
            let snapshots = files.iter().filter(|(old, _)| old != child && old != from);
            let mut candidates = snapshots.map(|(old, new)| (old, new)).chain(golden.map(|it| (it, it)));
            let is_parent =
                |old: &Path| host_children::identity_at(old, format).is_ok_and(|id| link.ids.contains(&id));
            let Some((_, parent)) = candidates.find(|(old, _)| is_parent(old)) else { continue };
            refuse_protected(child)?;
            if parent.to_string_lossy().contains('\\') {
                return Err(MoveError::Backslash(parent.clone()).into());
            }
            links.push([relative(new), relative(parent)]);
        }
        let renaming = Renaming {
            from: relative(from),
            snapshots: own.snapshots.clone(),
            links,
            golden: own.golden.clone().map(|(golden, key)| (relative(&golden), key)),
        };
        Ok(Self { golden: golden.cloned(), own, file, to, renaming })
    }

    pub fn run(
        self,
        lun: &PreparedLun,
        parents: &Arc<ParentFolders>,
        save: &mut dyn Save,
    ) -> Result<(), VolumeError> {
        let moving = Move::begin(lun, &self.to, save)?;
        self.golden.iter().for_each(|golden| parents.allow_golden(golden));
        let has_sidecar = self.own.differencing().is_some() && !lun.disk.geometry().read_only;
        let leaves_sidecar = has_sidecar && folder_of(&self.own.image) != folder_of(&self.to);
        if self.renaming.links.is_empty() && !leaves_sidecar {
            let _change = lun.disk.ejected.begin_change()?;
            self.switch(lun, &moving).map_err(|failed| failed.error)?;
        } else {
            self.switch_closed(lun, parents, &moving)?;
        }
        lun.keep_image();
        dependents::record_chain(&self.file, lun.disk.chain_depth(), self.own.format, parents);
        mount_points::record(&self.to, &StateLocation::BesideImage);
        Ok(())
    }

    fn switch_closed(
        &self,
        lun: &PreparedLun,
        parents: &Arc<ParentFolders>,
        moving: &Move<'_>,
    ) -> Result<(), VolumeError> {
        let (mut image, file) = online::writable(lun)?;
        // Without its checksum, a VHD relies on its parent's modification time.
        lun.complete_fingerprint()?;
        let own = self.own.paths();
        online::exchange(lun, |disk: Arc<dyn Disk>| {
            let rollback = Rollback { image: &image, file: &file, parents };
            let mut ancestors = match rollback.leave(disk) {
                Ok(ancestors) => ancestors,
                Err(given_up) => return given_up,
            };
            ancestors.retain(|it| !own.iter().any(|file| file == Path::new(&it.label)));
            let unread = self.own.lock_snapshots().map(drop).map_err(NotReplaced::from);
            match unread.and_then(|()| self.switch(lun, moving)) {
                Ok(()) => {}
                Err(NotReplaced { error, restored: true }) => return rollback.after(error),
                Err(NotReplaced { error, .. }) => return (None, Err(error.not_served(None))),
            }
            image.spec.path.clone_from(&self.to);
            match (Rollback { image: &image, file: &file, parents }).open() {
                Ok(disk) => (Some(disk), Ok(())),
                Err(error) => (None, Err(error.not_served(None))),
            }
        })
    }

    fn switch(&self, lun: &PreparedLun, moving: &Move<'_>) -> Result<(), NotReplaced> {
        let Self { own, file, to, renaming, .. } = self;
        let first = || match file.rename(to, || rename_new(&own.image, to)) {
            // Two mounts of one file system.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                Err(io::Error::other(MoveError::OtherFileSystem(to.clone())))
            }
            renamed => renamed,
        };
        let kind = Kind::Rename(renaming.clone());
        let (relocation, ()) = moving.commit(file.id().unwrap_or_default(), kind, || Ok(()), first)?;
        lun.image().spec.path.clone_from(to);
        interrupted::rename(to, renaming, Some(file))
            .map_err(|source| NotReplaced { error: MoveError::Unfinished(source).into(), restored: false })?;
        moving.finish(relocation);
        Ok(())
    }
}
