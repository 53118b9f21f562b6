//! The state directory of one LUN: its location, its lock and its records.

use std::fs::{File, Metadata, OpenOptions, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use sha2::{Digest, Sha256};

pub use self::place::aside_of;
pub(crate) use self::place::retired_name;
use self::place::{StatePaths, follow};
use super::audit::AuditTrail;
use super::claims::{FileClaims, ImageId};
use super::error::StoreError;
use super::files::followed::FollowedFiles;
use super::files::{Files, HostFiles, can_make_files_in};
use super::identity::{LunIdentity, LunNumbers, Moved, Naa, SectorSize, ServedImage, TargetName};
use super::identity_lock::IdentityLock;
use super::lun_state::{LunStateError, LunStateStore as _};
use super::parameters::FileParameters;
use super::ports::{KeptPorts, PortNumbers};
use super::record::{self, hex};
use super::reservations::{self, FileState};
use super::revisions::Revision;
use super::stat;
use super::summary::{Summary, SummaryCopy};
use crate::device::reservation::Record;
use crate::image::{Access, raw};

pub(crate) mod copies;
mod moves;
mod place;
#[cfg(feature = "cli")]
pub(crate) mod saved;
#[cfg(feature = "cli")]
pub(crate) mod transfer;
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
    pub(crate) fn or_fallback(self, image: &Path, fallback: Option<&Path>) -> Self {
        let Some(fallback) = fallback.map(|folder| Self::Folder(folder.into())) else { return self };
        let Ok(real) = image.canonicalize() else { return self };
        let is_here = || self.folder_of(&real).exists();
        let falls_back = || fallback.folder_of(&real).exists() || self.check(&real).is_err();
        if real.is_file() && (is_here() || !falls_back()) { self } else { fallback }
    }

    /// The legacy state directory of `image`, whose name always contains a hash of the image's absolute path.
    fn earlier(&self, image: &Path) -> Option<PathBuf> {
        match self {
            Self::BesideImage => None,
            Self::Folder(folder) => Some(folder_for(folder, image)),
        }
    }

    /// Lists the state directories `NAME-HASH.lunkeep` whose `NAME` is the image's file name. Any `HASH`
    /// matches, because moving the server's state directory can change it. Empty for `BesideImage`, where
    /// similar names belong to other images.
    fn renamed(&self, image: &Path) -> Result<Vec<PathBuf>, StoreError> {
        let Self::Folder(folder) = self else { return Ok(Vec::new()) };
        let name = format!("{}-", image.file_name().unwrap_or_default().to_string_lossy());
        folders_in(&folder.join(LUNS), &name)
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

/// The open state directory of one LUN. It stays locked until it is dropped or
/// [released](LunFolder::release_lock).
#[derive(Debug)]
pub struct LunFolder {
    path: PathBuf,
    identity: LunIdentity,
    access: Access,
    lock: Arc<File>,
    identity_lock: Arc<Mutex<Option<IdentityLock>>>,
    files: FollowedFiles,
    summary: Arc<SummaryCopy>,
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
            identity_lock: Arc::default(),
            summary: Arc::default(),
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

    /// Opens `path` for a LUN whose image and identity are not on this host.
    pub(crate) fn without_image(path: PathBuf, image: &Path, naa: Naa) -> Result<Self, StoreError> {
        make_folder(&HostFiles, &path)?;
        let lock = lock(&path, image)?;
        let image = image.to_string_lossy().into_owned();
        let identity =
            LunIdentity { naa, serial: naa.to_string(), image, inode: 0, born: None, starts: [0; 2] };
        Ok(Self::new(path, identity, Access::ReadWrite, lock))
    }

    /// Another handle to the directory, which shares its lock.
    pub(crate) fn share(&self) -> Self {
        let Self { path, identity, access, lock, identity_lock, files, summary } = self;
        Self {
            path: path.clone(),
            identity: identity.clone(),
            access: *access,
            lock: lock.clone(),
            identity_lock: identity_lock.clone(),
            files: files.clone(),
            summary: summary.clone(),
        }
    }

    /// Releases the lock. Nothing may be saved to the directory afterwards.
    pub fn release_lock(&self) {
        // If this fails, closing the file releases the lock.
        let _ = self.lock.unlock();
        *self.identity_lock.lock().unwrap_or_else(PoisonError::into_inner) = None;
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

    /// Whether this state was created or copied for a read-only LUN, and so does not count for the image.
    pub(crate) fn is_private(&self) -> bool {
        [MOVED, READER].iter().any(|name| self.path.join(name).exists())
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
        Ok(Self::peek_state(location, image, access)?.map(|(_, identity)| identity))
    }

    /// Like [`LunFolder::peek`], but also returns the directory that holds the identity.
    pub(crate) fn peek_state(
        location: &StateLocation,
        image: &Path,
        access: Access,
    ) -> Result<Option<(PathBuf, LunIdentity)>, StoreError> {
        let found = StatePaths::find(location, image)?.look(&HostFiles, access)?;
        Ok(found.map(|found| (found.folder, found.identity)))
    }

    /// Whether the state that was in `folder` has been given to another name.
    pub(crate) fn is_transferred(folder: &Path) -> bool {
        folder.join(TRANSFERRED).exists()
    }

    /// Whether a writable LUN may have started with the state in `folder`.
    pub(crate) fn was_served_writable(folder: &Path) -> bool {
        reservations::file_in(folder).try_exists().unwrap_or(true) && !folder.join(READER).exists()
    }

    /// Whether `image` has never been served writable under its present name, or an I/O error leaves that open.
    pub(crate) fn may_be_new(location: &StateLocation, image: &Path) -> bool {
        match StatePaths::find(location, image).and_then(|place| place.load(&HostFiles)) {
            Ok(found) => found.is_none_or(|found| stat::exists(&found.folder.join(READER)).unwrap_or(true)),
            Err(error) => error.failed_path().is_some(),
        }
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
        let mut places = vec![(beside.clone(), true)];
        if let StateLocation::Folder(state) = location {
            places.extend([location.folder_of(&image), folder_for(state, &image)].map(|place| (place, true)));
            places.extend(location.renamed(&image)?.into_iter().map(|place| (place, false)));
        }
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

    /// Whether the state in `folder` belongs to the image file `id` and has registrations. An unreadable
    /// reservation record counts as having registrations.
    pub(crate) fn has_registrations_of(folder: &Path, id: ImageId) -> Result<bool, StoreError> {
        let identity = match record::load::<LunIdentity>(&HostFiles, &folder.join(IDENTITY)) {
            Ok(Some(identity)) => identity,
            Err(error) if error.failed_path().is_some() => return Err(error),
            _ => return Ok(false),
        };
        let record = || FileState::new(reservations::file_in(folder), identity.naa).load();
        Ok((identity.inode, identity.born) == (id.inode, id.born)
            && !record().is_ok_and(|(record, _)| !record.may_have_registrations()))
    }

    /// Follows any `moved.json` pointers from `folder` to the LUN's state. Returns the state's directory if
    /// the state has registrations, has lost them, or cannot be read.
    pub(crate) fn registered_in(folder: &Path) -> Option<PathBuf> {
        let Ok(lookup) = follow(&HostFiles, folder) else { return Some(folder.into()) };
        let lookup = lookup?;
        let is_registered = |it: LunIdentity| {
            Self::summary_in(&lookup.folder, it.naa).map_or(true, |it| it.has_registrations)
        };
        lookup.identity.is_none_or(is_registered).then_some(lookup.folder)
    }

    /// The summary of the reservation record that LUN `naa` has in `folder`.
    pub(crate) fn summary_in(folder: &Path, naa: Naa) -> Result<Summary, StoreError> {
        FileState::new(reservations::file_in(folder), naa).summary()
    }

    /// Whether the reservation record that LUN `naa` has in `folder` is `revision` or a successor of it.
    /// Returns `None` if the record has a higher sequence number, but `revisions` does not cover `revision`. A
    /// lost or invalid record passes, because it permits no write.
    pub(crate) fn has_revision(
        folder: &Path,
        naa: Naa,
        revision: Revision,
    ) -> Result<Option<bool>, StoreError> {
        FileState::new(reservations::file_in(folder), naa).follows(revision)
    }

    /// Follows any `moved.json` pointers from `folder`, and returns the state's directory and the LUN's
    /// identity. Returns `None` if the state is missing or invalid, and fails on an I/O error.
    pub(crate) fn state_in(folder: &Path) -> Result<Option<(PathBuf, LunIdentity)>, StoreError> {
        match follow(&HostFiles, folder) {
            Err(error @ StoreError::Host { .. }) => Err(error),
            lookup => Ok(lookup.ok().flatten().and_then(|it| Some((it.folder, it.identity?)))),
        }
    }

    /// Like [`Self::state_in`], for advice and for searches, which another LUN's failed disk must not stop.
    pub(crate) fn readable_state_in(folder: &Path) -> Option<(PathBuf, LunIdentity)> {
        Self::state_in(folder).ok()?
    }

    /// The directory to which `moved.json` in `folder` points, or else `folder`. Fails only if its storage does.
    pub(crate) fn destination_of(folder: &Path) -> Result<PathBuf, StoreError> {
        match record::load::<Moved>(&HostFiles, &folder.join(MOVED)) {
            Ok(Some(moved)) => Ok(moved.to.into()),
            Err(error) if error.failed_path().is_some() => Err(error),
            _ => Ok(folder.into()),
        }
    }

    /// Locks the existing state directory `folder`. `None` if a server holds its lock.
    pub(crate) fn lock_unused(folder: &Path) -> Option<File> {
        File::open(folder.join(LOCK)).ok().filter(|lock| lock.try_lock().is_ok())
    }

    /// Whether a server holds the lock on the state directory `folder`.
    pub(crate) fn is_in_use(folder: &Path) -> bool {
        File::open(folder.join(LOCK))
            .is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// The recorded sector size of `image`. Creates and locks nothing.
    pub(crate) fn peek_sector_size(
        location: &StateLocation,
        image: &Path,
        access: Access,
    ) -> Result<Option<u32>, StoreError> {
        let Some(found) = StatePaths::find(location, image)?.look(&HostFiles, access)? else {
            return Ok(None);
        };
        Ok(record::load(&HostFiles, &found.folder.join(SECTOR_SIZE))?.map(|SectorSize { bytes }| bytes))
    }

    /// Records the sector size.
    pub(crate) fn keep_sector_size(&self, bytes: u32) -> Result<(), StoreError> {
        let path = self.path.join(SECTOR_SIZE);
        if record::load(&self.files, &path)?.map_or(raw::USUAL_BLOCK, |kept: SectorSize| kept.bytes) == bytes
        {
            return Ok(());
        }
        record::save(&self.files, &path, &SectorSize { bytes })
    }

    /// Records the LUN's number in `target`. Returns the previous one if it differs.
    pub(crate) fn keep_number(&self, target: &str, number: u16) -> Result<Option<u16>, StoreError> {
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
    pub(crate) fn forget_image(&self) -> Result<(), StoreError> {
        let path = self.path.join(IMAGE);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(StoreError::host("remove", &path)),
        }
    }

    /// Records that the LUN's content identifier belongs to the file `image`. With `None`, the LUN gets a new
    /// identifier at its next start.
    pub(crate) fn bind_content(&self, image: Option<ImageId>) {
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

    /// Returns a function that gives the directory's new path, if a directory above it has been renamed.
    pub(crate) fn moved_path(&self) -> impl Fn() -> Option<PathBuf> + use<> {
        let files = self.files.clone();
        move || files.moved_to()
    }

    /// The directory's present canonical path.
    pub(crate) fn current_path(&self) -> PathBuf {
        self.files.moved_to().or_else(|| self.path.canonicalize().ok()).unwrap_or_else(|| self.path.clone())
    }

    /// The store for the LUN's reservations.
    #[must_use]
    pub fn reservations(&self) -> FileState {
        FileState::in_folder(self.files.clone(), &self.path, self.identity.naa, self.summary.clone())
    }

    /// Calls `write` with the summary of the reservation record, now and whenever it changes. Replaces the
    /// previous function. `recorded` is the revision that the image has now.
    pub(crate) fn watch_reservations(
        &self,
        recorded: Option<Revision>,
        write: impl Fn(Summary) + Send + 'static,
    ) {
        self.summary.attach(recorded, Box::new(write));
    }

    /// Like [`Self::watch_reservations`], for the user's index of disks. `write` is never awaited for long.
    pub(crate) fn index_reservations(
        &self,
        recorded: Option<Revision>,
        write: impl Fn(Summary) + Send + 'static,
    ) {
        self.summary.attach_index(recorded, Box::new(write));
    }

    /// The summary of the reservation record, which is kept current while the LUN is open.
    pub(crate) fn summary(&self) -> Arc<SummaryCopy> {
        self.summary.clone()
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
    pub(crate) image_changed: bool,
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
        let reservations = folder.reservations();
        reservations.allocate();
        folder.summary.initialize(reservations.summary()?);
        FileClaims::new(folder.files.clone(), &folder.path, folder.identity.naa).start(image, changed);
        Ok(folder)
    }

    /// Takes the [`IdentityLock`], which lasts as long as the directory's lock.
    pub(crate) fn lock_identity(&self) -> Result<(), StoreError> {
        let LunFolder { path, identity, identity_lock, .. } = &self.folder;
        // Ignore the `restored` marker file for a read-only LUN, because the file was merely copied with the
        // rest of the writable LUN's state.
        let is_restored = path.join(RESTORED).exists() && self.folder.is_authoritative();
        let Some(lock) = IdentityLock::take(identity.naa, is_restored) else {
            let other = if is_restored {
                "the LUN that it was restored from, or another restore"
            } else {
                "a restored backup of it"
            };
            return Err(StoreError::host("serve", &identity.image)(std::io::Error::other(format!(
                "another server on this host serves {other}, and initiators would take both for one disk. Stop that \
                 server, or restore a copy with --new-identities"
            ))));
        };
        *identity_lock.lock().unwrap_or_else(PoisonError::into_inner) = Some(lock);
        Ok(())
    }

    /// See [`LunFolder::keep_sector_size`].
    pub(crate) fn keep_sector_size(&self, bytes: u32) -> Result<(), StoreError> {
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

/// `path` with `suffix` after its last component.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut text = path.as_os_str().to_owned();
    text.push(suffix);
    text.into()
}

/// Creates a directory and its missing ancestors, durably.
pub(crate) fn make_folder(files: &impl Files, path: &Path) -> Result<(), StoreError> {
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
