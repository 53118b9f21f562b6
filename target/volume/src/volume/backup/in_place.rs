//! Restores one disk in its place.
//!
//! The command writes a new file beside the image, with the same format, options and parent, and one rename then
//! replaces the image. The disk's state stays as it is, so no fence is lifted. If the disk is served, the server renames the
//! file ([`install`]), and never reads the backup directory.
//!
//! Only the user's words say which file is replaced. A path in the backup may lead to the original of a copied or
//! restored lab, whose disks have the same identities.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::claim_format::ClaimRecord;
use pathdiff::diff_paths;
use serde::{Deserialize, Serialize};

use super::directory::Directory;
use super::error::{BackupError, at, named};
use super::manifest::{Manifest, SavedLun, Shape};
use super::rebuild::{Layout, Rebuilt};
use super::restore::{self, Fencing};
use super::verify::Checker;
use super::{Observer, image, names};
use crate::backend::file::host_file::mark;
use crate::backend::file::new_file::{Existing, NewFile, Released, folder_of};
use crate::backend::file::{HostFile, ParentFolders, host_children};
use crate::image::{Access, Format};
use crate::limits::MAX_CHAIN_DEPTH;
use crate::store::lun_folder::relocation::{self, Gone};
use crate::store::lun_folder::{StoredState, beside};
use crate::store::snapshots::{self, Catalog, refuse_pending};
use crate::store::{LunFolder, StateLocation};
use crate::volume::change::destination::Destination;
use crate::volume::change::relocate::refuse_unmounted;
use crate::volume::change::snapshots::replace::{claim_record, keep_epoch};
use crate::volume::create::new_image::{Extras, settings};
use crate::volume::error::VolumeError;
use crate::volume::formats;
use crate::volume::images::{self, OpenImage};
use crate::volume::lun::PreparedLun;
use crate::volume::owner::Owner;
use crate::volume::rules::dependents::Dependents;

/// A served disk.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct ServedDisk {
    /// The LUN, as `TARGET/NUMBER`.
    pub lun: String,
    /// The stored NAA designator.
    pub naa: String,
    /// The image.
    pub path: PathBuf,
    /// Absent unless the image is a file in a format that Lunkeep creates.
    pub layout: Option<Layout>,
}

/// The server's part: replaces the LUN's image with the temporary file `file`. Initiators' commands must be
/// refused meanwhile.
pub fn install(
    lun: &PreparedLun,
    parents: &Arc<ParentFolders>,
    file: &Path,
    layout: &Layout,
) -> Result<(), VolumeError> {
    let new = NewFile::adopt(file, &lun.path)?;
    let original = lun.image().file.clone();
    if let Some(original) = original {
        Extras::of(&original, layout.format, layout.size).store(&new.file())?;
    }
    let new = Destination::open(new, layout.format, layout.logical_block, parents)?;
    keep_epoch(&**new.disk(), claim_record(&*lun.disk)?)?;
    new.substitute(lun, parents)
}

/// One LUN of one backup.
pub struct Choice<'a> {
    directory: &'a Directory,
    pub backup: &'a Manifest,
    pub lun: &'a SavedLun,
    /// Set if the disk is served.
    pub served: Option<&'a ServedDisk>,
    /// The file to replace or create.
    image: PathBuf,
}

/// What [`Choice::restore_unserved`] has done.
pub struct Placed {
    pub path: PathBuf,
    /// Whether the disk had no state left, so that it got that of the backup.
    pub is_recreated: bool,
    /// The golden image of a clone that has come back without a parent.
    pub former_parent: Option<PathBuf>,
}

/// The disk among `served` that the user's `name` stands for. The name of an image file is always a path: in a copy
/// of a lab, it must not lead to the original.
pub fn find_served<'a>(name: &str, served: &'a [ServedDisk]) -> Result<Option<&'a ServedDisk>, BackupError> {
    let file = names::as_path(name);
    if Format::of_extension(&file).is_some() || StoredState::at(&beside(&file)).is_some() {
        return Ok(served.iter().find(|disk| disk.path == file));
    }
    names::find(name, served, |disk| (&disk.lun, &disk.path))
}

