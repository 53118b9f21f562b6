//! Opens the disks and identities of a `ServeSpec`: the last step before the engine starts.
//!
//! Creates missing images, and opens every image and its state directory. Rejects one image as two LUNs
//! (except by `same_as`), two LUNs with one identity, and two targets with one name. On failure, everything
//! opened so far is closed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use lunkeep_common::name::{IscsiName, TargetPort};

use super::check::{check_lun, place_of, refuse_to_replace, sources};
use super::created::CreatedImage;
use super::designator;
use super::error::PrepareError;
use super::images::{self, ImageError};
use super::lun::{FailedLun, FailedLuns, LunImage, Prepared, PreparedLun, PreparedTarget};
use super::parallel::parallel_map;
use super::recovery::recover;
use super::seen::Seen;
use super::server_config::{WRITE_THROUGH, unit_config};
use super::snapshots::space;
use super::{dependents, nbd, overlap, probe, renamed, sector_size, swapped};
#[cfg(feature = "cli")]
use super::{numbers, rbd};
use crate::backend::SwappableDisk;
use crate::backend::file::{HostFile, HostFileError, ParentFolders};
use crate::device::{ChosenIdentity, Properties};
use crate::image::{BlockFile, Disk, DiskFormat, Format};
use crate::settings::ceph::refused;
use crate::settings::io::Cache;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::name;
use crate::settings::paths::{is_nbd, is_rbd, is_remote};
use crate::settings::spec::{LunAddress, LunSpec, PortalSpec};
use crate::store::{LunFolder, PortNumbers, Settled, StateLocation, StoreError, mounts};

impl Prepared {
    /// Opens all images and state directories of `spec`. Also returns the optional LUNs that failed.
    ///
    /// # Errors
    /// Returns the first error, with everything closed again. Images that were created stay.
    pub(crate) fn open_all(spec: &ServeSpec) -> Result<(Self, FailedLuns), PrepareError> {
        let parents = ParentFolders::new(&spec.parent_dirs).map_err(PrepareError::ParentFolder)?;
        spec.images().filter_map(|lun| lun.from.as_ref()).for_each(|golden| parents.allow_golden(golden));
        let mut opening = Opening { parents, ..Opening::default() };
        let opened = opening.targets(spec).and_then(refuse_same_names).and_then(|mut targets| {
            let (port_numbers, errors) = number_ports(&targets, &spec.portals)?;
            opening.fail_luns(spec, &mut targets, errors)?;
            #[cfg(feature = "cli")]
            record_numbers(spec, &targets)?;
            let record = |lun: &Arc<PreparedLun>| {
                Some((lun.clone(), designator::record(lun, &lun.properties().identity, false).err()?))
            };
            let errors = targets.iter().flat_map(|target| target.luns.values()).filter_map(record).collect();
            opening.fail_luns(spec, &mut targets, errors)?;
            Ok((targets, port_numbers))
        });
        match opened {
            Ok((targets, port_numbers)) => {
                opening.notes.extend(keep_numbers(&targets));
                let Opening { notes, parents, failed, .. } = opening;
                Ok((Self { targets, port_numbers, notes, parents }, failed))
            }
            Err(error) => {
                opening.disks.iter().for_each(|(path, disk)| log_close(path, disk.close()));
                Err(error)
            }
        }
    }
}

/// Adds the RBD LUNs of a gateway to the history of its LUN numbers.
#[cfg(feature = "cli")]
fn record_numbers(spec: &ServeSpec, targets: &[PreparedTarget]) -> Result<(), PrepareError> {
    let record = |(target, own): (&PreparedTarget, &TargetSpec)| {
        let Some(first) = target.luns.values().find(|lun| is_rbd(&lun.path)) else { return Ok(()) };
        let recorded =
            numbers::record(spec, (&target.name, &own.access), &target.luns, numbers::Recording::Export);
        recorded.map_err(|error| refused(&first.image().spec, error).into())
    };
    parallel_map(targets.iter().zip(&spec.targets).collect(), record).into_iter().collect()
}

