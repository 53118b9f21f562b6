//! Opens the disks and identities of a `ServeSpec`: the last step before the engine starts.
//!
//! Creates missing images, and opens every image and its state directory. Rejects one image as two LUNs
//! (except by `same_as`), two LUNs with one identity, and two targets with one name. On failure, everything
//! opened so far is closed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lunkeep_common::name::{IscsiName, NameError, TargetPort};

use self::clone::{Golden, Goldens};
use self::made::Made;
pub(super) use self::seen::{Seen, refuse_twin};
use super::control::listen::{ControlError, ControlSocket};
use super::images::{self, ImageError, OpenImage, folder_of};
use super::rbd::{self, CephSpec};
use super::server_config::unit_config;
use super::side_by_side::side_by_side;
use super::spec::{
    Access, Authentication, LunAddress, LunSource, LunSpec, PortalSpec, ServeSpec, TargetSpec, absolute,
};
use super::{name, sector_size};
use crate::backend::SwappableDisk;
use crate::backend::file::{HostFile, ParentFolders};
use crate::image::{BlockFile, Disk, DiskError, Format};
use crate::server::config::{PortalGroups, Redirect, UnitConfig};
use crate::store::lun_folder::aside_of;
use crate::store::{LunFolder, Naa, PortNumbers, Settled, StateLocation, StoreError, TooManyPorts};

pub(crate) mod clone;
mod made;
mod seen;

/// Targets with open disks.
#[derive(Debug)]
pub struct Prepared {
    /// The targets.
    pub targets: Vec<PreparedTarget>,
    /// Relative target port identifiers of all target ports. They are stored with the LUNs that the ports
    /// export.
    pub port_numbers: PortNumbers,
    /// Warnings for the operator.
    pub notes: Vec<String>,
    /// The directories that may contain parents of differencing disks.
    pub parents: Arc<ParentFolders>,
}

/// A target with open disks.
#[derive(Debug)]
pub struct PreparedTarget {
    /// Its name, configured or stored.
    pub name: IscsiName,
    /// Human-readable alias.
    pub alias: Option<String>,
    /// Its logical units, by number. Targets that export the same unit hold the same `Arc`.
    pub luns: BTreeMap<u16, Arc<PreparedLun>>,
    /// How initiators log in.
    pub authentication: Authentication,
    /// The allowed initiators and their LUN maps.
    pub access: Access,
    /// Portal groups that expose it.
    pub portal_groups: PortalGroups,
    /// Where logins are redirected.
    pub redirect: Option<Redirect>,
}

/// A logical unit with its open disk.
#[derive(Debug)]
pub struct PreparedLun {
    /// The image that was opened first: absolute, without symbolic links.
    pub path: PathBuf,
    /// Its format.
    pub format: Format,
    /// The currently loaded image.
    pub image: Mutex<LunImage>,
    /// Whether the image was created when this LUN was opened.
    pub created: bool,
    /// NAA designator.
    pub naa: Naa,
    /// Serial number.
    pub serial: String,
    /// Whether the medium can be ejected and loaded.
    pub removable: bool,
    /// The disk, which can be exchanged while it is served.
    pub disk: Arc<SwappableDisk>,
    /// The engine's configuration of the logical unit.
    pub unit: Arc<UnitConfig>,
    /// The state directory, held open.
    pub folder: LunFolder,
}

/// A loaded image, and how it was opened.
#[derive(Clone, Debug)]
pub struct LunImage {
    /// Its options, with an absolute path.
    pub spec: LunSpec,
    /// Its format.
    pub format: Format,
    /// Its file, locked while this lives. `None`: it is closed.
    pub file: Option<Arc<HostFile>>,
}

impl PreparedLun {
    /// Locks the currently loaded image.
    pub fn image(&self) -> MutexGuard<'_, LunImage> {
        self.image.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Device and inode of the current image, unless it is closed.
    fn key(&self) -> Option<(u64, u64)> {
        // Release the lock before the system call, which may hang.
        let file = self.image().file.clone();
        file.and_then(|file| file.key().ok()).map(|key| (key.device, key.inode))
    }

    /// Replaces the current image. The old file is closed outside the lock, since its file system may hang.
    pub fn set_image(&self, image: LunImage) {
        let before = std::mem::replace(&mut *self.image(), image);
        drop(before);
    }