impl<'a> Choice<'a> {
    /// Finds the disk `name` in backup `number`, or in the newest one that has it. The name is a file, or else a
    /// served LUN, or else the path for a deleted disk.
    pub fn find(
        directory: &'a Directory,
        name: &str,
        number: Option<u64>,
        all_served: &'a [ServedDisk],
    ) -> Result<Self, BackupError> {
        let file = names::as_path(name);
        let state = StoredState::at(&beside(&file));
        let served = find_served(name, all_served)?;
        let naa = served.map(|disk| disk.naa.clone()).or(state.map(|it| it.identity.naa.to_string()));
        let image = served.map_or(file, |disk| disk.path.clone());
        let file_name = image.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut namesake = None;
        for backup in restore::candidates(directory, number) {
            let backup = backup?;
            let by_name = || {
                Ok::<_, BackupError>(match backup.named(name)? {
                    None if name.contains('.') => backup.named(&file_name)?,
                    found => found,
                })
            };
            let found = match &naa {
                Some(naa) => backup.lun(naa),
                None => by_name()?,
            };
            if let Some(lun) = found {
                let choice = Self { directory, backup, lun, served, image };
                return if naa.is_some() { Ok(choice) } else { choice.if_deleted(all_served) };
            }
            namesake = namesake.or(by_name().ok().flatten());
        }
        number.map(|number| directory.backup(number)).transpose()?;
        Err(match namesake {
            Some(earlier) if earlier.path.as_ref() == Some(&image) => BackupError::Taken(image),
            Some(earlier) => BackupError::OtherDisk { name: name.into(), earlier: earlier.file_name() },
            None => restore::no_lun(directory, number, name),
        })
    }

    /// Checks a choice for which the user has named no existing disk.
    fn if_deleted(self, all_served: &[ServedDisk]) -> Result<Self, BackupError> {
        let lun = self.lun.disk.lun.clone();
        if let Some(Gone::To(now)) = relocation::gone(&StateLocation::BesideImage, &self.image)?
            && self.own_state(&beside(&now)).is_some()
        {
            return Err(BackupError::Moved { lun, now });
        }
        let served = all_served.iter().find(|disk| disk.naa == self.lun.disk.state.naa);
        if served.is_none() && self.image.exists() && self.state().is_some() {
            return Ok(self);
        }
        match (self.format().map(|_| self.original(served)), served) {
            (Some(Some((original, folder))), _) => {
                Err(BackupError::OriginalExists { lun, original, state: [folder, beside(&self.image)] })
            }
            (_, Some(disk)) => Err(BackupError::Moved { lun, now: disk.path.clone() }),
            (Some(None), None) => Ok(self),
            (None, None) => Err(BackupError::Unplaced { lun, file: self.lun.file_name() }),
        }
    }

    /// The disk's image and state directory, if it exists under another path than the user has given.
    fn original(&self, served: Option<&ServedDisk>) -> Option<(PathBuf, PathBuf)> {
        let newest = self.newest();
        let follow = |path: &PathBuf| match relocation::gone(&StateLocation::BesideImage, path) {
            Ok(Some(Gone::To(now))) => now,
            _ => path.clone(),
        };
        let paths = served.map(|disk| disk.path.clone()).into_iter().chain(newest.path.iter().map(follow));
        let mut beside_image = paths.filter_map(|path| Some((self.own_state(&beside(&path))?.folder, path)));
        let (folder, path) = beside_image.next().or_else(|| {
            let state = self.own_state(&newest.disk.state_directory)?;
            Some((state.folder, state.identity.image.into()))
        })?;
        (path != self.image).then_some((path, folder))
    }

