//! The state directory of one LUN: its location, its lock and its records.

use std::fs::{File, Metadata, OpenOptions, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use sha2::{Digest, Sha256};

pub use self::aside::{Keep, aside_places};
pub use self::place::aside_of;
use self::place::{StatePaths, follow};
use super::audit::AuditTrail;
use super::claims::{FileClaims, ImageId};
use super::error::StoreError;
use super::files::followed::FollowedFiles;
use super::files::{Files, HostFiles, can_make_files_in};
use super::identity::{LunIdentity, LunNumbers, Naa, SectorSize, ServedImage, TargetName};
use super::identity_lock::IdentityLock;
use super::lun_state::{LunStateError, LunStateStore as _};
use super::parameters::FileParameters;
use super::ports::{KeptPorts, PortNumbers};
use super::record::{self, hex};
use super::reservations::{self, FileState};
use super::stat;
use crate::device::reservation::Record;
use crate::image::{Access, raw};

mod aside;
mod moves;
mod place;
pub mod saved;
pub mod transfer;
mod verdict;

const IDENTITY: &str = "identity.json";
const TARGET: &str = "target.json";
const IMAGE: &str = "image.json";
const SECTOR_SIZE: &str = "sector-size.json";
const BACKING: &str = "backing.json";
const NUMBERS: &str = "numbers.json";
const PARAMETERS: &str = "parameters.json";
const PORTS: &str = "ports.json";
const LOCK: &str = "lock";
/// The file that points to the directory where the LUN's state is now stored.
const MOVED: &str = "moved.json";
/// Marker for state that was created for read-only serving.
const READER: &str = "reader";
/// Marker file in a state directory that `backup restore` created with the original LUN's identity.
const RESTORED: &str = "restored";
/// Marker file beside a `moved.json`: the state has moved to another image path. The server moves it back
/// automatically only for the same inode.
const TRANSFERRED: &str = "transferred";
/// A file in the state of a copied disk, with the path of its original.
const ORIGINAL: &str = "original";
/// Subdirectory of the directory that [`StateLocation::Folder`] names.
const LUNS: &str = "luns";

/// Where the LUNs' state directories are placed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateLocation {
    /// `IMAGE.lunkeep` beside each image.
    BesideImage,
    /// `luns/NAME-HASH.lunkeep` in this directory, where HASH is a hash of the image's path. For an image
    /// below this directory's parent the path is relative to that parent, so that the whole tree can be
    /// moved.
    Folder(PathBuf),
}

impl StateLocation {
    /// The state directory of `image`, which must be a canonical path.
    #[must_use]
    pub fn folder_of(&self, image: &Path) -> PathBuf {
        match self {
            Self::BesideImage => with_suffix(image, ".lunkeep"),
            Self::Folder(folder) => {
                let real = folder.canonicalize().ok();
                let around = real.as_deref().and_then(Path::parent);
                folder_for(folder, around.and_then(|around| image.strip_prefix(around).ok()).unwrap_or(image))
            }
        }
    }

    /// Checks that the state directory of `image` is writable, or can be created.
    ///
    /// # Errors
    /// [`StoreError::Host`] if its nearest existing ancestor is not a writable directory.
    pub fn check(&self, image: &Path) -> Result<(), StoreError> {
        let folder = self.folder_of(&image.canonicalize().unwrap_or_else(|_| image.into()));
        let there = folder.ancestors().find(|above| above.exists()).unwrap_or(Path::new("."));
        let checked =
            if there.is_dir() { can_make_files_in(there) } else { Err(ErrorKind::NotADirectory.into()) };
        checked.map_err(StoreError::host("create the state directory", &folder))
    }

    /// Chooses between `self` and `fallback` as the location for the state of `image`. A block device uses
    /// `fallback`. A regular file uses the first location that already has its state. If neither does, the
    /// file uses `self` if that is writable, and otherwise `fallback`.
    #[doc(hidden)]
    pub fn or_fallback(self, image: &Path, fallback: Option<&Path>) -> Self {
        let Some(fallback) = fallback.map(|folder| Self::Folder(folder.into())) else { return self };
        let Ok(real) = image.canonicalize() else { return self };
        let is_here = || self.folder_of(&real).exists();
        let falls_back = || fallback.folder_of(&real).exists() || self.check(&real).is_err();
        if real.is_file() && (is_here() || !falls_back()) { self } else { fallback }
    }