    /// Records the image's format, inode and length for the next start, unless it is an inserted medium. Call
    /// after a resize or replacement. A failure is only logged: without the record, the format is detected
    /// from the content.
    pub fn keep_image(&self) {
        let image = self.image().clone();
        let Some(file) = image.file.filter(|_| image.spec.path == self.path) else { return };
        let kept = images::served(image.format, &file)
            .map_err(PrepareError::from)
            .and_then(|served| Ok(self.folder.keep_image(&served)?));
        if let Err(error) = kept {
            tracing::warn!(image = %self.path.display(), %error, "the next start may require an explicit format");
        }
    }

    /// Closes the disk and unlocks the image.
    ///
    /// # Errors
    /// Fails if the disk cannot be closed, or a writable image was replaced or deleted while it was served.
    pub fn close(&self) -> Result<(), CloseError> {
        let closed = self.disk.close();
        rbd::gateway_of(self).iter().for_each(|gateway| gateway.leave());
        let (file, path) = {
            let mut image = self.image();
            (image.file.take(), image.spec.path.clone())
        };
        if file.is_some_and(|file| !file.is_at(&path)) && !self.disk.geometry().read_only {
            return Err(CloseError::Gone);
        }
        Ok(closed?)
    }
}

/// Why data written to a LUN may be missing when its image is reopened.
#[derive(Debug, thiserror::Error)]
pub enum CloseError {
    /// The disk could not be closed.
    #[error("{0}; recent writes may be lost")]
    Disk(#[from] DiskError),
    /// The LUN was removed, but still has I/O in flight.
    #[error("I/O on it has not completed; recent writes may be lost")]
    Held,
    /// The image was replaced or deleted.
    #[error("it was replaced or removed while being served: the data that initiators wrote to it is lost")]
    Gone,
}

/// Why the configuration cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// An image cannot be created or opened.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A directory for parents of differencing disks is invalid.
    #[error("invalid directory for parent images: {0}")]
    ParentFolder(String),
    /// A LUN's persistent state cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A previously served image is missing, and would be replaced by an empty one.
    #[error(
        "{} was served before and is missing now: is its file system mounted? If the image was moved, move {}.lunkeep \
         with it. To create an empty disk in its place, rename {}, which holds its identity and reservations, to {}, \
         where a moved image finds them, and delete {}.lunkeep if it still exists",
        image.display(), image.display(), folder.display(), aside.display(), image.display()
    )]
    Vanished {
        /// The image.
        image: PathBuf,
        /// Its state directory.
        folder: PathBuf,
        /// The name to give the state directory so that only a moved image finds it.
        aside: PathBuf,
    },
    /// The OS provided no random bytes for an identity.
    #[error("cannot get random bytes: {0}")]
    Random(getrandom::Error),
    /// Two LUNs have the same image.
    #[error(
        "{} is given twice, as {first} and as {second}; an image can back only one LUN. To export it through several \
         targets, give it once and write `same_as = \"TARGET/NUMBER\"` in the other targets",
        path.display()
    )]
    SameImage {
        /// The image.
        path: PathBuf,
        /// The first LUN.
        first: String,
        /// The second LUN.
        second: String,
    },
    /// Two LUNs have the same serial number or NAA designator.
    #[error(
        "{first} and {second} have the same {what}; give one of them a different serial number or its own identity"
    )]
    SameIdentity {
        /// The first LUN.
        first: String,
        /// The second LUN.
        second: String,
        /// The duplicate identifier, with its value.
        what: String,
    },
    /// A `same_as` names no image LUN of another target, or is repeated within a target.
    #[error(
        "{place} has `same_as` {named}, which is not an image-backed LUN of another target, or is exported here twice"
    )]
    SameAs {
        /// The LUN that has the `same_as`.
        place: String,
        /// The LUN that it names.
        named: LunAddress,
    },
    /// The control socket cannot be created.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// There are more target ports than relative port identifiers.
    #[error(transparent)]
    Ports(#[from] TooManyPorts),
    /// Two targets with one name.
    #[error("two targets have the name {0}")]
    SameName(IscsiName),
    /// The target name in a state directory is invalid.
    #[error("invalid target name stored in {}: {source}", folder.display())]
    KeptName {
        /// The state directory.
        folder: PathBuf,
        /// The parse error.
        source: NameError,
    },
}