    /// Whether a server has the disk open. Serving its original or a copy does not count, unless it has no state yet.
    pub fn is_in_use(&self) -> bool {
        self.state().map_or_else(|| self.lun.disk.is_served(), |state| LunFolder::is_in_use(&state.folder))
    }

    /// Whether the server of `served` is that of the disk's lab: it has a writable disk of the backup, at the same
    /// address and at the same place relative to the image. Other labs may share a read-only disk.
    pub fn belongs_with(&self, served: &[ServedDisk]) -> bool {
        let Some(recorded) = &self.lun.path else { return false };
        served.iter().any(|disk| {
            let saved = self.backup.lun(&disk.naa).filter(|it| it.disk.fenceable && it.disk.lun == disk.lun);
            saved.and_then(|saved| saved.path.as_ref()).is_some_and(|path| {
                diff_paths(path, folder_of(recorded)) == diff_paths(&disk.path, folder_of(&self.image))
            })
        })
    }

    /// Writes the file that is to replace the served image, and unlocks it for the server.
    pub fn prepare(&self, served: &ServedDisk, observer: Observer<'_>) -> Result<Released, BackupError> {
        let layout = served.layout.as_ref().ok_or_else(|| self.not_a_file())?;
        if !served.path.exists() {
            return Err(BackupError::Unlinked { lun: served.lun.clone(), path: served.path.clone() });
        }
        let rebuilt = self.build(&served.path, layout, true, observer)?;
        rebuilt.image.into_file().release().map_err(at(&served.path))
    }

    fn source(&self) -> PathBuf {
        self.directory.image_path(self.backup.number, &self.lun.disk.name)
    }

    fn not_a_file(&self) -> BackupError {
        BackupError::NotAFile { lun: self.lun.disk.lun.clone(), saved: self.source() }
    }

    /// Writes the LUN to a new file for `path`. With `is_present`, it is like the image that is there now.
    fn build(
        &self,
        path: &Path,
        layout: &Layout,
        is_present: bool,
        observer: Observer<'_>,
    ) -> Result<Rebuilt, BackupError> {
        let (shape, number) = (self.lun.disk.shape(), self.backup.number);
        if shape.logical_block != layout.logical_block {
            return Err(BackupError::BlockSize { path: path.into(), saved: shape.logical_block });
        }
        Checker::new(observer)
            .lun(self.directory, self.backup, self.lun)
            .map_err(restore::unusable(number))?;
        // A disk that has grown keeps its size, as in a revert.
        let shape = Shape { size: shape.size.max(layout.size), ..shape };
        let rebuilt = Rebuilt::create(path, shape, layout, is_present, observer)?;
        rebuilt.fill(&*image::open(&self.source())?.disk, observer)?;
        Ok(rebuilt)
    }