    /// The directories at the name `image`, in order of precedence. `IMAGE.lunkeep` is first, because the
    /// last server to write the image left the state or a `moved.json` pointer there, if it could.
    fn starts(&self, image: &Path) -> Vec<PathBuf> {
        let mut starts = vec![Self::BesideImage.folder_of(image)];
        if let Self::Folder(folder) = self {
            // The second is the legacy name, whose hash is always that of the absolute path.
            starts.extend([self.folder_of(image), folder_for(folder, image)]);
            starts.dedup();
        }
        starts
    }

    /// Lists the state directories that may belong to `image` under another hash or name. Moving the server's
    /// state directory can change the hash, and a device has several names. Omits state that was set aside.
    /// Empty for `BesideImage`, where similar names belong to other images.
    fn renamed(&self, image: &Path) -> Result<Vec<PathBuf>, StoreError> {
        let Self::Folder(folder) = self else { return Ok(Vec::new()) };
        let own = format!("{}-", image.file_name().unwrap_or_default().to_string_lossy());
        let is_device = image.metadata().is_ok_and(|it| !it.is_file());
        let mut folders = folders_in(&folder.join(LUNS), if is_device { "" } else { &own })?;
        folders.retain(|folder| {
            let name = folder.file_name().unwrap_or_default().to_string_lossy();
            name.ends_with(".lunkeep") && (name.starts_with(&own) || !name.starts_with("old-"))
        });
        Ok(folders)
    }

    /// Lists the per-LUN state directories in this location, and those in the same `luns` directory as
    /// `left`. `left` is the last known path of the LUN's state.
    fn all(&self, left: &Path) -> Result<Vec<PathBuf>, StoreError> {
        // The state may have been moved away from `left` because its disk has failed.
        let former = left.parent().filter(|above| above.ends_with(LUNS));
        let mut folders = former.and_then(|luns| folders_in(luns, "").ok()).unwrap_or_default();
        if let Self::Folder(folder) = self {
            folders.extend(folders_in(&folder.join(LUNS), "")?);
        }
        Ok(folders)
    }
}

fn folders_in(folder: &Path, prefix: &str) -> Result<Vec<PathBuf>, StoreError> {
    let entries = stat::entries(folder).map_err(StoreError::host("list", folder))?.into_iter();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    Ok(named.map(|entry| entry.path()).filter(|path| stat::is_dir(path).unwrap_or(true)).collect())
}

fn folder_for(folder: &Path, image: &Path) -> PathBuf {
    let hash = hex(&Sha256::digest(image.as_os_str().as_encoded_bytes())[..8]);
    let name = image.file_name().unwrap_or_default().to_string_lossy();
    folder.join(LUNS).join(format!("{name}-{hash}.lunkeep"))
}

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
    fn load(folder: PathBuf, identity: LunIdentity) -> Result<Self, StoreError> {
        let sector_size = record::load::<SectorSize>(&HostFiles, &folder.join(SECTOR_SIZE))?;
        Ok(Self {
            identity,
            image: record::load(&HostFiles, &folder.join(IMAGE))?,
            sector_size: sector_size.map(|it| it.bytes),
            original: None,
            is_reader: folder.join(READER).exists(),
            is_restored: folder.join(RESTORED).exists(),
            folder: folder.canonicalize().unwrap_or(folder),
        })
    }

    /// Follows any `moved.json` pointers from `folder`. `None` if the state is missing or unreadable.
    pub fn at(folder: &Path) -> Option<Self> {
        let found = follow(&HostFiles, folder).ok()??.found()?;
        Self::load(found.folder, found.identity).ok()
    }

    pub fn has_registrations(&self) -> bool {
        has_registrations(&self.folder, self.identity.naa)
    }
}

fn has_registrations(folder: &Path, naa: Naa) -> bool {
    FileState::new(reservations::file_in(folder), naa).may_have_registrations()
}