/// Open LUNs whose state could not be written.
type LunErrors = Vec<(Arc<PreparedLun>, PrepareError)>;

/// The state that accumulates while LUNs are opened.
#[derive(Default)]
struct Opening {
    parents: Arc<ParentFolders>,
    seen: Seen,
    notes: Vec<String>,
    disks: Vec<(PathBuf, Arc<SwappableDisk>)>,
    /// The last image that was created.
    made: Option<CreatedImage>,
    failed: FailedLuns,
}

impl Opening {
    /// Opens every image, and then resolves the `same_as` LUNs.
    fn targets(&mut self, spec: &ServeSpec) -> Result<Vec<PreparedTarget>, PrepareError> {
        let (mut opened, mut exports, mut failed) = (Vec::new(), Vec::new(), Vec::new());
        #[cfg(feature = "cli")]
        let mut remote = Vec::new();
        let hung = probe::unresponsive(
            spec.images().filter(|lun| lun.optional && !is_remote(&lun.path)),
            &spec.state,
        );
        #[cfg(feature = "cli")]
        let mut histories = parallel_map(spec.targets.iter().collect(), |it| numbers::predecessors(spec, it));
        for (at, target) in spec.targets.iter().enumerate() {
            for (_, number, source) in sources(target) {
                let LunSource::Image(lun) = source else { continue };
                let (place, before) = (place_of(target, number), self.disks.len());
                #[cfg(feature = "cli")]
                {
                    let history = &mut histories[at];
                    let predecessors =
                        history.as_mut().ok().and_then(|it| it.remove(&number)).unwrap_or_default();
                    let refusal = match (is_rbd(&lun.path), &target.name) {
                        (true, _) => history.as_ref().err().map(ToString::to_string),
                        // Refuse a file-backed LUN whose number appears in the LUN number history. The
                        // history lists only RBD images, so initiators know that number as a different disk.
                        (false, name) => predecessors
                            .first()
                            .zip(name.as_ref())
                            .map(|(old, name)| old.refusal(name, &lun.path)),
                    };
                    if let Some(reason) = refusal {
                        failed.push((
                            at,
                            number,
                            tolerate(target, number, refused(&lun.image(), reason).into())?,
                        ));
                        continue;
                    }
                    if is_rbd(&lun.path) {
                        check_lun(lun, (&spec.state, &self.parents), &place, &mut self.seen)?;
                        let logins = rbd::Logins::new(&target.access);
                        remote.push((
                            at,
                            lun,
                            rbd::Export {
                                target: target.name.clone(),
                                number,
                                logins,
                                golden: lun.from.clone(),
                                identity: lun.identity.clone(),
                                physical_block: lun.physical_block,
                                predecessors,
                            },
                        ));
                        continue;
                    }
                }
                if is_nbd(&lun.path) {
                    match nbd::open(lun, &spec.state, &place, &mut self.seen) {
                        Ok(lun) => exports.push((at, number, Ok(lun))),
                        Err(error) => failed.push((at, number, tolerate(target, number, error)?)),
                    }
                } else if lun.optional && hung.contains(&*lun.path) {
                    let source = io::Error::new(io::ErrorKind::TimedOut, "its file system does not respond");
                    let error = ImageError::from(HostFileError::Io { path: lun.path.clone(), source });
                    failed.push((at, number, tolerate(target, number, error.into())?));
                } else {
                    let admitted = designator::refuse_fenced(lun, &spec.state, false);
                    self.made = None;
                    match admitted.and_then(|()| self.lun(lun, &spec.state, &place)) {
                        Ok(lun) => opened.push((at, number, lun)),
                        Err(error) => {
                            self.roll_back_lun(before, &error);
                            failed.push((at, number, tolerate(target, number, error)?));
                        }
                    }
                }
            }
        }
        #[cfg(feature = "cli")]
        let joined = rbd::open_all(remote, &spec.ceph, &spec.state);
        let begun =
            parallel_map(opened, |(at, number, lun)| (at, number, lun.begin())).into_iter().chain(exports);
        #[cfg(feature = "cli")]
        let begun = begun.chain(joined);
        let mut luns = vec![BTreeMap::new(); spec.targets.len()];
        for (at, number, lun) in begun {
            let (Some(luns), Some(target)) = (luns.get_mut(at), spec.targets.get(at)) else { continue };
            // Read the stored relative port identifiers now, so that damage to their file counts as a failure
            // of this LUN, not of the whole startup.
            let readable = |lun: PreparedLun| match lun.folder.port_numbers() {
                Ok(_) => Ok(lun),
                Err(error) => {
                    log_close(&lun.path, lun.close());
                    Err(error.into())
                }
            };
            match lun.and_then(readable) {
                Ok(lun) => drop(luns.insert(number, Arc::new(lun))),
                Err(error) => failed.push((at, number, tolerate(target, number, error)?)),
            }
        }
        let targets = spec.targets.iter().zip(luns).map(|(target, luns)| prepared(target, luns));
        let mut targets = targets.collect::<Result<Vec<_>, _>>()?;
        for (at, number, lun) in failed {
            let Some(target) = targets.get(at) else { continue };
            self.add_failed(LunAddress { target: target.name.clone(), number }, lun);
        }
        let mut shared: Vec<(usize, u16, Arc<PreparedLun>)> = Vec::new();
        for (at, target) in spec.targets.iter().enumerate() {
            for (_, number, source) in sources(target) {
                let LunSource::SameAs(address) = source else { continue };
                if let (Some(failed), Some(name)) = (self.failed.get(address).cloned(), target.name.clone()) {
                    self.failed.insert(LunAddress { target: name, number }, failed);
                    continue;
                }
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

    fn add_failed(&mut self, address: LunAddress, lun: FailedLun) {
        self.notes.push(format!("LUN {address} is not served: {}", lun.reason));
        self.failed.insert(address, lun);
    }

    /// Closes the LUNs in `errors`, and removes them from all `targets`. Fails unless they are optional.
    fn fail_luns(
        &mut self,
        spec: &ServeSpec,
        targets: &mut [PreparedTarget],
        errors: LunErrors,
    ) -> Result<(), PrepareError> {
        for (lun, error) in errors {
            let (mut addresses, mut origin) = (Vec::new(), None);
            for (target, own) in targets.iter_mut().zip(&spec.targets) {
                let Some((&number, _)) = target.luns.iter().find(|(_, it)| Arc::ptr_eq(it, &lun)) else {
                    continue;
                };
                target.luns.remove(&number);
                addresses.push(LunAddress { target: target.name.clone(), number });
                if matches!(own.luns.get(&number), Some(LunSource::Image(_))) {
                    origin = Some((own, number));
                }
            }
            // A LUN that targets share can be listed twice.
            let Some((own, number)) = origin else { continue };
            let failed = tolerate(own, number, error)?;
            log_close(&lun.path, lun.close());
            addresses.into_iter().for_each(|address| self.add_failed(address, failed.clone()));
        }
        Ok(())
    }

    /// Cleans up after a LUN that could not be opened: closes the disks from index `first` on, and deletes the
    /// image that was created for it.
    fn roll_back_lun(&mut self, first: usize, error: &PrepareError) {
        self.disks.drain(first..).for_each(|(path, disk)| log_close(&path, disk.close()));
        // Keep the new image if its state directory is locked, because another process then serves the image.
        // On some file systems, that process's lock on the image itself is not visible.
        if !matches!(error, PrepareError::Store(StoreError::InUse { .. })) {
            self.made.iter().for_each(CreatedImage::remove);
        }
    }

    fn lun<'a>(
        &mut self,
        settings: &LunSettings,
        state: &'a StateLocation,
        place: &str,
    ) -> Result<OpenedLun<'a>, PrepareError> {
        let (spec, golden) = (&sector_size::of_new(settings, state), settings.golden());
        if recover(&spec.path, &self.parents)? {
            // Directory scans for earlier LUNs may list files that recovery has removed or renamed.
            self.seen.dependents = Default::default();
        }
        state.check(&spec.path)?;
        refuse_to_replace(settings, state)?;
        golden.iter().for_each(|golden| self.parents.allow_golden(&golden.path));
        self.made = CreatedImage::make(spec, settings, state, &self.parents)?;
        let created = self.made.is_some();
        self.seen.image(place, &spec.path)?;
        let access = images::access_of(spec);
        // Until the image is locked, another server can add a fence. Report an error only after the checks,
        // whose advice is more specific.
        let file = HostFile::open(&spec.path, access);
        swapped::refuse(&spec.path, state, access)?;
        if !created && !spec.read_only {
            if let Ok(file) = &file {
                overlap::refuse(&designator::state_name(&spec.path, file.is_device()), state, None).map_err(
                    |source| ImageError::from(HostFileError::Io { path: spec.path.clone(), source }),
                )?;
            }
            renamed::refuse(&spec.path, state)?;
        }
        // Read the state, then load the image, and only then create missing state. Damaged state is thus
        // found before the image is changed, and an image that cannot be opened gets no state.
        let before = LunFolder::peek_image(state, &spec.path, access)?;
        let given = &spec.path;
        let spec =
            if created { spec.clone() } else { sector_size::resolve(spec, before.as_ref(), state, access)? };
        let image = images::open_admitted(
            &spec,
            file.and_then(images::still_named).map_err(ImageError::from)?,
            before.as_ref(),
            &self.parents,
            &mut self.seen.dependents,
            settings.break_children,
        )?;
        let disk = Arc::new(SwappableDisk::new(image.disk).physical_block(settings.physical_block));
        self.disks.push((spec.path.clone(), Arc::clone(&disk)));
        sector_size::check_physical(settings, disk.geometry())?;
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(PrepareError::Random)?;
        // A state directory beside the image disappears with the image on an unmount or a move. Record
        // elsewhere that the image exists, so that the next start does not create a new image in its place.
        // This is unnecessary if the state directory is not beside the image.
        let needs_traces =
            *state == StateLocation::BesideImage && (settings.size.is_some() || golden.is_some());
        let state = LunFolder::settle(state, given, access, random)?;
        // Record the device's sector size now, in case startup fails later. Only a new LUN adopts its
        // device's sector size, and this LUN stops being new as soon as its identity is stored.
        if before.is_none() && image.format == Format::Raw && image.file.is_device() {
            state.keep_sector_size(disk.geometry().logical_block)?;
        }
        let identity = state.identity();
        let serial = spec.serial.as_ref().map_or(&*identity.serial, |serial| serial.as_str()).to_owned();
        self.seen.naa(place, identity.naa)?;
        self.seen.identity(place, &settings.identity, Some(&serial))?;
        state.lock_identity()?;
        // For a block device, this resolves to the device node, which may differ from the path recorded in
        // the LUN's state.
        let path = spec.path.canonicalize().unwrap_or_else(|_| PathBuf::from(&identity.image));
        dependents::record_chain(&image.file, disk.chain_depth(), image.format, &self.parents);
        if needs_traces {
            mounts::remember(&path);
        }

        if image.format == Format::Qcow2 {
            self.notes
                .push(format!("{} is read-only; without `ro` it is writable through QEMU", path.display()));
        }
        let found = disk.geometry().size;
        if let Some(create) = spec.create.filter(|create| !created && create.size != found) {
            self.notes.push(format!(
                "{} exists already, with {} bytes; the size of {} bytes applies only to a new image and was ignored",
                path.display(),
                found,
                create.size
            ));
        }
        Ok(OpenedLun {
            spec,
            path,
            format: image.format,
            file: image.file,
            created,
            disk,
            serial,
            identity: settings.identity.clone(),
            state,
            cache: settings.cache,
            write_through: settings.write_through,
        })
    }
}

/// Returns a `FailedLun` for `error` if the LUN is optional, and `Err(error)` otherwise. If the target's name
/// is generated, its first LUN is never optional, because the name is stored in that LUN's state.
fn tolerate(target: &TargetSpec, number: u16, error: PrepareError) -> Result<FailedLun, PrepareError> {
    let has_name = target.name.is_some() || target.luns.keys().next() != Some(&number);
    match target.luns.get(&number) {
        Some(LunSource::Image(lun)) if lun.optional && has_name => Ok(FailedLun::new(lun, &error)),
        _ => Err(error),
    }
}

/// A LUN whose disk and state directory are open. `begin` completes its startup; until then, older copies of
/// the state directory may still be valid.
struct OpenedLun<'a> {
    spec: LunSpec,
    path: PathBuf,
    format: DiskFormat,
    file: Arc<HostFile>,
    created: bool,
    disk: Arc<SwappableDisk>,
    serial: String,
    identity: ChosenIdentity,
    state: Settled<'a>,
    cache: Cache,
    write_through: bool,
}