    /// Restores a disk that no server has open. `fencing` applies only if its state is gone too.
    pub fn restore_unserved(
        &self,
        fencing: Fencing,
        force: bool,
        observer: Observer<'_>,
    ) -> Result<Placed, BackupError> {
        let (path, state) = (self.image.clone(), self.state());
        let recorded = state.as_ref().and_then(|state| state.image.as_ref()).map(|image| image.format);
        let is_file = path.metadata().map_or(!path.starts_with("/dev"), |found| found.is_file());
        let format = recorded.or(self.format()).filter(|_| is_file).ok_or_else(|| self.not_a_file())?;
        if !path.exists() {
            refuse_unmounted(&path, &StateLocation::BesideImage).map_err(named)?;
        }
        let Some(state) = state else {
            let layout = self.layout_for(&path, format);
            self.recreate(&path, &layout, fencing, observer)?;
            return Ok(Placed { path, is_recreated: true, former_parent: self.former_parent(&layout) });
        };
        let old =
            path.exists().then(|| HostFile::open(&path, Access::ReadWrite)).transpose().map_err(named)?;
        let old = old.map(Arc::new);
        // Read the reservations under the lock, which keeps a server from adding any.
        if !force && state.is_reserved() {
            return Err(named(VolumeError::Reserved(path)));
        }
        refuse_pending(&path).map_err(named)?;
        if let Some(file) = &old {
            Dependents::default().protect(file, Some(format)).map_err(at(&path))?;
        }
        let present = old.as_ref().and_then(|file| self.inspect(file, format));
        let layout = present.as_ref().map_or_else(|| self.layout_for(&path, format), |it| it.0.clone());
        let former_parent = self.former_parent(&layout).filter(|_| present.is_none());
        let rebuilt = self.build(&path, &layout, present.is_some(), observer)?;
        if let Some(old) = old.as_ref().filter(|_| present.is_some()) {
            Extras::of(old, format, layout.size).store(&rebuilt.image.file()).map_err(named)?;
        }
        let disk = rebuilt.open()?;
        let kept = match present {
            Some((_, record)) => keep_epoch(&*disk, record).and_then(|()| disk.close()),
            None if restore::has_record_in_area(&self.lun.disk) => disk.close(),
            None => {
                restore::skip_epochs_in_last_mib(&*disk, restore::epoch_gap(self.directory, self.backup)?)
            }
        };
        kept.map_err(at(&path))?;
        let new = rebuilt.image.into_file();
        let file = new.file();
        let image = formats::record(format, &file).map_err(at(&path))?;
        let owner = Owner::of(&state.folder);
        if old.is_none() {
            give(owner, &file);
        }
        let install = || {
            state.replace_content()?;
            new.commit(if old.is_some() { Existing::Replace } else { Existing::Keep }).map_err(named)?;
            state.keep_image(&image).map_err(BackupError::from)
        };
        let installed = install();
        owner.give_folder(&state.folder);
        installed?;
        Ok(Placed { path, is_recreated: false, former_parent })
    }

    fn newest(&self) -> &SavedLun {
        self.directory.newest_with(&self.lun.disk.state.naa).map_or(self.lun, |(_, lun)| lun)
    }

    /// The format that the image had under its name, or else the one that its extension implies.
    fn format(&self) -> Option<Format> {
        let has_name =
            |lun: &&SavedLun| lun.path.as_deref().and_then(Path::file_name) == self.image.file_name();
        let saved = [self.newest(), self.lun].into_iter().find(has_name);
        saved.and_then(|lun| lun.format).or_else(|| Format::of_extension(&self.image))
    }

    fn own_state(&self, folder: &Path) -> Option<StoredState> {
        StoredState::at(folder).filter(|it| it.identity.naa.to_string() == self.lun.disk.state.naa)
    }

    /// The image's state, which is in `--state` if it could not be beside the image.
    fn state(&self) -> Option<StoredState> {
        self.own_state(&beside(&self.image)).or_else(|| {
            let state = self.own_state(&self.newest().disk.state_directory);
            // A container knows the file under another name.
            let mark = mark::read(&self.image).ok().flatten().filter(|mark| !mark.is_copy);
            let is_marked =
                |state: &StoredState| mark.as_ref().is_some_and(|mark| mark.naa == state.identity.naa);
            state.filter(|state| self.image == Path::new(&state.identity.image) || is_marked(state))
        })
    }

    /// The layout and claim record of the image in `file`, unless it is too damaged to open.
    fn inspect(&self, file: &Arc<HostFile>, format: Format) -> Option<(Layout, Option<ClaimRecord>)> {
        let parents = Arc::<ParentFolders>::default();
        let goldens = self.directory.intact().flat_map(|backup| &backup.goldens);
        goldens.for_each(|golden| parents.allow_golden(&golden.path));
        let spec = settings(file.path(), format, self.lun.disk.logical_block).image();
        let OpenImage { disk, .. } =
            images::open_file(&spec, file.clone(), Access::ReadOnly, &parents).ok()?;
        Some((
            Layout::of(disk.geometry(), format, &parents.files.chain(file, MAX_CHAIN_DEPTH)),
            claim_record(&*disk).ok()?,
        ))
    }