impl Prepared {
    /// Opens all images and state directories of `spec`.
    ///
    /// # Errors
    /// Returns the first error, with everything closed again. Images that were created stay.
    pub fn open(spec: &ServeSpec) -> Result<Self, PrepareError> {
        Self::open_with(spec, &CephSpec::default(), &Goldens::new())
    }

    pub(crate) fn open_with(
        spec: &ServeSpec,
        ceph: &CephSpec,
        goldens: &Goldens,
    ) -> Result<Self, PrepareError> {
        let parents = ParentFolders::new(&spec.parent_dirs).map_err(PrepareError::ParentFolder)?;
        let (notes, disks, made) = (Vec::new(), Vec::new(), None);
        let mut opening = Opening { parents, seen: Seen::default(), notes, disks, made };
        let opened = opening.targets(spec, ceph, goldens).and_then(refuse_same_names).and_then(|targets| {
            let port_numbers = number_ports(&targets, &spec.portals)?;
            Ok((targets, port_numbers))
        });
        match opened {
            Ok((targets, port_numbers)) => {
                Ok(Self { targets, port_numbers, notes: opening.notes, parents: opening.parents })
            }
            Err(error) => {
                opening.disks.iter().for_each(|(path, disk)| log_close(path, disk.close()));
                Err(error)
            }
        }
    }

    /// The state directory of the first LUN.
    #[must_use]
    pub fn first_state(&self) -> Option<&Path> {
        let mut luns = self.targets.iter().flat_map(|target| target.luns.values());
        luns.next().map(|lun| lun.folder.path())
    }

    /// Flushes and cleanly closes every disk. Returns those that could not be closed.
    #[must_use]
    pub fn close(&self) -> Vec<(PathBuf, CloseError)> {
        let mut seen = HashSet::new();
        let luns = self.targets.iter().flat_map(|target| target.luns.values());
        let once = luns.filter(|lun| seen.insert(Arc::as_ptr(lun)));
        once.filter_map(|lun| lun.close().err().map(|error| (lun.path.clone(), error))).collect()
    }
}

/// A dry run of [`Prepared::open`] that creates and changes nothing. Images are locked for its duration.
///
/// # Errors
/// Returns all problems found.
pub fn check(spec: &ServeSpec) -> Result<(), Vec<PrepareError>> {
    check_with(spec, &Goldens::new())
}

