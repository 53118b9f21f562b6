//! The last step of opening a LUN: creates what is missing, loads the image and stores its state.

use std::path::PathBuf;
use std::sync::Arc;

use twox_hash::XxHash64;

use parking_lot::Mutex;

use super::inspect::Locks;
use super::medium;
use super::sector_size;
use super::server_config::unit_config;
use super::{Opener, log_close};
use crate::backend::SwappableDisk;
use crate::backend::file::{HostFile, HostFileError, ParentFolders};
use crate::device::Properties;
use crate::image::{BlockFile as _, Disk, DiskFormat, Format};
use crate::settings::io::Cache;
use crate::settings::lun::LunSettings;
use crate::settings::paths::state_name;
use crate::settings::spec::{LunSpec, Serial};
use crate::store::StateLocation;
use crate::store::changed_blocks::FileStamp;
use crate::store::identity_lock::{IdentityLock, Key};
use crate::store::lun_folder::relocation::release_name;
use crate::store::{LunFolder, LunIdentity, Naa, Settled, StoreError};
use crate::volume::create::created::CreatedImage;
use crate::volume::error::PrepareError;
use crate::volume::images::{self, ImageError, OpenImage};
use crate::volume::lun::{LunImage, PreparedLun, Storage};
use crate::volume::rules::Plan;
use crate::volume::rules::{dependents, mount_points};
use crate::volume::{changed_blocks, space};

/// A LUN whose disk and state directory are open.
pub(super) struct StartingLun {
    settings: LunSettings,
    /// Has the canonical path.
    spec: LunSpec,
    format: DiskFormat,
    file: Arc<HostFile>,
    disk: Arc<SwappableDisk>,
    created: Option<CreatedImage>,
    naa: Naa,
    state: Settled,
    /// The image before opening it changed anything.
    stamp: Option<FileStamp>,
    identity_locks: Vec<IdentityLock>,
    parents: Arc<ParentFolders>,
    location: StateLocation,
}

