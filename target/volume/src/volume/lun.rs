//! LUNs and targets with open disks.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use lunkeep_common::name::IscsiName;
use parking_lot::{Mutex, MutexGuard};

use super::create::created::CreatedImage;
use super::error::{CloseError, VolumeError};
use super::images::ImageError;
use super::rules::backing;
use super::rules::index;
use super::{error, formats};
use crate::backend::SwappableDisk;
use crate::backend::file::host_file::mark;
use crate::backend::file::{HostFile, HostFileError, ParentFolders};
use crate::backend::nbd::NbdBackend;
use crate::device::Properties;
#[cfg(feature = "cli")]
use crate::gateway::GatewayLun;
use crate::image::{self, Disk as _, DiskFormat, Format};
use crate::refusal::Refusal;
use crate::server::config::{PortalGroups, Redirect, UnitConfig};
use crate::settings::access::AccessRules;
use crate::settings::io::Cache;
use crate::settings::login::LoginKeys;
use crate::settings::lun::LunSettings;
use crate::settings::model::TargetSpec;
use crate::settings::paths::{absolute, is_rbd};
use crate::settings::spec::{LunAddress, LunSpec, Serial};
use crate::store::latest::Latest;
use crate::store::lun_folder::{beside, is_same};
use crate::store::{LunFolder, Naa, PortNumbers, stat};
use crate::topology::target::LunConfig;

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
    /// The images that were missing.
    pub(super) created: Vec<CreatedImage>,
}