pub(crate) fn check_with(spec: &ServeSpec, goldens: &Goldens) -> Result<(), Vec<PrepareError>> {
    let parents = match ParentFolders::new(&spec.parent_dirs) {
        Ok(parents) => parents,
        Err(error) => return Err(vec![PrepareError::ParentFolder(error)]),
    };
    let images = spec.targets.iter().flat_map(sources).filter_map(|(target, number, source)| match source {
        LunSource::Image(lun) => Some((place_of(target, number), lun)),
        LunSource::SameAs(_) => None,
    });
    let mut errors = check_images(images, goldens, &spec.state, &parents, Seen::default());
    let mut used = BTreeSet::new();
    for (target, number, source) in spec.targets.iter().flat_map(sources) {
        let LunSource::SameAs(address) = source else { continue };
        let origin = spec.targets.iter().find(|other| other.name.as_ref() == Some(&address.target));
        let image = origin.and_then(|origin| origin.luns.get(&address.number));
        let found =
            matches!(image, Some(LunSource::Image(_))) && target.name.as_ref() != Some(&address.target);
        if !found || !used.insert((&target.name, &address.target, address.number)) {
            errors.push(PrepareError::SameAs { place: place_of(target, number), named: address.clone() });
        }
    }
    errors.extend(check_control(spec).err());
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// A dry run of opening `images`, each with its LUN's name. `seen` has the identifiers already in use.
pub(super) fn check_images<'a>(
    images: impl IntoIterator<Item = (String, &'a LunSpec)>,
    goldens: &Goldens,
    state: &StateLocation,
    parents: &Arc<ParentFolders>,
    mut seen: Seen,
) -> Vec<PrepareError> {
    let (mut open, mut errors) = (Vec::new(), Vec::new());
    for (place, lun) in images {
        match check_lun(lun, goldens.get(&lun.path), (state, parents), &place, &mut seen) {
            Ok(image) => open.push(image),
            Err(error) => errors.push(error),
        }
    }
    errors
}

/// Checks one LUN. The result keeps its files locked as serving would.
fn check_lun(
    lun: &LunSpec,
    golden: Option<&Golden>,
    (state, parents): (&StateLocation, &Arc<ParentFolders>),
    place: &str,
    seen: &mut Seen,
) -> Result<(Option<OpenImage>, Option<clone::Source>), PrepareError> {
    let serial = lun.serial.as_ref().map(|serial| serial.as_str().to_owned());
    if rbd::is_rbd(&lun.path) {
        rbd::image_of(lun)?;
        seen.new_image(place, &lun.path)?;
        return seen.serial(place, serial).map(|()| (None, None));
    }
    state.check(&lun.path)?;
    refuse_to_replace(lun, golden, state)?;
    golden.iter().for_each(|golden| parents.allow_golden(&golden.path));
    if !lun.path.exists() {
        let locked = match golden {
            Some(golden) => (None, Some(golden.check(lun, parents)?)),
            None => (images::check(lun, None, parents)?, None),
        };
        seen.new_image(place, &lun.path)?;
        seen.serial(place, serial)?;
        return Ok(locked);
    }
    let access = images::access_of(lun);
    seen.image(place, &lun.path)?;
    let before = LunFolder::peek_image(state, &lun.path, access)?;
    let lun = &sector_size::resolve(lun, before.as_ref(), state, access)?;
    let image = images::check(lun, before.as_ref(), parents)?;
    let kept = LunFolder::peek(state, &lun.path, access)?;
    if let Some(kept) = &kept {
        seen.naa(place, kept.naa)?;
    }
    seen.serial(place, serial.or(kept.map(|kept| kept.serial)))?;
    Ok((image, None))
}

/// Refuses to recreate a previously served image. Initiators would mistake the empty disk for the old one,
/// and their writes would be lost when the real image returns.
fn refuse_to_replace(
    lun: &LunSpec,
    golden: Option<&Golden>,
    state: &StateLocation,
) -> Result<(), PrepareError> {
    if lun.create.is_none() && golden.is_none() || lun.path.exists() {
        return Ok(());
    }
    match LunFolder::of_missing(state, &lun.path)? {
        Some(folder) => {
            let (image, aside) = (lun.path.clone(), aside_of(&folder));
            Err(PrepareError::Vanished { image, folder, aside })
        }
        None => Ok(()),
    }
}

/// Checks the control socket's path. Its directory may be missing if the start creates it as a state
/// directory, or if it is below /run, where the service manager does.
fn check_control(spec: &ServeSpec) -> Result<(), PrepareError> {
    let states = spec.targets.iter().flat_map(sources).filter_map(|(.., source)| match source {
        LunSource::Image(lun) => Some(absolute(&spec.state.folder_of(&absolute(&lun.path)))),
        LunSource::SameAs(_) => None,
    });
    let states: Vec<PathBuf> = states.collect();
    let Some(path) = spec.control_path(states.first().map(PathBuf::as_path)) else { return Ok(()) };
    let folder = folder_of(&path);
    let comes = folder.starts_with("/run") || states.iter().any(|state| state.starts_with(folder));
    match ControlSocket::check(&path) {
        Err(ControlError::NoFolder(_)) if comes => Ok(()),
        checked => Ok(checked.map(drop)?),
    }
}

/// The state of an open in progress.
struct Opening {
    parents: Arc<ParentFolders>,
    seen: Seen,
    notes: Vec<String>,
    disks: Vec<(PathBuf, Arc<SwappableDisk>)>,
    /// The last image that was created.
    made: Option<Made>,
}

impl Opening {
    /// Opens every image, and then resolves the `same_as` LUNs.
    fn targets(
        &mut self,
        spec: &ServeSpec,
        ceph: &CephSpec,
        goldens: &Goldens,
    ) -> Result<Vec<PreparedTarget>, PrepareError> {
        let (mut opened, mut remote) = (Vec::new(), Vec::new());
        for (at, target) in spec.targets.iter().enumerate() {
            for (_, number, source) in sources(target) {
                let LunSource::Image(lun) = source else { continue };
                if rbd::is_rbd(&lun.path) {
                    check_lun(
                        lun,
                        None,
                        (&spec.state, &self.parents),
                        &place_of(target, number),
                        &mut self.seen,
                    )?;
                    let logins = rbd::Logins::new(&target.authentication, &target.access);
                    remote.push((at, lun, rbd::Export { target: target.name.clone(), number, logins }));
                } else {
                    let (golden, place) = (goldens.get(&lun.path), place_of(target, number));
                    opened.push((at, number, self.lun(lun, golden, &spec.state, &place)?));
                }
            }
        }
        let joined = side_by_side(remote, |(at, lun, export)| {
            (at, export.number, rbd::open(lun, export, ceph, &spec.state))
        });
        let begun =
            side_by_side(opened, |(at, number, lun)| (at, number, lun.begin())).into_iter().chain(joined);
        let mut luns = vec![BTreeMap::new(); spec.targets.len()];
        for (at, number, lun) in begun {
            let lun = Arc::new(lun?);
            if let Some(luns) = luns.get_mut(at) {
                luns.insert(number, lun);
            }
        }
        let targets = spec.targets.iter().zip(luns).map(|(target, luns)| prepared(target, luns));
        let mut targets = targets.collect::<Result<Vec<_>, _>>()?;
        let mut shared: Vec<(usize, u16, Arc<PreparedLun>)> = Vec::new();
        for (at, target) in spec.targets.iter().enumerate() {
            for (_, number, source) in sources(target) {
                let LunSource::SameAs(address) = source else { continue };
                let origin = targets.iter().position(|other| other.name == address.target);
                let origin = origin.filter(|origin| *origin != at).and_then(|origin| targets.get(origin));
                let lun = origin.and_then(|origin| origin.luns.get(&address.number));
                let twice =
                    |lun: &Arc<PreparedLun>| shared.iter().any(|(t, _, l)| *t == at && Arc::ptr_eq(l, lun));
                match lun.filter(|lun| !twice(lun)) {
                    Some(lun) => shared.push((at, number, lun.clone())),
                    None => {
                        let (place, named) = (place_of(target, number), address.clone());
                        return Err(PrepareError::SameAs { place, named });
                    }
                }
            }
        }
        for (at, number, lun) in shared {
            if let Some(target) = targets.get_mut(at) {
                target.luns.insert(number, lun);
            }
        }
        Ok(targets)
    }

    fn lun<'a>(
        &mut self,
        spec: &'a LunSpec,
        golden: Option<&Golden>,
        state: &'a StateLocation,
        place: &str,
    ) -> Result<OpenedLun<'a>, PrepareError> {
        super::control::snapshots::recover(&spec.path, &self.parents)?;
        state.check(&spec.path)?;
        refuse_to_replace(spec, golden, state)?;
        golden.iter().for_each(|golden| self.parents.allow_golden(&golden.path));
        self.made = Made::make(spec, golden, state, &self.parents)?;
        let created = self.made.is_some();
        self.seen.image(place, &spec.path)?;
        // In this order, damaged state is found before the image is touched, and an image that cannot be
        // opened gets no state.
        let access = images::access_of(spec);
        let before = LunFolder::peek_image(state, &spec.path, access)?;
        let given = &spec.path;
        let spec = sector_size::resolve(spec, before.as_ref(), state, access)?;
        let image = images::open(&spec, before.as_ref(), access, &self.parents)?;
        let disk = Arc::new(SwappableDisk::new(image.disk));
        self.disks.push((spec.path.clone(), Arc::clone(&disk)));
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(PrepareError::Random)?;
        let state = LunFolder::settle(state, given, access, random)?;
        // Record it now: with an identity the LUN is no longer new, even if this start fails.
        if before.is_none() && image.format == Format::Raw && image.file.is_device() {
            state.keep_sector_size(disk.geometry().logical_block)?;
        }
        let identity = state.identity();
        let serial = spec.serial.as_ref().map_or(&*identity.serial, |serial| serial.as_str()).to_owned();
        self.seen.naa(place, identity.naa)?;
        self.seen.serial(place, Some(serial.clone()))?;
        // For a device this is the real node, which differs from the name in its state.
        let path = spec.path.canonicalize().unwrap_or_else(|_| PathBuf::from(&identity.image));

        let found = disk.geometry().size;
        if let Some(create) = spec.create.filter(|create| !created && create.size != found) {
            self.notes.push(format!(
                "{} exists already, with {} bytes; the size of {} bytes applies only to a new image and was ignored",
                path.display(),
                found,
                create.size
            ));
        }
        Ok(OpenedLun { spec, path, format: image.format, file: image.file, created, disk, serial, state })
    }
}