    /// The layout for an image that is missing or unreadable. It stays based on its latest snapshot, or else on
    /// its golden image, if a server can open that without `--parent-dir`.
    fn layout_for(&self, path: &Path, format: Format) -> Layout {
        let Shape { size, logical_block, .. } = self.lun.disk.shape();
        let is_usable = |golden: &PathBuf| {
            let spec = settings(golden, format, logical_block).image();
            matches!(format, Format::Vhd | Format::Vhdx)
                && golden.starts_with(folder_of(path))
                && images::open(&spec, Access::ReadOnly, &Arc::default())
                    .is_ok_and(|it| it.disk.geometry().size <= size)
        };
        let catalog = Catalog::load(path).ok().flatten().unwrap_or_default();
        let entries = catalog.snapshots.iter().rev().filter(|entry| !entry.deleting);
        let own = entries.filter_map(|entry| {
            let file = snapshots::file_of(path, &entry.name);
            let identity = host_children::identity_at(&file, format).ok()?;
            (identity.to_string() == entry.identity).then_some(file)
        });
        Layout {
            format,
            size,
            logical_block,
            fixed: false,
            block_size: None,
            parents: Vec::from_iter(own.chain(self.golden()).find(is_usable)),
        }
    }

    /// The disk's golden image. One in the lab's directory has been moved or copied with it.
    fn golden(&self) -> Option<PathBuf> {
        let golden = &self.backup.origin_of(self.lun)?.path;
        let relative = self.lun.path.as_deref().and_then(|path| golden.strip_prefix(folder_of(path)).ok());
        Some(relative.map_or_else(|| golden.clone(), |relative| folder_of(&self.image).join(relative)))
    }

    fn former_parent(&self, layout: &Layout) -> Option<PathBuf> {
        self.golden().filter(|_| layout.parents.is_empty() && layout.format != Format::Raw)
    }

    /// Creates the image and the state of a disk that has been deleted.
    fn recreate(
        &self,
        path: &Path,
        layout: &Layout,
        fencing: Fencing,
        observer: Observer<'_>,
    ) -> Result<(), BackupError> {
        if path.exists() || StoredState::at(&beside(path)).is_some() {
            return Err(BackupError::Taken(path.into()));
        }
        let rebuilt = self.build(path, layout, false, observer)?;
        let owner = self.owner_of_lab(path);
        relocation::release_name(&StateLocation::BesideImage, path)?;
        let file = rebuilt.image.file();
        let gap = restore::epoch_gap(self.directory, self.backup)?;
        let saved = image::open(&self.source())?;
        let temporary = file.current_path().unwrap_or_default();
        restore::revive(
            &self.lun.disk,
            &saved,
            (&file, &temporary, &|| rebuilt.open()),
            path,
            (fencing, gap),
        )?;
        let image = formats::record(layout.format, &file).map_err(at(path))?;
        StoredState::at(&beside(path)).map_or(Ok(()), |state| state.keep_image(&image))?;
        owner.give_folder(&beside(path));
        give(owner, &file);
        rebuilt.image.into_file().commit(Existing::Keep).map_err(named)
    }

    /// Who will serve a disk that is recreated at `path`: the owner of the lab's other disks, or of its directory.
    fn owner_of_lab(&self, path: &Path) -> Owner {
        let mut signs = vec![beside(path)];
        // In a copy of the lab, the recorded paths lead to the original.
        if self.lun.path.as_deref().map(folder_of) == Some(folder_of(path)) {
            signs.extend(self.backup.luns.iter().map(|lun| lun.disk.state_directory.clone()));
        }
        signs.push(folder_of(path).into());
        Owner::of_first(&signs)
    }
}

fn give(owner: Owner, file: &HostFile) {
    if let Some(descriptor) = file.descriptor().upgrade() {
        owner.give_file(&descriptor, file.path());
    }
}