/// The open state directory of one LUN. It stays locked until it is dropped or
/// [released](LunFolder::release_lock).
#[derive(Debug)]
pub struct LunFolder {
    path: PathBuf,
    identity: LunIdentity,
    access: Access,
    lock: Arc<File>,
    identity_locks: Arc<Mutex<Vec<IdentityLock>>>,
    files: FollowedFiles,
}

impl LunFolder {
    fn new(path: PathBuf, identity: LunIdentity, access: Access, lock: File) -> Self {
        let lock = Arc::new(lock);
        Self {
            path,
            identity,
            access,
            files: FollowedFiles::beside(&lock),
            lock,
            identity_locks: Arc::default(),
        }
    }

    /// Finds and locks the state directory of the existing `image`, which will be served with `access`.
    ///
    /// The directory and the identity are created if there are none, and state found elsewhere is moved here.
    /// `random` seeds a new identity and the start number. Call [`Settled::begin`] before serving the image.
    ///
    /// # Errors
    /// Fails if the state is in use, damaged, missing, stale or belongs to another image, or on an I/O error;
    /// see [`StoreError`].
    pub fn settle<'a>(
        location: &'a StateLocation,
        image: &Path,
        access: Access,
        random: [u8; 8],
    ) -> Result<Settled<'a>, StoreError> {
        Self::settle_in(&HostFiles, location, image, access, random)
    }

    fn settle_in<'a>(
        files: &impl Files,
        location: &'a StateLocation,
        image: &Path,
        access: Access,
        random: [u8; 8],
    ) -> Result<Settled<'a>, StoreError> {
        if let StateLocation::Folder(folder) = location {
            // Create the server's state directory first, because the names of the per-LUN directories depend
            // on its canonical path.
            make_folder(files, folder)?;
        }
        let mut place = StatePaths::find(location, image)?;
        let (lock, identity, is_begun) = place.settle(files, access, random)?;
        let folder = Self::new(place.folder.clone(), identity, access, lock);
        Ok(Settled { place, folder, random: (!is_begun).then_some(random), image_changed: false })
    }

    /// As [`Self::settle`] for the read-only LUN `lun`, if another read-only LUN has the state of `image`. It
    /// gets separate state.
    #[doc(hidden)]
    pub fn settle_further_reader<'a>(
        location: &'a StateLocation,
        image: &Path,
        lun: &str,
        random: [u8; 8],
    ) -> Result<Settled<'a>, StoreError> {
        let mut place = StatePaths::find(location, image)?;
        let name = place.folder.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("reader-{}-{name}", hex(&Sha256::digest(lun)[..8]));
        place.folder.set_file_name(name);
        let (lock, identity) = place.settle_reader(&HostFiles, random)?;
        let folder = Self::new(place.folder.clone(), identity, Access::ReadOnly, lock);
        Ok(Settled { place, folder, random: None, image_changed: false })
    }

    /// Opens `path` for a LUN whose image and identity are not on this host.
    #[doc(hidden)]
    pub fn without_image(path: PathBuf, image: &Path, naa: Naa) -> Result<Self, StoreError> {
        make_folder(&HostFiles, &path)?;
        let lock = lock(&path, image)?;
        let image = image.to_string_lossy().into_owned();
        let identity =
            LunIdentity { naa, serial: naa.to_string(), image, inode: 0, born: None, starts: [0; 2] };
        Ok(Self::new(path, identity, Access::ReadWrite, lock))
    }

    /// Another handle to the directory, which shares its lock.
    #[doc(hidden)]
    pub fn share(&self) -> Self {
        let Self { path, identity, access, lock, identity_locks, files } = self;
        Self {
            path: path.clone(),
            identity: identity.clone(),
            access: *access,
            lock: lock.clone(),
            identity_locks: identity_locks.clone(),
            files: files.clone(),
        }
    }

    /// Releases the lock. Nothing may be saved to the directory afterwards.
    pub fn release_lock(&self) {
        // If this fails, closing the file releases the lock.
        let _ = self.lock.unlock();
        self.identity_locks.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Holds `locks` for as long as the directory's lock.
    #[doc(hidden)]
    pub fn hold(&self, locks: Vec<IdentityLock>) {
        *self.identity_locks.lock().unwrap_or_else(PoisonError::into_inner) = locks;
    }

    #[doc(hidden)]
    pub fn let_go(&self) {
        self.release_lock();
    }

    /// Whether the LUN was opened for writing. Only then is this directory certain to hold the LUN's
    /// authoritative state rather than a copy.
    #[must_use]
    pub fn is_authoritative(&self) -> bool {
        self.access == Access::ReadWrite
    }

    #[doc(hidden)]
    pub fn counts(&self) -> bool {
        self.is_authoritative()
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
        Ok(StatePaths::find(location, image)?.look(&HostFiles, access)?.map(|found| found.identity))
    }

    /// The state that [`LunFolder::settle`] would find. Creates and locks nothing.
    #[doc(hidden)]
    pub fn inspect(
        location: &StateLocation,
        image: &Path,
        access: Access,
    ) -> Result<Option<StoredState>, StoreError> {
        let place = StatePaths::find(location, image)?;
        let Some(found) = place.look(&HostFiles, access)? else { return Ok(None) };
        let original = place.original(&HostFiles, &found)?;
        Ok(Some(StoredState { original, ..StoredState::load(found.folder, found.identity)? }))
    }

    /// Whether the state that was in `folder` has been given to another name.
    pub(crate) fn is_transferred(folder: &Path) -> bool {
        folder.join(TRANSFERRED).exists()
    }

    /// Finds a state directory for `image`, a file that does not exist. Such a directory suggests that the
    /// image's file system is unmounted. State stored next to the image is ignored, because an unmount would
    /// have hidden it too.
    ///
    /// # Errors
    /// As [`LunFolder::peek`].
    pub fn of_missing(location: &StateLocation, image: &Path) -> Result<Option<PathBuf>, StoreError> {
        let above = image.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let above = match above.canonicalize() {
            Ok(above) => above,
            Err(error) if stat::is_failure(&error) => return Err(StoreError::host("find", above)(error)),
            Err(_) => return Ok(None),
        };
        let image = above.join(image.file_name().unwrap_or_default());
        let beside = StateLocation::BesideImage.folder_of(&image);
        let own = location.starts(&image).into_iter().map(|place| (place, true));
        let places = own.chain(location.renamed(&image)?.into_iter().map(|place| (place, false)));
        for (place, is_own) in places {
            let Some(lookup) = follow(&HostFiles, &place)? else { continue };
            let served = lookup.image();
            // Skip a state directory that belongs to an existing image at another path.
            let is_left = served == image || is_own && !served.exists();
            if is_left && lookup.folder != beside {
                // Name only the pointer's directory, because another image uses the state.
                return Ok(Some(if Self::is_transferred(&place) { place } else { lookup.folder }));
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
        match StatePaths::find(location, image)?.look(&HostFiles, access)? {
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
        let Some(found) = StatePaths::find(location, image)?.look(&HostFiles, Access::ReadWrite)? else {
            return Ok(None);
        };
        let naa = found.identity.naa;
        let (record, _) = FileState::new(reservations::file_in(&found.folder), naa).load()?;
        Ok(Some((naa, record)))
    }

    /// The directory to which `folder` leads, if it holds state that has registrations or has lost them.
    #[doc(hidden)]
    pub fn registered_in(folder: &Path) -> Option<PathBuf> {
        let found = follow(&HostFiles, folder).ok()??.found()?;
        has_registrations(&found.folder, found.identity.naa).then_some(found.folder)
    }

    /// The directory to which the pointer of the missing `image` leads, if the state is neither there nor in
    /// `location`.
    #[doc(hidden)]
    pub fn away_from(location: &StateLocation, image: &Path) -> Result<Option<PathBuf>, StoreError> {
        let lookup = follow(&HostFiles, &StateLocation::BesideImage.folder_of(image))?;
        let Some(away) = lookup.filter(|lookup| lookup.identity.is_none()) else { return Ok(None) };
        Ok(away.naa.and_then(|naa| Self::with_designator(location, naa)).is_none().then_some(away.folder))
    }

    /// Searches `location` for the state of LUN `naa`.
    #[doc(hidden)]
    pub fn with_designator(location: &StateLocation, naa: Naa) -> Option<StoredState> {
        let folders = location.all(Path::new("")).ok()?;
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
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(StoreError::host("remove", &path)),
        }
    }

    /// Records that the LUN's content identifier belongs to the file `image`. With `None`, the LUN gets a new
    /// identifier at its next start.
    #[doc(hidden)]
    pub fn bind_content(&self, image: Option<ImageId>) {
        FileClaims::new(self.files.clone(), &self.path, self.identity.naa).bind(image);
    }

    /// The LUN's identity.
    #[must_use]
    pub const fn identity(&self) -> &LunIdentity {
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

    /// The store for the LUN's reservations.
    #[must_use]
    pub fn reservations(&self) -> FileState {
        FileState::in_folder(self.files.clone(), &self.path, self.identity.naa)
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
pub struct Settled<'a> {
    place: StatePaths<'a>,
    folder: LunFolder,
    /// Random bytes with which `begin` advances the state's generation counter (`LunIdentity::starts`).
    /// `None` if `begin` can skip that step.
    random: Option<[u8; 8]>,
    /// Whether another process has modified the image in place. If so, starting the LUN invalidates cluster
    /// nodes' claims on it.
    #[doc(hidden)]
    pub image_changed: bool,
}

impl Settled<'_> {
    /// The LUN's identity.
    #[must_use]
    pub const fn identity(&self) -> &LunIdentity {
        self.folder.identity()
    }

    /// Durably records this start of the LUN, which makes all older copies of its state stale. This needs
    /// several syncs, and can run in parallel for many LUNs.
    ///
    /// # Errors
    /// Fails if the state or the start number cannot be written, or an existing record is damaged.
    pub fn begin(self) -> Result<LunFolder, StoreError> {
        let StatePaths { inode, born, is_file, .. } = self.place;
        let image = if is_file { ImageId { inode, born } } else { ImageId::default() };
        let changed = self.image_changed;
        let folder = self.begin_in(&HostFiles)?;
        folder.reservations().allocate();
        remove_retired(&folder.path);
        FileClaims::new(folder.files.clone(), &folder.path, folder.identity.naa).start(image, changed);
        Ok(folder)
    }

    /// See [`LunFolder::keep_sector_size`].
    #[doc(hidden)]
    pub fn keep_sector_size(&self, bytes: u32) -> Result<(), StoreError> {
        self.folder.keep_sector_size(bytes)
    }

    fn begin_in(self, files: &impl Files) -> Result<LunFolder, StoreError> {
        let Self { place, folder, random, .. } = self;
        if let Some(random) = random {
            place.begin(files, &folder.identity, folder.access, random)?;
        }
        Ok(folder)
    }
}

/// Removes the records that only 0.1.2 keeps current, so that they cannot mislead it after a downgrade.
fn remove_retired(folder: &Path) {
    for entry in folder.read_dir().into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(|name| name == "revisions" || name.starts_with("naa-")) {
            drop(std::fs::remove_file(entry.path()));
        }
    }
}

/// `path` with `suffix` after its last component.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut text = path.as_os_str().to_owned();
    text.push(suffix);
    text.into()
}

/// Creates a directory and its missing ancestors, durably.
pub fn make_folder(files: &impl Files, path: &Path) -> Result<(), StoreError> {
    if path.is_dir() {
        return Ok(());
    }
    let above = path.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."));
    make_folder(files, above)?;
    match std::fs::create_dir(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => {}
        Err(error) => return Err(StoreError::host("create the state directory", path)(error)),
        Ok(()) => {}
    }
    files.sync_folder(above).map_err(StoreError::host("sync", above))
}

fn lock(folder: &Path, image: &Path) -> Result<File, StoreError> {
    let path = folder.join(LOCK);
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(StoreError::host("open", &path))?;
    let key = |found: Metadata| (found.dev(), found.ino());
    let is_there = || file.metadata().ok().map(key) == path.metadata().ok().map(key);
    match file.try_lock() {
        // Check that the lock file is still at `path`, because the previous lock holder may have renamed the
        // directory.
        Ok(()) if is_there() => Ok(file),
        Ok(()) | Err(TryLockError::WouldBlock) => Err(StoreError::InUse { image: image.into(), lock: path }),
        Err(TryLockError::Error(error)) => Err(StoreError::host("lock", &path)(error)),
    }
}

#[cfg(test)]
mod tests;