/// A LUN with its open disk and its state, older copies of which may still be valid.
struct OpenedLun<'a> {
    spec: LunSpec,
    path: PathBuf,
    format: Format,
    file: Arc<HostFile>,
    created: bool,
    disk: Arc<SwappableDisk>,
    serial: String,
    state: Settled<'a>,
}

impl OpenedLun<'_> {
    fn begin(self) -> Result<PreparedLun, PrepareError> {
        let Self { spec, path, format, file, created, disk, serial, mut state } = self;
        state.image_changed = file.was_changed_elsewhere();
        if state.image_changed {
            tracing::info!(image = %path.display(), "the image has changed since it was last served; claims that are held will end");
        }
        let folder = state.begin()?;
        file.acknowledge_changes();
        if format == Format::Raw && file.is_device() {
            folder.keep_sector_size(disk.geometry().logical_block)?;
        }
        let naa = folder.identity().naa;
        let unit = unit_config(&disk, &folder, (naa, &serial), spec.removable);
        let spec = LunSpec { path: path.clone(), format: Some(format), ..spec };
        let lun = PreparedLun {
            path,
            format,
            image: Mutex::new(LunImage { spec, format, file: Some(file) }),
            created,
            naa,
            serial,
            removable: unit.device.removable,
            disk,
            unit: Arc::new(unit),
            folder,
        };
        lun.keep_image();
        Ok(lun)
    }
}

