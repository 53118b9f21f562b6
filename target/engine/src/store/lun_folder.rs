//! The state directory of one LUN: its location, its lock and its records.

use std::fs::DirBuilder;
use std::fs::{File, Metadata, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use lunkeep_host::replace::with_suffix;
use parking_lot::Mutex;

pub use self::aside::{Keep, Vacated, aside_places};
pub use self::location::{StateLocation, beside, has_place_beside, stands_alone};
use self::migration::follow;
use self::moves::Locked;
pub use self::place::is_same;
use self::place::{Found, StatePaths};
use super::attachments::AttachmentStore;
use super::audit::AuditTrail;
use super::claims::{FileClaims, ImageId};
use super::error::StoreError;
use super::files::followed::FollowedFiles;
use super::files::{Files, HostFiles};
use super::folder_lock::FolderLock;
use super::identity::{LunIdentity, LunNumbers, Naa, SectorSize, ServedImage, TargetName};
use super::identity_lock::IdentityLock;
use super::latest::Latest;
use super::lun_state::{LunStateError, LunStateStore as _};
use super::modes;
use super::parameters::FileParameters;
use super::ports::{KeptPorts, PortNumbers};
use super::record;
use super::reservations::{self, FileState};
use crate::device::reservation::Record;
use crate::image::{Access, raw};
use crate::refusal::{Code, Refusal};

mod aside;
mod copy;
mod location;
mod lookup;
mod migration;
mod moves;
mod place;
mod reader;
pub mod relocation;
pub mod saved;
pub mod transfer;

const IDENTITY: &str = "identity.json";
const TARGET: &str = "target.json";
const IMAGE: &str = "image.json";
const SECTOR_SIZE: &str = "sector-size.json";
const BACKING: &str = "backing.json";
const NUMBERS: &str = "numbers.json";
const PARAMETERS: &str = "parameters.json";
const PORTS: &str = "ports.json";
const LOCK: &str = "lock";
/// Space that is given up when the disk must leave a full file system.
pub const RESERVE: &str = "reserve";
/// See [`migration`].
const MOVED: &str = "moved.json";
/// See [`relocation`].
const DEPARTURE: &str = "departure.json";
const ARRIVAL: &str = "arrival.json";
/// Marker for state that was created for read-only serving.
const READER: &str = "reader";
/// Marker file in a state directory that `backup restore` created with the original LUN's identity. It has a
/// random number.
const RESTORED: &str = "restored";
/// A file in the state of a copied disk, with the path of its original.
const ORIGINAL: &str = "original";
/// Subdirectory of the directory that [`StateLocation::Folder`] names.
const LUNS: &str = "luns";

/// The state of a disk that is not open.
#[derive(Clone, Debug)]
pub struct StoredState {
    pub folder: PathBuf,
    pub identity: LunIdentity,
    pub image: Option<ServedImage>,
    pub sector_size: Option<u32>,
    /// The disk of which this one is a copy.
    pub original: Option<PathBuf>,
    /// Whether it was created for a read-only LUN.
    pub is_reader: bool,
    pub is_restored: bool,
}

impl StoredState {
    /// Replaces the record of the image. The caller must have locked the image.
    pub fn keep_image(&self, image: &ServedImage) -> Result<(), StoreError> {
        record::save(&HostFiles, &self.folder.join(IMAGE), image)
    }

    fn load(Found { folder, identity, is_reader }: Found) -> Result<Self, StoreError> {
        let sector_size = record::load::<SectorSize>(&HostFiles, &folder.join(SECTOR_SIZE))?;
        Ok(Self {
            identity,
            image: record::load(&HostFiles, &folder.join(IMAGE))?,
            sector_size: sector_size.map(|it| it.bytes),
            original: None,
            is_reader,
            is_restored: folder.join(RESTORED).exists(),
            folder: folder.canonicalize().unwrap_or(folder),
        })
    }

    /// The state in `folder`. `None` if it is missing or unreadable.
    pub fn at(folder: &Path) -> Option<Self> {
        Self::load(follow(&HostFiles, folder).ok()??).ok()
    }

    /// The record of the hosts that have written. The caller must have locked the image.
    pub fn attachments(&self) -> AttachmentStore {
        AttachmentStore::new(FollowedFiles::FIXED, &self.folder)
    }

    /// Begins a new generation of the disk's content, as a server does before it replaces the data. The caller must
    /// have locked the image.
    pub fn replace_content(&self) -> Result<(), StoreError> {
        replace_content(&self.folder, self.identity.naa)
    }

    /// Whether its reservation shows that a host is using the disk, or cannot be read.
    pub fn is_reserved(&self) -> bool {
        let loaded = FileState::new(reservations::file_in(&self.folder), self.identity.naa).load();
        !loaded.is_ok_and(|(record, _)| !record.is_in_use())
    }

    pub fn has_registrations(&self) -> bool {
        has_registrations(&self.folder, self.identity.naa)
    }
}

fn replace_content(folder: &Path, naa: Naa) -> Result<(), StoreError> {
    AttachmentStore::new(FollowedFiles::FIXED, folder).replace_content()?;
    FileClaims::new(FollowedFiles::FIXED, folder, naa).end()
}

fn has_registrations(folder: &Path, naa: Naa) -> bool {
    FileState::new(reservations::file_in(folder), naa).may_have_registrations()
}

/// The open state directory of one LUN. It stays locked until it is dropped or
/// [released](LunFolder::release_lock).
#[derive(Debug)]
pub struct LunFolder {
    path: Latest<PathBuf>,
    identity: Latest<LunIdentity>,
    access: Access,
    /// The last is this directory's lock. Any other is that of a directory which the state is leaving.
    locks: Mutex<Vec<Arc<FolderLock>>>,
    identity_locks: Arc<Mutex<Vec<IdentityLock>>>,
    files: FollowedFiles,
}

impl LunFolder {
    fn new(path: PathBuf, identity: LunIdentity, access: Access, lock: FolderLock) -> Self {
        let lock = Arc::new(lock);
        Self {
            path: path.into(),
            identity: identity.into(),
            access,
            files: FollowedFiles::beside(&lock),
            locks: Mutex::new(vec![lock]),
            identity_locks: Arc::default(),
        }
    }

    /// Finds and locks the state directory of the existing `image`, which will be served with `access`.
    ///
    /// The directory and the identity are created if there are none, and state found elsewhere is moved here.
    /// `random` seeds a new identity. Call [`Settled::begin`] before serving the image.
    ///
    /// # Errors
    /// Fails if the state is in use, damaged, missing or outdated, or on an I/O error; see [`StoreError`].
    pub fn settle(
        location: &StateLocation,
        image: &Path,
        access: Access,
        random: [u8; 8],
    ) -> Result<Settled, StoreError> {
        Self::settle_in(&HostFiles, location, image, access, None, random)
    }

    /// As [`Self::settle`] for the read-only LUN `lun`, whose server has another read-only LUN with `image`.
    #[doc(hidden)]
    pub fn settle_further_reader(
        location: &StateLocation,
        image: &Path,
        lun: &str,
        random: [u8; 8],
    ) -> Result<Settled, StoreError> {
        Self::settle_in(&HostFiles, location, image, Access::ReadOnly, Some(lun), random)
    }

    fn settle_in(
        files: &impl Files,
        location: &StateLocation,
        image: &Path,
        access: Access,
        further: Option<&str>,
        random: [u8; 8],
    ) -> Result<Settled, StoreError> {
        let place = StatePaths::prepare(files, location, image, access)?;
        let Locked { folder, identity, lock } = match access {
            Access::ReadOnly => place.settle_reader(files, further, random),
            Access::ReadWrite => place.settle(files, random),
        }?;
        let image = if place.metadata.is_file() { ImageId::of(&place.metadata) } else { ImageId::default() };
        Ok(Settled { image, folder: Self::new(folder, identity, access, lock), image_changed: false })
    }

    /// Opens `path` for a LUN whose image and identity are not on this host.
    #[doc(hidden)]
    pub fn without_image(path: PathBuf, image: &Path, naa: Naa) -> Result<Self, StoreError> {
        make_folder(&HostFiles, &path)?;
        let lock = lock(&path, image)?;
        Ok(Self::new(path, LunIdentity::new(naa, image), Access::ReadWrite, lock))
    }

    /// Releases the lock. Nothing may be saved to the directory afterwards.
    pub fn release_lock(&self) {
        // If this fails, closing the file releases the lock.
        self.locks.lock().iter().for_each(|lock| drop(lock.unlock()));
        self.identity_locks.lock().clear();
    }

    /// Holds `locks` for as long as the directory's lock.
    #[doc(hidden)]
    pub fn hold(&self, locks: Vec<IdentityLock>) {
        *self.identity_locks.lock() = locks;
    }

    /// Whether the LUN was opened for writing. Only then is this directory certain to hold the LUN's
    /// authoritative state rather than a copy.
    #[must_use]
    pub fn is_authoritative(&self) -> bool {
        self.access == Access::ReadWrite
    }

    /// The identity that [`LunFolder::settle`] would find, or `None` if it would create one. Creates and
    /// locks nothing.
    ///
    /// # Errors
    /// As [`LunFolder::settle`], but never [`StoreError::InUse`].
    pub fn peek(
        location: &StateLocation,
        image: &Path,
        access: Access,
    ) -> Result<Option<LunIdentity>, StoreError> {
        Ok(StatePaths::find(location, image, access)?.look(&HostFiles)?.map(|found| found.identity))
    }

    /// The state that [`LunFolder::settle`] would find. Creates and locks nothing.
    #[doc(hidden)]
    pub fn inspect(
        location: &StateLocation,
        image: &Path,
        access: Access,
    ) -> Result<Option<StoredState>, StoreError> {
        let place = StatePaths::find(location, image, access)?;
        let Some(found) = place.look(&HostFiles)? else { return Ok(None) };
        let original = place.original(&HostFiles, &found)?;
        Ok(Some(StoredState { original, ..StoredState::load(found)? }))
    }

    /// Finds state in `location` for the canonical path `image`, which does not exist. Such state suggests
    /// that the image's file system is not mounted.
    ///
    /// # Errors
    /// As [`LunFolder::peek`].
    pub fn of_missing(location: &StateLocation, image: &Path) -> Result<Option<PathBuf>, StoreError> {
        let own = location.folder_of(image);
        for folder in location.renamed(image)? {
            let Some(found) = Found::read(&HostFiles, &folder)? else { continue };
            if !found.is_reader && (found.image() == image || folder == own && !found.image().exists()) {
                return Ok(Some(folder));
            }
        }
        Ok(None)
    }

    /// The recorded format of `image` when it was last served. Creates and locks nothing.
    ///
    /// # Errors
    /// As [`LunFolder::peek`].
    pub fn peek_image(
        location: &StateLocation,
        image: &Path,
        access: Access,
    ) -> Result<Option<ServedImage>, StoreError> {
        match StatePaths::find(location, image, access)?.look(&HostFiles)? {
            Some(found) => record::load(&HostFiles, &found.folder.join(IMAGE)),
            None => Ok(None),
        }
    }

    /// The identity and reservations that `image` has as a writable LUN. Creates and locks nothing.
    ///
    /// # Errors
    /// As [`LunFolder::peek`], and [`LunStateError::Damaged`] if the reservation record is corrupt.
    pub fn peek_reservations(
        location: &StateLocation,
        image: &Path,
    ) -> Result<Option<(Naa, Record)>, LunStateError> {
        let Some(found) = StatePaths::find(location, image, Access::ReadWrite)?.look(&HostFiles)? else {
            return Ok(None);
        };
        let naa = found.identity.naa;
        let (record, _) = FileState::new(reservations::file_in(&found.folder), naa).load()?;
        Ok(Some((naa, record)))
    }

    /// The directory to which `folder` leads, if it holds state that has registrations or has lost them.
    #[doc(hidden)]
    pub fn registered_in(folder: &Path) -> Option<PathBuf> {
        let found = follow(&HostFiles, folder).ok()??;
        has_registrations(&found.folder, found.identity.naa).then_some(found.folder)
    }

    /// Searches `location` for the state of LUN `naa`.
    #[doc(hidden)]
    pub fn with_designator(location: &StateLocation, naa: Naa) -> Option<StoredState> {
        let folders = location.list("").ok()?;
        folders.iter().filter_map(|folder| StoredState::at(folder)).find(|it| it.identity.naa == naa)
    }

    /// Whether a server holds the lock on the state directory `folder`.
    #[doc(hidden)]
    pub fn is_in_use(folder: &Path) -> bool {
        // A shared lock, so that two callers do not mistake each other for a server.
        File::open(folder.join(LOCK))
            .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Records the sector size.
    #[doc(hidden)]
    pub fn keep_sector_size(&self, bytes: u32) -> Result<(), StoreError> {
        let path = self.path.join(SECTOR_SIZE);
        if record::load(&self.files, &path)?.map_or(raw::USUAL_BLOCK, |kept: SectorSize| kept.bytes) == bytes
        {
            return Ok(());
        }
        record::save(&self.files, &path, &SectorSize { bytes })
    }

    /// Records the LUN's number in `target`. Returns the previous one if it differs.
    #[doc(hidden)]
    pub fn keep_number(&self, target: &str, number: u16) -> Result<Option<u16>, StoreError> {
        let path = self.path.join(NUMBERS);
        let mut numbers: LunNumbers = record::load(&self.files, &path)?.unwrap_or_default();
        match numbers.targets.insert(target.into(), number) {
            Some(before) if before == number => Ok(None),
            before => record::save(&self.files, &path, &numbers).map(|()| before),
        }
    }

    /// Records the image's format.
    ///
    /// # Errors
    /// Fails if the existing record is damaged or from a newer version, or on an I/O error.
    pub fn keep_image(&self, image: &ServedImage) -> Result<(), StoreError> {
        let path = self.path.join(IMAGE);
        if record::load(&self.files, &path)?.as_ref() == Some(image) {
            return Ok(());
        }
        record::save(&self.files, &path, image)
    }

    /// Removes the record of the image's format.
    #[doc(hidden)]
    pub fn forget_image(&self) -> Result<(), StoreError> {
        let path = self.path.join(IMAGE);
        copy::remove(&self.files, &path)
    }

    /// Records that the LUN's content identifier belongs to the file `image`. With `None`, the LUN gets a new
    /// identifier at its next start.
    #[doc(hidden)]
    pub fn bind_content(&self, image: Option<ImageId>) {
        FileClaims::new(self.files.clone(), &self.path, self.identity.naa).bind(image);
    }

    /// The LUN's identity.
    #[must_use]
    pub fn identity(&self) -> &LunIdentity {
        &self.identity
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory's present canonical path.
    #[doc(hidden)]
    pub fn current_path(&self) -> PathBuf {
        self.files.moved_to().or_else(|| self.path.canonicalize().ok()).unwrap_or_else(|| self.path.clone())
    }

    /// As [`StoredState::replace_content`], for a LUN that is not served yet.
    #[doc(hidden)]
    pub fn replace_content(&self) -> Result<(), StoreError> {
        replace_content(&self.path, self.identity.naa)
    }

    /// The store for the LUN's reservations.
    #[must_use]
    pub fn reservations(&self) -> FileState {
        let mut store = FileState::in_folder(self.files.clone(), &self.path, self.identity.naa);
        // The marker of an earlier release is empty.
        let marker = self.files.read(&self.path.join(RESTORED)).ok().flatten().unwrap_or_default();
        store.restore_id = String::from_utf8_lossy(&marker).trim().parse().unwrap_or(0);
        store
    }

    /// The store for the LUN's saved mode pages and other parameters.
    #[must_use]
    pub fn parameters(&self) -> FileParameters {
        FileParameters { files: self.files.clone(), path: self.path.join(PARAMETERS) }
    }

    /// The audit log of the LUN's reservation changes.
    #[must_use]
    pub fn audit_trail(&self) -> AuditTrail {
        let mut trail = AuditTrail::in_folder(&self.path);
        trail.files = self.files.clone();
        trail
    }

    /// The relative target port identifiers of the ports that export, or once exported, this LUN.
    ///
    /// # Errors
    /// Fails if the record is damaged or from a newer version, or on an I/O error.
    pub fn port_numbers(&self) -> Result<PortNumbers, StoreError> {
        let path = self.path.join(PORTS);
        let kept = record::load::<KeptPorts>(&self.files, &path)?.unwrap_or_default();
        kept.numbers().map_err(|reason| StoreError::Damaged { path, reason })
    }

    /// Replaces the stored relative target port identifiers with `numbers`.
    ///
    /// # Errors
    /// [`StoreError::Host`] if the record cannot be written.
    pub fn keep_port_numbers(&self, numbers: &PortNumbers) -> Result<(), StoreError> {
        record::save(&self.files, &self.path.join(PORTS), &KeptPorts::new(numbers))
    }

    /// Returns the stored name of this LUN's target. If there is none, stores and returns `proposal`.
    ///
    /// # Errors
    /// Fails if the record is damaged or from a newer version, or on an I/O error.
    pub fn target_name(&self, proposal: &str) -> Result<String, StoreError> {
        let file = self.path.join(TARGET);
        if let Some(kept) = record::load::<TargetName>(&self.files, &file)? {
            return Ok(kept.name);
        }
        record::save(&self.files, &file, &TargetName { name: proposal.into() })?;
        Ok(proposal.into())
    }
}

/// A LUN's state directory that has been found and locked. Call `begin` before serving the LUN; other LUNs
/// can be opened before that call.
#[must_use]
pub struct Settled {
    image: ImageId,
    folder: LunFolder,
    /// Whether another process has modified the image in place. If so, starting the LUN invalidates cluster
    /// nodes' claims on it.
    #[doc(hidden)]
    pub image_changed: bool,
}

impl Settled {
    /// The LUN's identity.
    #[must_use]
    pub fn identity(&self) -> &LunIdentity {
        self.folder.identity()
    }

    /// Makes the state durable. This needs several syncs, and can run in parallel for many LUNs.
    ///
    /// # Errors
    /// Fails if the state cannot be written, or an existing record is damaged.
    pub fn begin(self) -> Result<LunFolder, StoreError> {
        self.store(&HostFiles)?;
        let Self { image, folder, image_changed } = self;
        folder.reservations().allocate();
        FileClaims::new(folder.files.clone(), &folder.path, folder.identity.naa).start(image, image_changed);
        Ok(folder)
    }

    /// See [`LunFolder::keep_sector_size`].
    #[doc(hidden)]
    pub fn keep_sector_size(&self, bytes: u32) -> Result<(), StoreError> {
        self.folder.keep_sector_size(bytes)
    }

    fn store(&self, files: &impl Files) -> Result<(), StoreError> {
        let folder = &*self.folder.path;
        match copy::write(files, folder, &self.folder.identity) {
            Ok(true) => return Ok(()),
            Err(error) if error.is_full() && Found::read(files, folder)?.is_some() => {
                tracing::warn!("{error}. The image is served with the existing state");
            }
            Err(error) => return Err(error),
            Ok(false) => {}
        }
        copy::sync(files, folder)
    }
}

/// Creates a directory and its missing ancestors, durably.
pub fn make_folder(files: &impl Files, path: &Path) -> Result<(), StoreError> {
    if make_unsynced_folder(files, path)? { copy::sync(files, above(path)) } else { Ok(()) }
}

/// As [`make_folder`], but only the ancestors are durable. Returns whether `path` was missing.
fn make_unsynced_folder(files: &impl Files, path: &Path) -> Result<bool, StoreError> {
    if path.is_dir() {
        return Ok(false);
    }
    make_folder(files, above(path))?;
    match DirBuilder::new().mode(modes::of_new_folder(above(path))).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => Ok(true),
        made => made.map(|()| true).map_err(StoreError::host("create the state directory", path)),
    }
}

fn above(path: &Path) -> &Path {
    path.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn lock(folder: &Path, image: &Path) -> Result<FolderLock, StoreError> {
    let path = folder.join(LOCK);
    modes::follow_image(folder, image);
    let file = modes::creating(&path).write(true).open(&path).map_err(StoreError::host("open", &path))?;
    let key = |found: Metadata| (found.dev(), found.ino());
    let is_there = || file.metadata().ok().map(key) == path.metadata().ok().map(key);
    match file.try_lock() {
        // Check that the lock file is still at `path`, because the previous lock holder may have renamed the
        // directory.
        Ok(()) if is_there() => Ok(FolderLock(file)),
        Ok(()) | Err(TryLockError::WouldBlock) => Err(StoreError::InUse { image: image.into(), lock: path }),
        Err(TryLockError::Error(error)) => Err(StoreError::host("lock", &path)(error)),
    }
}

/// What follows `.lunkeep-` in the names of the files that Lunkeep keeps beside an image.
const OWN_KINDS: [&str; 7] = ["snapshots", "reserve", "old-", "new", "open-", "partial-", "deleting"];

/// Fails if Lunkeep uses the name `path` for files of its own, which it replaces and deletes without asking.
#[doc(hidden)]
pub fn refuse_reserved_name(path: &Path) -> Result<(), Refusal> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_reserved = [".lunkeep", ".lunkeep.old"].iter().any(|end| name.ends_with(end))
        || OWN_KINDS.iter().any(|kind| name.contains(&format!(".lunkeep-{kind}")));
    let is_in_state = path.with_file_name(IDENTITY).exists() && path.with_file_name(LOCK).exists();
    let cause = match (is_reserved, is_in_state) {
        (true, _) => "has a name that Lunkeep uses for its own files",
        (false, true) => "is in the state directory of a disk",
        (false, false) => return Ok(()),
    };
    Err(Refusal::new(Code::ReservedName, format_args!("{} {cause}", path.display()))
        .advise("choose another name"))
}

#[cfg(test)]
mod tests;