impl Opener<'_> {
    /// Carries out `plan`. After a failure the disk is closed, and a new image is removed.
    pub(super) fn commit(
        &mut self,
        settings: &LunSettings,
        place: &str,
        plan: Plan,
        locks: Locks,
    ) -> Result<StartingLun, PrepareError> {
        let spec = sector_size::of_new(settings, self.state);
        settings.golden().iter().for_each(|golden| self.parents.allow_golden(&golden.path));
        if let Some(file) = locks.file {
            let spec = sector_size::resolve(&spec, plan.stored.as_deref());
            let mut lun = self.load(settings, place, spec, &plan, file)?;
            self.note_ignored_size(&lun);
            lun.identity_locks.extend(locks.identity);
            return Ok(lun);
        }
        if self.reuses_names {
            release_name(self.state, &spec.path)?;
        }
        let created = CreatedImage::make(&spec, settings, self.state, &self.parents)?;
        self.load_new(settings, place, spec, &plan, created)
    }

    /// The rest of [`Self::commit`] for an image that was missing.
    pub(super) fn load_new(
        &mut self,
        settings: &LunSettings,
        place: &str,
        spec: LunSpec,
        plan: &Plan,
        mut created: Option<CreatedImage>,
    ) -> Result<StartingLun, PrepareError> {
        let load = || {
            self.seen.image(place, settings)?;
            let file = images::lock(&spec, |_| Ok::<_, ImageError>(()))?;
            // If another process has created the image meanwhile, the state is that image's.
            let mut spec = spec;
            if let Some(created) = &mut created {
                // A clone may have a parent, or begin with a header that a guest wrote.
                spec.format = Some(images::format_of_new(&spec)?.into());

                created.displace_earlier_disk()?;
            }
            self.load(settings, place, spec, plan, file)
        };
        match load() {
            Ok(lun) => Ok(StartingLun { created, ..lun }),
            Err(error) => Err(roll_back(created, error)),
        }
    }

    fn note_ignored_size(&mut self, lun: &StartingLun) {
        let found = lun.disk.geometry().size;
        if let Some(create) = lun.spec.create.filter(|create| create.size != found) {
            self.notes.push(format!(
                "{} exists already, with {found} bytes; the size of {} bytes applies only to a new image and was ignored",
                lun.spec.path.display(),
                create.size
            ));
        }
    }

    /// Loads the image, and only then creates missing state: an image that cannot be opened gets none.
    fn load(
        &mut self,
        settings: &LunSettings,
        place: &str,
        spec: LunSpec,
        plan: &Plan,
        file: Arc<HostFile>,
    ) -> Result<StartingLun, PrepareError> {
        let before = plan.stored.as_ref().and_then(|it| it.image.as_ref());
        let stamp = changed_blocks::stamp(&file);
        let OpenImage { format, disk, file } = images::open_admitted(
            &spec,
            file,
            before,
            &self.parents,
            &mut self.seen.dependents,
            settings.break_children,
        )?;
        let disk = Arc::new(
            SwappableDisk::new(disk)
                .physical_block(settings.physical_block)
                .volatile_cache(settings.volatile_cache),
        );
        let mut settle = || -> Result<_, PrepareError> {
            sector_size::check_physical(settings, disk.geometry())?;
            let random = getrandom::u64().map_err(PrepareError::Random)?.to_be_bytes();
            let state = if plan.shares_image {
                LunFolder::settle_further_reader(self.state, &spec.path, place, random)?
            } else {
                LunFolder::settle(self.state, &spec.path, images::access_of(&spec), random)?
            };
            // Only a new LUN adopts its device's sector size, and it is new only until its identity is stored.
            if before.is_none() && format == Format::Raw && file.is_device() {
                state.keep_sector_size(disk.geometry().logical_block)?;
            }
            Ok((self.reserve_identity(settings, place, plan, state.identity())?, state))
        };
        let (naa, state) = settle().inspect_err(|_| log_close(&spec.path, disk.close()))?;
        let mut identity_locks = Vec::new();
        if plan.stored.is_none() {
            identity_locks.extend(IdentityLock::take(Key::Lun(naa), false));
        }
        // A block device resolves to its node, which may differ from the path in the LUN's state.
        let path = spec.path.canonicalize().unwrap_or_else(|_| PathBuf::from(&state.identity().image));
        if !spec.read_only && !file.is_device() {
            mount_points::record(&path, self.state);
        }
        let spec = LunSpec { path, format: Some(format), ..spec };
        let settings = settings.clone();
        let parents = self.parents.clone();
        Ok(StartingLun {
            settings,
            spec,
            format,
            file,
            disk,
            created: None,
            naa,
            state,
            stamp,
            identity_locks,
            parents,
            location: self.state.clone(),
        })
    }

    /// Keeps the server's other LUNs from using this one's identifiers. Returns the designator that identifies
    /// it within the server.
    pub(super) fn reserve_identity(
        &mut self,
        settings: &LunSettings,
        place: &str,
        plan: &Plan,
        stored: &LunIdentity,
    ) -> Result<Naa, PrepareError> {
        let mut naa = stored.naa;
        if plan.shares_naa {
            let name = if plan.shares_image { place.into() } else { state_name(&settings.path) };
            let seed = u64::from_be_bytes(naa.to_bytes());
            naa = Naa::generate(XxHash64::oneshot(seed, name.as_os_str().as_encoded_bytes()).to_be_bytes());
        }
        self.seen.naa(place, naa)?;
        if plan.stored.as_ref().is_some_and(|it| it.original.is_some()) {
            self.seen.copies.insert(naa, state_name(&settings.path));
        }
        self.seen.identity(place, &settings.identity, Some(serial_of(settings, stored)))?;
        Ok(naa)
    }
}

/// Combines an open disk with its state. `naa` identifies the LUN within the server.
pub(super) fn prepared(
    settings: &LunSettings,
    image: LunImage,
    disk: Arc<SwappableDisk>,
    folder: LunFolder,
    naa: Naa,
) -> PreparedLun {
    disk.set_no_unmap(settings.no_unmap);
    let unit = unit_config(&disk, &folder, (naa, serial_of(settings, folder.identity())), settings.removable);
    let properties = Properties {
        device_type: settings.device_type,
        identity: settings.identity.clone(),
        write_through: settings.write_through,
        ..Properties::of(&unit.device)
    };
    PreparedLun {
        path: image.spec.path.clone().into(),
        format: image.format.into(),
        is_linked: settings.path.is_symlink().into(),
        read_only: settings.read_only.into(),
        image: Mutex::new(image),
        created: false,
        naa,
        identifiers: Mutex::default(),
        properties: Mutex::new(properties),
        disk,
        unit: Arc::new(unit),
        storage: Storage::Local,
        folder,
    }
}