/// A LUN that is open and about to be served.
#[derive(Debug)]
pub enum OpenLun {
    /// Newly opened, with the image if that was created for it.
    New(Arc<PreparedLun>, Option<Made>),
    /// Already served by another target.
    Shared(Arc<PreparedLun>),
}

impl OpenLun {
    /// Opens an image and its state in `state`, to be served as `place`.
    ///
    /// # Errors
    /// Fails if either cannot be opened, or the LUN duplicates one in `served`. Everything is closed again,
    /// and a newly created image is removed unless another process uses it.
    pub fn open(
        spec: &LunSpec,
        state: &StateLocation,
        parents: &Arc<ParentFolders>,
        place: &str,
        served: &[(String, Arc<PreparedLun>)],
    ) -> Result<Self, PrepareError> {
        Self::open_from(spec, None, state, parents, place, served)
    }

    /// As [`Self::open`]; a missing image is cloned from `golden`.
    pub(crate) fn open_from(
        spec: &LunSpec,
        golden: Option<&Golden>,
        state: &StateLocation,
        parents: &Arc<ParentFolders>,
        place: &str,
        served: &[(String, Arc<PreparedLun>)],
    ) -> Result<Self, PrepareError> {
        let (notes, disks, made) = (Vec::new(), Vec::new(), None);
        let mut opening = Opening { parents: parents.clone(), seen: Seen::of(served), notes, disks, made };
        match opening.lun(spec, golden, state, place).and_then(OpenedLun::begin) {
            Ok(lun) => Ok(Self::New(Arc::new(lun), opening.made)),
            Err(error) => {
                opening.disks.iter().for_each(|(path, disk)| log_close(path, disk.close()));
                // The process that holds the state serves the image. Not every file system would show its
                // lock on it.
                if !matches!(error, PrepareError::Store(StoreError::InUse { .. })) {
                    opening.made.iter().for_each(Made::remove);
                }
                Err(error)
            }
        }
    }

    /// The LUN.
    #[must_use]
    pub const fn lun(&self) -> &Arc<PreparedLun> {
        match self {
            Self::New(lun, _) | Self::Shared(lun) => lun,
        }
    }

    /// Undoes the open: closes the LUN, and removes the image if it was created for it.
    pub fn give_up(self) {
        if let Self::New(lun, made) = self {
            log_close(&lun.path, lun.close());
            drop(lun);
            made.iter().for_each(Made::remove);
        }
    }
}

fn sources(target: &TargetSpec) -> impl Iterator<Item = (&TargetSpec, u16, &LunSource)> {
    target.luns.iter().map(move |(number, source)| (target, *number, source))
}