impl OpenedLun<'_> {
    /// Records in the state directory that the LUN was started, which invalidates older copies of that
    /// directory. Closes the disk on failure.
    fn begin(self) -> Result<PreparedLun, PrepareError> {
        let (path, disk) = (self.path.clone(), self.disk.clone());
        self.commit().inspect_err(|_| log_close(&path, disk.close()))
    }

    fn commit(self) -> Result<PreparedLun, PrepareError> {
        let Self {
            spec,
            path,
            format,
            file,
            created,
            disk,
            serial,
            identity,
            mut state,
            cache,
            write_through,
        } = self;
        state.image_changed = file.was_changed_elsewhere();
        if state.image_changed {
            tracing::info!(image = %path.display(), "the image has changed since it was last served; claims that are held will end");
        }
        let folder = state.begin()?;
        file.acknowledge_changes();
        if !spec.read_only && disk.chain_depth() > 1 && format.builtin().is_some() && !file.is_device() {
            space::keep_reserve(&path, true);
        }
        if format.takes_any_block_size() {
            folder.keep_sector_size(disk.geometry().logical_block)?;
        }
        let naa = folder.identity().naa;
        let mut unit = unit_config(&disk, &folder, (naa, &serial), spec.removable);
        unit.device.saved = write_through.then_some(WRITE_THROUGH);
        let spec = LunSpec { path: path.clone(), format: Some(format), ..spec };
        let lun = PreparedLun {
            path,
            format,
            read_only: spec.read_only.into(),
            image: Mutex::new(LunImage { spec, format, file: Some(file) }),
            created,
            naa,
            properties: Mutex::new(Properties { identity, ..Properties::of(&unit.device) }),
            disk,
            unit: Arc::new(unit),
            folder,
        };
        lun.keep_image();
        if cache != Cache::default() {
            lun.set_cache(cache)?;
        }
        Ok(lun)
    }
}

