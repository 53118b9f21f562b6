//! Finds the image files that belong to a served disk alone, for a rename or a deletion.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::online;
use super::snapshots::Volume;
use super::snapshots::tree::Tree;
use crate::backend::file::{HostFile, ParentFolders, host_children};
use crate::image::{Access, BlockFile as _, DiskFormat, Format};
use crate::settings::paths::real_name;
use crate::store::children::overlay_key;
use crate::store::snapshots::file_of;
use crate::volume::error::{MoveError, VolumeError, at};
use crate::volume::lun::PreparedLun;
use crate::volume::open::recovery::settle;
use crate::volume::rules::dependents::{self, Dependents};

/// An image in a regular file, and its snapshots.
pub(super) struct OwnFiles {
    pub(super) image: PathBuf,
    pub(super) format: DiskFormat,
    /// Oldest first.
    pub(super) snapshots: Vec<String>,
    /// The files of those snapshots that only their names tie to the disk.
    pub(super) unrecorded: Vec<PathBuf>,
    /// The image of which the disk is a clone, and the key of that image's records.
    pub(super) golden: Option<(PathBuf, String)>,
}

impl OwnFiles {
    /// Also returns the open image. Fails if another image depends on one of the files. `from` is the LUN's
    /// option.
    pub(super) fn of(
        lun: &PreparedLun,
        from: Option<&Path>,
        parents: &ParentFolders,
    ) -> Result<(Self, Arc<HostFile>), VolumeError> {
        let loaded = lun.image().clone();
        let (image, format) = (loaded.spec.path.clone(), loaded.format);
        if image != *lun.path {
            return Err(MoveError::OtherMedium.into());
        }
        if lun.is_rbd() || format == DiskFormat::Nbd || loaded.file.as_ref().is_some_and(|it| it.is_device())
        {
            return Err(MoveError::NotAFile(image).into());
        }
        let file = loaded.file.clone().ok_or_else(|| VolumeError::Closed(image.clone()))?;
        online::named(&loaded, &file)?;
        let chain: Vec<_> = lun.files(parents).iter().skip(1).map(|file| file.path().to_owned()).collect();
        let mut own = Self { image, format, snapshots: Vec::new(), unrecorded: Vec::new(), golden: None };
        let mut key = chain.first().map(|parent| overlay_key(parent));
        let mut golden = chain.first();
        if let Some(format) = own.differencing() {
            settle(&own.image)?;
            let volume = Volume::load(lun, parents)?;
            if let Some(entry) = volume.catalog.snapshots.iter().find(|entry| entry.deleting) {
                return Err(MoveError::Merging(entry.name.clone()).into());
            }
            // A golden image may be named like a snapshot of its clone. Only a clone has a record.
            let is_taken = |file: &Path| {
                let mut entries = volume.catalog.snapshots.iter();
                entries.any(|entry| entry.set != 0 && file_of(&own.image, &entry.name) == file)
            };
            let from = from.map(real_name).filter(|from| !is_taken(from));
            let is_golden = |parent: &PathBuf| {
                let is_recorded = |id| dependents::record_file(parent, id, &own.image).exists();
                Some(parent) == from.as_ref()
                    || host_children::identity_at(parent, format).is_ok_and(is_recorded)
            };
            let shared = &chain[chain.iter().position(is_golden).unwrap_or(chain.len())..];
            let tree = Tree::of(&volume);
            let is_own = |name: &String| {
                let file = file_of(&own.image, name);
                let is_sibling =
                    |parent: &PathBuf| host_children::is_child(&file, parent, format).unwrap_or(false);
                !shared.contains(&file)
                    && !file.is_symlink()
                    && (!tree.is_foreign(name) || shared.iter().any(is_sibling))
            };
            own.snapshots =
                volume.catalog.snapshots.iter().map(|it| it.name.clone()).filter(is_own).collect();
            let unrecorded = own.snapshots.iter().filter(|name| !volume.is_recorded(name));
            own.unrecorded = unrecorded.map(|name| file_of(&own.image, name)).collect();
            let files = own.paths();
            golden = chain.iter().find(|parent| !files.contains(parent));
            key = golden.map(|it| host_children::identity_at(it, format).map_err(at(it))).transpose()?;
        }
        own.golden = golden.zip(key).map(|(golden, key)| (golden.clone(), key.to_string()));
        own.refuse_children(&file)?;
        Ok((own, file))
    }

    /// The format, if its files name their parents in a way that Lunkeep can change.
    pub(super) fn differencing(&self) -> Option<Format> {
        self.format.builtin().filter(|format| matches!(format, Format::Vhd | Format::Vhdx))
    }

    pub(super) fn snapshot_files(&self) -> impl Iterator<Item = PathBuf> {
        self.snapshots.iter().map(|name| file_of(&self.image, name))
    }

    /// The snapshots, and then the image.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.snapshot_files().chain([self.image.clone()]).collect()
    }

    /// `image` is the open image.
    pub(super) fn refuse_children(&self, image: &Arc<HostFile>) -> Result<(), VolumeError> {
        let (own, mut dependents) = (self.paths(), Dependents::default());
        for path in &own {
            let open = || std::fs::File::open(path).map(|file| Arc::new(HostFile::unlocked(file, path)));
            let file = if *path == self.image { image.clone() } else { open().map_err(at(path))? };
            dependents
                .protect_removal(&file, self.format.builtin(), &own)
                .map_err(|source| VolumeError::Dependents { path: path.clone(), source: Box::new(source) })?;
        }
        Ok(())
    }

    /// Fails if one of the `served` LUNs other than `lun` reads one of the files.
    pub(super) fn refuse_readers(
        &self,
        lun: &PreparedLun,
        served: &[(String, Arc<PreparedLun>)],
        parents: &ParentFolders,
    ) -> Result<(), VolumeError> {
        let own = self.paths();
        for (place, other) in served.iter().filter(|(_, other)| !std::ptr::eq(&**other, lun)) {
            let ancestors = other.files(parents).into_iter().skip(1).map(|file| file.path().to_owned());
            let image = other.image().spec.path.clone();
            if let Some(path) = ancestors.chain([image]).find(|file| own.contains(file)) {
                return Err(MoveError::Read { path, lun: place.clone() }.into());
            }
        }
        Ok(())
    }

    /// Locks the snapshots for writing, which shows that nobody reads them. The disk must be closed.
    pub(super) fn lock_snapshots(&self) -> Result<Vec<HostFile>, VolumeError> {
        self.snapshot_files().map(|file| Ok(HostFile::open(&file, Access::ReadWrite)?)).collect()
    }
}

/// Fails if the administrator has write-protected the file.
pub(super) fn refuse_protected(file: &Path) -> Result<(), VolumeError> {
    let is_protected = file.metadata().map_err(at(file))?.permissions().readonly();
    if is_protected { Err(MoveError::Protected(file.into()).into()) } else { Ok(()) }
}