pub(super) fn serial_of<'a>(settings: &'a LunSettings, stored: &'a LunIdentity) -> &'a str {
    settings.serial.as_ref().map_or(&stored.serial, Serial::as_str)
}

/// Removes the image that was `created` for a LUN that has failed with `error`.
fn roll_back(created: Option<CreatedImage>, error: PrepareError) -> PrepareError {
    // If the state directory is locked, another process serves the image. On some file systems, its lock on
    // the image itself is not visible.
    if !matches!(error, PrepareError::Store(StoreError::InUse { .. })) {
        created.iter().for_each(CreatedImage::remove);
    }
    error
}

impl StartingLun {
    pub(super) fn is_new_child(&self) -> bool {
        self.created.is_some() && self.disk.chain_depth() > 1
    }

    /// Closes the disk, and removes the image if it is new.
    pub(super) fn give_up(mut self) {
        log_close(&self.spec.path, self.disk.close());
        let created = self.created.take();
        drop(self);
        created.iter().for_each(CreatedImage::remove);
    }

    /// See [`Settled::begin`]. Rolls back on failure.
    pub(super) fn begin(mut self) -> Result<(PreparedLun, Option<CreatedImage>), PrepareError> {
        let created = self.created.take();
        let path = self.spec.path.clone();
        let disk = self.disk.clone();
        match self.finish(created.is_some()) {
            Ok(lun) => Ok((lun, created)),
            Err(error) => {
                log_close(&path, disk.close());
                drop(disk);
                Err(roll_back(created, error))
            }
        }
    }

    fn finish(self, created: bool) -> Result<PreparedLun, PrepareError> {
        let Self {
            settings,
            spec,
            format,
            file,
            disk,
            naa,
            mut state,
            stamp,
            identity_locks,
            parents,
            location,
            ..
        } = self;
        let path = spec.path.clone();
        state.image_changed = file.was_changed_elsewhere();
        if state.image_changed {
            tracing::info!(image = %path.display(), "the image has changed since it was last served; claims that are held will end");
        }
        let folder = state.begin()?;
        folder.hold(identity_locks);
        if !spec.read_only {
            file.note_replacement_if_unmarked(naa);
        }
        if file.was_replaced() {
            record_replacement(&file, &folder, spec.read_only)?;
        }
        file.acknowledge_changes();
        // The record is linked into `IMAGE.lunkeep`, which exists only now.
        dependents::record_chain(&file, disk.chain_depth(), format, &parents);
        if !spec.read_only && disk.chain_depth() > 1 && format.builtin().is_some() && !file.is_device() {
            space::keep_reserve(&path, true);
        }
        if format.takes_any_block_size() {
            folder.keep_sector_size(disk.geometry().logical_block)?;
        }
        if !spec.read_only {
            space::keep_state_reserve(&folder.current_path());
        }
        let image = LunImage { spec, format, file: Some(file) };
        let mut lun = PreparedLun { created, ..prepared(&settings, image, disk, folder, naa) };
        if settings.medium.is_none() {
            changed_blocks::resume(&lun, &parents, stamp)?;
        }
        lun.keep_image();
        medium::load_saved(&mut lun, &settings, &location, &parents);
        if settings.cache != Cache::default() {
            lun.set_cache(settings.cache)?;
        }
        Ok(lun)
    }
}

/// Does for the LUN's state what the command that replaced the content of `file` could not.
fn record_replacement(file: &HostFile, folder: &LunFolder, is_read_only: bool) -> Result<(), PrepareError> {
    let recorded = folder.replace_content();
    // A reader may have no state that it can write. It leaves the note for the next writable start.
    if is_read_only {
        return Ok(());
    }
    recorded?;
    let failed = |source| ImageError::from(HostFileError::Io { path: file.path().into(), source });
    Ok(file.acknowledge_replacement().map_err(failed)?)
}