/// A LUN that is open and about to be served.
#[derive(Debug)]
pub(crate) enum OpenLun {
    /// A newly opened LUN. `CreatedImage` is present if its image was just created.
    New(Arc<PreparedLun>, Option<CreatedImage>),
    /// Already served by another target.
    Shared(Arc<PreparedLun>),
}

impl OpenLun {
    /// Opens an image and its state directory. `place` names the LUN in error messages.
    ///
    /// # Errors
    /// Fails if either cannot be opened, or the LUN duplicates one in `served`. Everything is closed again,
    /// and a newly created image is removed unless another process uses it.
    pub(crate) fn open_image(
        settings: &LunSettings,
        state: &StateLocation,
        parents: &Arc<ParentFolders>,
        place: &str,
        served: &[(String, Arc<PreparedLun>)],
    ) -> Result<Self, PrepareError> {
        let mut opening = Opening { parents: parents.clone(), seen: Seen::of(served), ..Opening::default() };
        let opened = match is_nbd(&settings.path) {
            true => nbd::open(settings, state, place, &mut opening.seen),
            false => opening.lun(settings, state, place).and_then(OpenedLun::begin),
        };
        match opened {
            Ok(lun) => Ok(Self::New(Arc::new(lun), opening.made)),
            Err(error) => {
                opening.roll_back_lun(0, &error);
                Err(error)
            }
        }
    }