impl Prepared {
    /// Like [`Self::close`], for a start that has failed. Also removes the images that it has created.
    #[must_use]
    pub fn give_up(self) -> Vec<(PathBuf, CloseError)> {
        let unclosed = self.close();
        drop(self.targets);
        self.created.iter().rev().for_each(CreatedImage::remove);
        unclosed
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

/// A target with open disks, and the settings that are in force.
#[derive(Clone, Debug)]
pub struct PreparedTarget {
    /// Its name, configured or stored.
    pub name: IscsiName,
    pub alias: Option<String>,
    /// Its logical units, by number. Targets that export the same unit hold the same `Arc`.
    pub luns: BTreeMap<u16, Arc<PreparedLun>>,
    pub access: AccessRules,
    pub login: LoginKeys,
    pub portal_groups: PortalGroups,
    pub redirect: Option<Redirect>,
}

impl PreparedTarget {
    /// Creates a target that has no LUNs yet.
    pub fn new(name: IscsiName, spec: TargetSpec) -> Self {
        let TargetSpec { alias, access, login, portal_groups, redirect, .. } = spec;
        Self { name, alias, luns: BTreeMap::new(), access, login, portal_groups, redirect }
    }

    /// The target's settings, without its LUNs.
    pub fn spec(&self) -> TargetSpec {
        let Self { name, alias, access, login, portal_groups, redirect, .. } = self.clone();
        TargetSpec { name: Some(name), alias, luns: BTreeMap::new(), access, login, portal_groups, redirect }
    }
}

/// A logical unit with its open disk.
#[derive(Debug)]
pub struct PreparedLun {
    /// The canonical path of the LUN's own image. A rename or a conversion changes it, but inserting another
    /// medium does not.
    pub path: Latest<PathBuf>,
    /// Its format.
    pub format: Latest<DiskFormat>,
    /// The currently loaded image.
    pub image: Mutex<LunImage>,
    /// Whether the image was created when this LUN was opened.
    pub created: bool,
    /// Whether the LUN's `path` option was a symbolic link when it was opened.
    pub is_linked: AtomicBool,
    /// The stored NAA designator. It identifies the LUN within the server, even if initiators see a different
    /// designator.
    pub naa: Naa,
    pub properties: Mutex<Properties>,
    /// The cache of [`Self::has_identifier`].
    pub identifiers: Mutex<Option<Vec<String>>>,
    /// The LUN's `read_only` option, which applies to every medium.
    pub read_only: AtomicBool,
    /// The disk, which can be exchanged while it is served.
    pub disk: Arc<SwappableDisk>,
    /// The logical unit's configuration, as passed to the server.
    pub unit: Arc<UnitConfig>,
    pub storage: Storage,
    /// The state directory, held open.
    pub folder: LunFolder,
}

/// Where a LUN keeps its identity and reservations.
#[derive(Debug)]
pub enum Storage {
    /// In its state directory: the LUN is a file, a block device or an NBD export.
    Local,
    /// In Ceph: the LUN is an RBD image, and this server is one of its gateways.
    #[cfg(feature = "cli")]
    Rbd(Arc<GatewayLun>),
}

/// A loaded image, and how it was opened. `F` is [`Format`] for an image that a built-in driver reads.
#[derive(Clone, Debug)]
pub struct LunImage<F = DiskFormat> {
    /// Its options, with an absolute path.
    pub spec: LunSpec,
    /// Its format.
    pub format: F,
    /// Its file, locked while this lives. `None`: it is closed, or is not a file.
    pub file: Option<Arc<HostFile>>,
}

impl LunImage {
    /// Whether I/O would use outdated metadata after another process has overwritten the file.
    pub(super) fn has_cached_metadata(&self) -> bool {
        self.file.is_some() && self.format != Format::Raw
    }

    /// Returns the image with its built-in `Format`, for a command that changes its files. Fails if QEMU or
    /// an NBD server does the image's I/O.
    pub fn builtin(&self) -> Result<LunImage<Format>, VolumeError> {
        let Self { spec, format, file } = self;
        let refusal = || VolumeError::OtherDriver { path: spec.path.clone(), format: *format };
        Ok(LunImage { spec: spec.clone(), format: format.builtin().ok_or_else(refusal)?, file: file.clone() })
    }
}

impl PreparedLun {
    pub const fn is_rbd(&self) -> bool {
        !matches!(self.storage, Storage::Local)
    }

    /// This server's membership among the gateways of an RBD LUN.
    #[cfg(feature = "cli")]
    pub fn gateway(&self) -> Option<&GatewayLun> {
        match &self.storage {
            Storage::Local => None,
            Storage::Rbd(gateway) => Some(gateway),
        }
    }

    /// Takes the mutex that guards the currently loaded image.
    pub fn image(&self) -> MutexGuard<'_, LunImage> {
        self.image.lock()
    }

    pub fn properties(&self) -> Properties {
        self.properties.lock().clone()
    }

    pub fn set_properties(&self, properties: Properties) {
        *self.properties.lock() = properties;
        *self.identifiers.lock() = None;
    }

    /// Whether `what` describes one of the identifiers that no other LUN may have.
    pub(super) fn has_identifier(&self, what: &str) -> bool {
        let mut cache = self.identifiers.lock();
        let all = cache.get_or_insert_with(|| {
            let Properties { identity, serial, .. } = self.properties();
            [identity.unique(Some(&serial)), vec![describe(self.naa)]].concat()
        });
        all.iter().any(|own| own == what)
    }

    /// See [`LunSettings::may_share_image`].
    pub fn may_share_image(&self) -> bool {
        let has_naa = self.properties().identity.naa.is_some();
        let image = self.image();
        has_naa && image.format == Format::Raw && image.spec.read_only
    }

    /// The block size that initiators see.
    pub fn logical_block(&self) -> u32 {
        self.properties().device_type.logical_block().unwrap_or_else(|| self.disk.geometry().logical_block)
    }

    /// The properties that this LUN would have with `settings`.
    pub fn properties_by(&self, settings: &LunSettings) -> Properties {
        let serial = settings.serial.as_ref().map_or(&*self.folder.identity().serial, Serial::as_str);
        Properties {
            device_type: settings.device_type,
            identity: settings.identity.clone(),
            serial: serial.into(),
            removable: settings.removable,
            write_through: settings.write_through,
            starts_empty: false,
        }
    }

    /// The configuration with which the server exports this logical unit as LUN `number`.
    pub fn config(&self, number: u16) -> LunConfig {
        LunConfig { number, unit: self.unit.clone(), properties: Some(self.properties()) }
    }

    /// The NAA designator that initiators see.
    pub fn reported_naa(&self) -> String {
        self.properties().identity.naa.as_ref().map_or_else(|| self.naa.to_string(), ToString::to_string)
    }

    /// The open files of the image and its parents, the nearest first. Does not block.
    pub fn files(&self, parents: &ParentFolders) -> Vec<Arc<HostFile>> {
        let file = self.image().file.clone();
        file.map(|file| parents.files.chain(&file, self.disk.chain_depth())).unwrap_or_default()
    }

    /// Device and inode of the current image, unless it is closed.
    pub(super) fn key(&self) -> Option<(u64, u64)> {
        // Release the lock before the system call, which may hang.
        let file = self.image().file.clone();
        file.and_then(|file| file.key().ok()).map(|key| (key.device, key.inode))
    }

    /// Replaces the current image. The old file is closed outside the lock, since its file system may hang.
    pub fn set_image(&self, image: LunImage) {
        let before = std::mem::replace(&mut *self.image(), image);
        drop(before);
    }

    /// Records the image's backing files, name, format, inode and length for the next start. For an inserted
    /// medium, records only the backing files. Call after resizing or replacing the image. A failure is only
    /// logged, since the format can be detected from the content.
    pub fn keep_image(&self) {
        let image = self.image().clone();
        let own = image.file.iter().map(|file| (image.spec.path.clone(), file.clone()));
        let extents = self.extents().into_iter().map(|file| (file.path().to_owned(), file));
        self.disk.ejected.set_files(own.chain(extents).collect(), image.has_cached_metadata());
        if let Err(error) = self.keep_backing(&image) {
            tracing::warn!(image = %image.spec.path.display(), %error, "cannot record the backing files");
        }
        let Some(file) = image.file else { return };
        if !image.spec.read_only && self.is_own_image(&image.spec) {
            set_mark(&file, &self.folder);
        }
        if image.spec.path != *self.path {
            return;
        }
        let kept = match image.format.known() {
            Some(format) => formats::record(format, &file)
                .map_err(error::at(&self.path))
                .and_then(|served| Ok(self.folder.keep_image(&served)?)),
            // Do not record a format that only QEMU reads. Detecting it again is safe, because initiators
            // cannot overwrite its signature.
            None => self.folder.forget_image().map_err(VolumeError::from),
        };
        if let Err(error) = kept {
            tracing::warn!(image = %self.path.display(), %error, "the next start may require an explicit format");
        }
    }

    /// Whether `spec` names the LUN's own image rather than an inserted medium. After a move, the file is
    /// recognised by its mark. Blocks.
    pub(super) fn is_own_image(&self, spec: &LunSpec) -> bool {
        let naa = self.folder.identity().naa;
        let is_marked =
            || mark::read(&spec.path).is_ok_and(|it| it.is_some_and(|it| it.naa == naa && !it.is_copy));
        // Snapshots have the mark too, but are read-only.
        spec.path == *self.path || !spec.read_only && !self.path.exists() && is_marked()
    }

    /// Records the backing files of `image`, if it is a writable qcow2 image.
    fn keep_backing(&self, image: &LunImage) -> io::Result<()> {
        let is_overlay = image.format.known() == Some(Format::Qcow2) && !image.spec.read_only;
        let Some(file) = image.file.as_ref().filter(|_| is_overlay) else { return Ok(()) };
        let below = self.disk.with_nbd(|it| it.backing().to_vec()).unwrap_or_default();
        backing::record(&[vec![file.clone()], below].concat())
    }

    /// Records the LUN's number in `target`, and returns a warning if the number has changed. A failure is
    /// only logged.
    pub fn keep_number(&self, target: &IscsiName, number: u16) -> Option<String> {
        let (kept, image) = (self.folder.keep_number(target.as_str(), number), self.path.display());
        let before = kept.inspect_err(|error| tracing::warn!(%image, %error, "cannot record the LUN number"));
        Some(format!(
            "{image} was LUN {} of {target} and is LUN {number} now; initiators that still know the old numbers \
             must remove those disks before they log in",
            before.ok()??
        ))
    }

    pub fn cache(&self) -> Cache {
        if self.disk.is_direct_io() || self.is_rbd() { Cache::None } else { Cache::Writeback }
    }

    /// Switches the cache mode. Blocks until the running requests have completed. An RBD LUN is never cached.
    pub fn set_cache(&self, cache: Cache) -> Result<(), ImageError> {
        if self.is_rbd() {
            return Ok(());
        }
        self.disk.set_direct_io(cache == Cache::None).map_err(|error| {
            let source = io::Error::other(format!("cannot use cache={}: {error}", cache.name()));
            HostFileError::Io { path: self.image().spec.path.clone(), source }.into()
        })
    }

    /// Closes the disk and unlocks the image.
    ///
    /// # Errors
    /// Fails if the disk cannot be closed, or a writable image was replaced or deleted while it was served.
    pub fn close(&self) -> Result<(), CloseError> {
        let is_lost = |file: &Arc<HostFile>| {
            !file.is_at(file.path()) && (file.path().exists() || file.current_path().is_none())
        };
        let has_lost_extent = !self.disk.geometry().read_only && self.extents().iter().any(is_lost);
        let closed = self.disk.close();
        if let Some(record) = self.unit.reservations.store.attachments() {
            record.close(closed.is_ok() && !self.disk.is_abandoned());
        }
        #[cfg(feature = "cli")]
        self.gateway().into_iter().for_each(GatewayLun::leave);
        let (file, path) = {
            let mut image = self.image();
            (image.file.take(), image.spec.path.clone())
        };
        if let Some(file) = file.filter(|file| !file.is_at(&path) && !self.disk.geometry().read_only) {
            // Storage that has failed hides the file too.
            if stat::metadata(&path).is_err() {
                return Ok(closed?);
            }
            let Some(moved) = file.current_path() else { return Err(CloseError::Gone) };
            tracing::warn!(
                "{} was moved to {} with its data; move it back, or serve it from there",
                path.display(),
                moved.display()
            );
            // Report an error if another file is now at the path, because the next start would serve that
            // file instead.
            if path.exists() {
                return Err(CloseError::Gone);
            }
        }
        if has_lost_extent { Err(CloseError::Gone) } else { Ok(closed?) }
    }

    /// Those of its files that exist only while they are open, because they were deleted. Blocks.
    pub fn deleted_files(&self, parents: &ParentFolders) -> Vec<PathBuf> {
        let files = self.files(parents).into_iter().chain(self.extents());
        files.filter(|file| file.is_deleted()).map(|file| file.path().to_owned()).collect()
    }

    /// Records the checksum of a VHD's parent. This writes to the image while I/O continues.
    pub(super) fn complete_fingerprint(&self) -> Result<(), VolumeError> {
        let _change = self.disk.ejected.begin_change()?;
        Ok(image::vhd::complete_fingerprint(&*self.disk)?)
    }

    /// The extents of its VMDK image. Does not block.
    pub fn extents(&self) -> Vec<Arc<HostFile>> {
        self.disk.with_nbd(NbdBackend::extents).unwrap_or_default()
    }
}

/// A designator as error messages name it.
pub(super) fn describe(naa: Naa) -> String {
    format!("NAA designator {naa}")
}

/// Marks the disk `file` as that of the LUN whose state is `folder`.
pub(super) fn set_mark(file: &HostFile, folder: &LunFolder) {
    let identity = folder.identity();
    let image = identity.image.as_ref();
    let is_elsewhere = !is_same(folder.path(), &beside(image));
    file.set_mark(identity.naa, image, is_elsewhere);
    if is_elsewhere {
        index::record(folder);
    }
}

#[cfg(feature = "cli")]
pub fn gateway_of(lun: &PreparedLun) -> Option<&GatewayLun> {
    lun.gateway()
}

/// An optional LUN that could not be opened.
#[derive(Clone, Debug)]
pub struct FailedLun {
    pub path: PathBuf,
    pub read_only: bool,
    pub refusal: Refusal,
}

impl FailedLun {
    pub fn new(lun: &LunSettings, refusal: Refusal) -> Self {
        let path = if is_rbd(&lun.path) { lun.path.clone() } else { absolute(&lun.path) };
        Self { path, read_only: lun.read_only, refusal }
    }
}

pub type FailedLuns = BTreeMap<LunAddress, FailedLun>;