fn place_of(target: &TargetSpec, number: u16) -> String {
    match &target.name {
        Some(name) => format!("LUN {number} of {name}"),
        None => format!("LUN {number}"),
    }
}

fn prepared(
    spec: &TargetSpec,
    luns: BTreeMap<u16, Arc<PreparedLun>>,
) -> Result<PreparedTarget, PrepareError> {
    Ok(PreparedTarget {
        name: name_of(spec, &luns)?,
        alias: spec.alias.clone(),
        luns,
        authentication: spec.authentication.clone(),
        access: spec.access.clone(),
        portal_groups: spec.portal_groups.clone(),
        redirect: spec.redirect.clone(),
    })
}

/// The configured name, or the one stored with the identity of the first LUN.
fn name_of(spec: &TargetSpec, luns: &BTreeMap<u16, Arc<PreparedLun>>) -> Result<IscsiName, PrepareError> {
    let first = match (&spec.name, luns.values().next()) {
        (Some(name), _) => return Ok(name.clone()),
        (None, None) => return name_from(name::proposal(&name::of_host(), "".as_ref()), PathBuf::new()),
        (None, Some(first)) => first,
    };
    let kept = first.folder.target_name(&name::proposal(&name::of_host(), &first.path))?;
    name_from(kept, first.folder.path().into())
}

fn name_from(text: String, folder: PathBuf) -> Result<IscsiName, PrepareError> {
    text.parse().map_err(|source| PrepareError::KeptName { folder, source })
}

fn refuse_same_names(targets: Vec<PreparedTarget>) -> Result<Vec<PreparedTarget>, PrepareError> {
    let mut names = BTreeSet::new();
    match targets.iter().find(|target| !names.insert(&target.name)) {
        Some(target) => Err(PrepareError::SameName(target.name.clone())),
        None => Ok(targets),
    }
}

/// Assigns each target port its relative identifier, and stores it with every LUN that the port exports.
/// Stored identifiers of former ports stay, because registrations may name them.
fn number_ports(targets: &[PreparedTarget], portals: &[PortalSpec]) -> Result<PortNumbers, PrepareError> {
    let groups: BTreeSet<_> = portals.iter().map(|portal| portal.group).collect();
    let ports_of = |target: &PreparedTarget| -> BTreeSet<TargetPort> {
        let port = |&portal_group| TargetPort { name: target.name.clone(), portal_group };
        groups.iter().filter(|group| target.portal_groups.contains(**group)).map(port).collect()
    };
    let served: BTreeSet<TargetPort> = targets.iter().flat_map(ports_of).collect();
    let mut luns: HashMap<*const PreparedLun, (&PreparedLun, BTreeSet<TargetPort>)> = HashMap::new();
    for target in targets {
        for lun in target.luns.values() {
            luns.entry(Arc::as_ptr(lun)).or_insert((lun, BTreeSet::new())).1.extend(ports_of(target));
        }
    }
    let mut kept = Vec::new();
    for (lun, ports) in luns.into_values() {
        kept.push((lun, ports, lun.folder.port_numbers()?));
    }
    // Make the result independent of the hash order.
    kept.sort_by_key(|(lun, ..)| lun.naa);
    let known =
        || kept.iter().flat_map(|(.., known)| known.iter()).map(|(port, number)| (port.clone(), number));
    let mut numbers = PortNumbers::default();
    numbers.adopt(known().filter(|(port, _)| served.contains(port)));
    numbers.adopt(known());
    numbers.assign(served.iter().cloned().chain(known().map(|(port, _)| port)))?;
    let keep = |(lun, mut ports, known): (&PreparedLun, BTreeSet<TargetPort>, PortNumbers)| {
        ports.extend(known.iter().map(|(port, _)| port.clone()));
        let own = numbers.only(&ports);
        if own == known { Ok(()) } else { lun.folder.keep_port_numbers(&own) }
    };
    side_by_side(kept, keep).into_iter().collect::<Result<(), _>>()?;
    Ok(numbers)
}

fn log_close(path: &Path, result: Result<(), impl std::fmt::Display>) {
    if let Err(error) = result {
        tracing::error!(image = %path.display(), %error, "cannot close the image");
    }
}

#[cfg(test)]
mod tests;