    /// The LUN.
    #[must_use]
    pub(crate) const fn lun(&self) -> &Arc<PreparedLun> {
        match self {
            Self::New(lun, _) | Self::Shared(lun) => lun,
        }
    }

    /// Undoes the open: closes the LUN, and removes the image if it was created for it.
    pub(crate) fn give_up(self) {
        if let Self::New(lun, made) = self {
            log_close(&lun.path, lun.close());
            drop(lun);
            made.iter().for_each(CreatedImage::remove);
        }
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
        authentication: spec.access.listed_authentication().clone(),
        access: spec.access.list(),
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
/// Keeps the identifiers of removed ports, because persistent reservation registrations may refer to them.
fn number_ports(
    targets: &[PreparedTarget],
    portals: &[PortalSpec],
) -> Result<(PortNumbers, LunErrors), PrepareError> {
    let groups: BTreeSet<_> = portals.iter().map(|portal| portal.group).collect();
    let ports_of = |target: &PreparedTarget| -> BTreeSet<TargetPort> {
        let port = |&portal_group| TargetPort { name: target.name.clone(), portal_group };
        groups.iter().filter(|group| target.portal_groups.contains(**group)).map(port).collect()
    };
    let served: BTreeSet<TargetPort> = targets.iter().flat_map(ports_of).collect();
    let mut luns: HashMap<*const PreparedLun, (&Arc<PreparedLun>, BTreeSet<TargetPort>)> = HashMap::new();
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
    let keep = |(lun, mut ports, known): (&Arc<PreparedLun>, BTreeSet<TargetPort>, PortNumbers)| {
        ports.extend(known.iter().map(|(port, _)| port.clone()));
        let own = numbers.only(&ports);
        let stored = if own == known { Ok(()) } else { lun.folder.keep_port_numbers(&own) };
        stored.err().map(|error| (lun.clone(), error.into()))
    };
    let errors = parallel_map(kept, keep).into_iter().flatten().collect();
    Ok((numbers, errors))
}

/// Records the LUN numbers, and returns a note for each that has changed.
fn keep_numbers(targets: &[PreparedTarget]) -> Vec<String> {
    let luns = targets.iter().flat_map(|target| target.luns.iter().map(move |lun| (target, lun)));
    // A logical unit stores its LUN numbers for all targets in one record. Group by unit, so that only one
    // thread updates each record.
    let mut units: BTreeMap<_, Vec<_>> = BTreeMap::new();
    luns.for_each(|(target, (number, lun))| units.entry(lun.naa).or_default().push((target, *number, lun)));
    let notes = parallel_map(units.into_values().collect(), |exports| {
        exports
            .into_iter()
            .filter_map(|(target, number, lun)| lun.keep_number(&target.name, number))
            .collect::<Vec<_>>()
    });
    notes.into_iter().flatten().collect()
}

fn log_close(path: &Path, result: Result<(), impl std::fmt::Display>) {
    if let Err(error) = result {
        tracing::error!(image = %path.display(), %error, "cannot close the image");
    }
}

#[cfg(test)]
mod tests;
