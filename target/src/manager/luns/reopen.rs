//! `ctl lun reopen`: closes the image of a failed LUN and opens its path again. Sessions and reservations
//! stay.

use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{Advice, fadvise};

use crate::backend::file::{HostFile, ParentFolders};
use crate::device::{DeviceType, MediumChange};
use crate::image::{Access, BlockFile, Disk, DiskFormat, Format, chain};
use crate::lun::health::{Block, Health, State};
use crate::manager::change::{Origin, Proposal};
use crate::manager::health;
use crate::manager::locks::Scope;
use crate::manager::model::{ForceLun, LunChanged, Mode, Outcome, Preview};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::{Code, Explain, Refusal, Remedy};
use crate::settings::paths::is_remote;
use crate::settings::paths::real_name;
use crate::settings::spec::LunAddress;
use crate::settings::spec::LunSpec;
use crate::tasks;
use crate::volume::change::names::{SameFile, stale_name};
use crate::volume::change::online;
use crate::volume::create::child::refuse_changed_parent;
use crate::volume::error::{VolumeError, at};
use crate::volume::images::{self, OpenImage};
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::open::probe;
use crate::volume::open::recovery::settle;
use crate::volume::open::{Context, admit_medium, nbd};
use crate::volume::rules::dependents::Dependents;

/// How long I/O in flight is given to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a LUN is not reopened.
#[derive(Debug)]
enum ReopenError {
    Missing(PathBuf),
    /// The name of a device, and the node that it led to.
    OtherDevice(PathBuf, PathBuf),
    NeedsForce(Objection),
    Volume(VolumeError),
}

impl From<VolumeError> for ReopenError {
    fn from(error: VolumeError) -> Self {
        Self::Volume(error)
    }
}

impl Explain for ReopenError {
    fn explain(&self) -> Refusal {
        match self {
            Self::Missing(path) => {
                Refusal::new(Code::ImageMissing, format!("{} does not exist", path.display()))
                    .advise("move it back")
                    .advise("put an image there")
                    .or(Remedy::rescue(path))
            }
            Self::OtherDevice(name, node) => Refusal::new(
                Code::ImageReplaced,
                format!("{} no longer leads to {}", name.display(), node.display()),
            )
            .advise("remove the LUN and add it again"),
            Self::NeedsForce(objection) => {
                let code = match objection {
                    Objection::OtherFile(_) => Code::OnlyCopy,
                    Objection::Overwritten { .. } => Code::ImageReplaced,
                    Objection::Healthy => Code::NotFailed,
                };
                Refusal::new(code, objection)
                    .or(Remedy::force("unmount it on all initiators, and reopen it anyway"))
            }
            Self::Volume(error) => error.explain(),
        }
    }
}

/// A reason to refuse a reopen, which `--force` overrides.
#[derive(Debug, thiserror::Error)]
enum Objection {
    #[error("{} is another file now, and reopening drops the one that initiators wrote to", .0.display())]
    OtherFile(PathBuf),
    #[error(
        "{finding}, so it no longer holds what initiators wrote. A file that was copied over a writable \
         image may have received writes for the old one, so copy it again first"
    )]
    Overwritten { finding: String },
    #[error("the LUN has not failed")]
    Healthy,
}

impl Manager {
    pub(crate) async fn reopen_lun(
        &self,
        request: ForceLun,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        if let Some(address) = self.inventory.failed_at(&request.lun) {
            return self.open_failed(&address, mode).await;
        }
        let (named, _lock) = self.begin(&request.lun)?;
        named.refuse_rbd("it reconnects by itself when Ceph is available again")?;
        let health = self.inventory.health_of(&named)?;
        let planning = {
            let lun = named.lun.clone();
            let parents = self.parents.clone();
            let health = health.clone();
            let context = self.context(&lun.path);
            tasks::spawn_blocking(move || plan(&lun, context, &parents, &health, request.force, mode))
        };
        let refused = |refusal: Refusal| named.refused(refusal.about(named.name()));
        let plan = planning.await?.map_err(|error| refused(error.explain()))?;
        if let Some(size) = plan.size {
            self.server.check_resize(&named.target, named.number, size).map_err(refused)?;
        }
        if mode.dry_run {
            let effect = if plan.replaces_content { "reopened, with other content" } else { "reopened" };
            return Ok(Preview::of_disks(&self.inventory, [&named], effect).into());
        }
        let replaces_content = plan.replaces_content;
        let (server, target, number) = (self.server.clone(), named.target.clone(), named.number);
        let is_content_lost = plan.other.is_some() || plan.is_damaged;
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
            plan.run(lun, parents, &health, |writes_lost| {
                if writes_lost {
                    server.lose_writes(&target, number, is_content_lost);
                }
                server.reopened(&target, number);
            })
        };
        // Report the medium as replaced, since its content may differ from what initiators have cached. Set
        // `force` to proceed despite a reservation, which a LUN used by a cluster always has.
        let change = MediumChange::Replaced { force: true };
        self.maintenance
            .change_as(&named, change, replaces_content, "image reopened", Box::new(work))
            .await?;
        Ok(Outcome::Done(named.changed()))
    }

    /// Serves a configured LUN that could not be opened before.
    pub(in crate::manager) async fn open_failed(
        &self,
        address: &LunAddress,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        if let Some(image) =
            self.configuration.running().image(address).filter(|image| !is_remote(&image.path))
        {
            probe::check(image).map_err(|error| ApiError::conflict(Code::NoResponse, error))?;
        }
        let lock = self.locks.begin(vec![Scope::Lun(address.clone())])?;
        let proposal = Proposal { origin: Origin::Retry(address), ..Proposal::new(&|_| {}, mode) };
        match self.change(lock, proposal).await {
            Ok(Outcome::Done(_)) => Ok(Outcome::Done(self.inventory.at(address)?.changed())),
            Ok(Outcome::DryRun(preview)) => Ok(Outcome::DryRun(preview)),
            Err(error) => {
                if let Some(failed) = self.inventory.failed().get_mut(address).filter(|_| !mode.dry_run) {
                    failed.refusal = error.refusal.clone();
                }
                Err(error)
            }
        }
    }
}

struct Plan {
    spec: LunSpec,
    context: Context,
    /// The new file at the image's path, if the image was replaced. It is opened before the old file is
    /// closed, so that a failure leaves the old file readable.
    other: Option<OpenImage>,
    /// The size that the LUN will have, where that is known.
    size: Option<u64>,
    /// Whether to treat the LUN's content as replaced. False only if the reopened file is known to be the
    /// same image as before.
    replaces_content: bool,
    /// Whether another process has overwritten the image.
    is_damaged: bool,
}

/// Plans the reopen, running every check that is possible while the old image is still open.
fn plan(
    lun: &PreparedLun,
    context: Context,
    parents: &Arc<ParentFolders>,
    health: &Health,
    force: bool,
    mode: Mode,
) -> Result<Plan, ReopenError> {
    let LunImage { spec, format, file } = lun.image().clone();
    // Keep the current block size, since initiators cannot handle a change.
    let spec = LunSpec { logical_block: Some(lun.disk.geometry().logical_block), ..spec };
    let path = &spec.path;
    // Check the NBD backend directly too, since the health monitor may not have seen its failure yet.
    let has_failed = health.report().state == State::Failed
        || lun.disk.with_nbd(|it| it.is_poisoned() || it.failure().is_some()) == Some(true);
    if format == DiskFormat::Nbd {
        if !has_failed && !force {
            return Err(ReopenError::NeedsForce(Objection::Healthy));
        }
        // Treat the content as replaced, since the NBD server may now export a different disk.
        return Ok(Plan {
            spec,
            context,
            other: None,
            size: None,
            replaces_content: true,
            is_damaged: false,
        });
    }
    // If a device has returned under another node, its former node may be another disk.
    let name = Path::new(&lun.folder.identity().image);
    let is_renumbered = || name.canonicalize().map_or(file.is_none(), |node| node != real_name(path));
    if !spec.read_only && *path == *lun.path && name != path && is_renumbered() {
        return Err(ReopenError::OtherDevice(name.into(), path.clone()));
    }
    // Check extents and backing files here. Unlike VHD and VHDX parents they have no identifier, so reopening
    // would not detect that they were replaced.
    let has_identity = format == Format::Vhd || format == Format::Vhdx;
    let backing = lun.files(parents).into_iter().skip(1).filter(|_| !has_identity);
    let others: Vec<_> = backing.chain(lun.extents()).collect();
    for path in [&**path].into_iter().chain(others.iter().map(|file| file.path())) {
        if !path.try_exists().map_err(at(path))? {
            return Err(ReopenError::Missing(path.into()));
        }
    }
    let replaced = if has_identity { None } else { stale_name(lun, parents) };
    // Finish any interrupted snapshot operation first. Otherwise recovery at the next start could replace
    // this file, losing the writes made after the reopen.
    settle(path).map_err(VolumeError::from)?;
    let is_other = file.as_ref().is_some_and(|file| !file.is_at(path));
    let damage = health::damage(lun, parents, health);
    let objection = if is_other {
        Some(Objection::OtherFile(path.clone()))
    } else if let Some(replaced) = &replaced {
        Some(Objection::OtherFile(replaced.clone()))
    } else if let Some(finding) = damage.clone() {
        Some(Objection::Overwritten { finding })
    } else {
        (!has_failed).then_some(Objection::Healthy)
    };
    // Nobody has written to the medium of a CD-ROM.
    let applies = |it: &Objection| spec.device_type != DeviceType::Cd || matches!(it, Objection::Healthy);
    if let Some(objection) = objection.filter(|it| !force && applies(it)) {
        return Err(ReopenError::NeedsForce(objection));
    }
    admit_medium(lun, &spec, &context)?;
    // Opening the other file for writing may change it.
    if is_other && mode.dry_run {
        online::may_insert(lun, parents, spec.clone(), &context)?;
        return Ok(Plan {
            spec,
            context,
            other: None,
            size: None,
            replaces_content: true,
            is_damaged: damage.is_some(),
        });
    }
    if is_other {
        let file = images::lock(&spec, |_| admit_medium(lun, &spec, &context))?;
        let other = images::open_admitted(&spec, file, None, parents, &mut Dependents::default(), false);
        let other = other.map_err(VolumeError::from)?;
        return Ok(Plan {
            size: Some(other.disk.geometry().size),
            other: Some(other),
            spec,
            context,
            replaces_content: true,
            is_damaged: damage.is_some(),
        });
    }
    let replaces_content = file.is_none() || replaced.is_some() || damage.is_some();
    // A raw LUN covers its whole file or device, which may have been enlarged.
    let len = File::open(&spec.path).and_then(|mut file| file.seek(SeekFrom::End(0))).ok();
    let block = u64::from(lun.disk.geometry().logical_block);
    let size = len.filter(|_| format == Format::Raw).map(|len| len - len % block);
    // Check that all parents can be opened before closing the disk: a deleted parent is readable only while
    // the disk stays open.
    if let Some((file, format)) = file.zip(format.builtin()).filter(|_| lun.disk.chain_depth() > 1) {
        let lineage = parents.lineage(&file).map_err(at(path))?;
        let content: Arc<dyn BlockFile> = file.clone();
        let (ancestors, broken) = chain::ancestors(format, &content, &lineage);
        if let Some(error) = broken {
            return Err(at(path)(error).into());
        }
        // The served disk must stay linked to the parents that it has open.
        let lineage = parents.separate().lineage(&file).map_err(at(path))?;
        refuse_changed_parent(format, content, &ancestors, &lineage).map_err(at(path))?;
    }
    Ok(Plan { spec, context, other: None, size, replaces_content, is_damaged: damage.is_some() })
}

impl Plan {
    /// Reopens the image. Before any request reaches the new disk, calls `reopened` with `true` if unflushed
    /// writes were lost and `false` otherwise.
    fn run(
        self,
        lun: &PreparedLun,
        parents: &Arc<ParentFolders>,
        health: &Health,
        reopened: impl FnOnce(bool),
    ) -> Result<(), VolumeError> {
        let Self { spec, context, other, is_damaged, .. } = self;
        let work = |old: Option<Arc<dyn Disk>>| {
            let is_overwritten = health.finding().block == Block::Everything;
            let is_flushed = !is_overwritten && old.as_ref().is_some_and(|old| old.flush().is_ok());
            let same = match other.is_none().then(|| SameFile::of(lun)).transpose() {
                Ok(same) => same,
                Err(error) => return (old, Err(error)),
            };
            if old.is_some() && (is_damaged || !is_flushed) {
                lun.disk.abandon();
            }
            if old.is_some_and(|old| is_flushed && old.close().is_ok()) {
                lun.disk.set_closed_cleanly();
            }
            // An earlier attempt may have closed the disk, and then failed to open it.
            let is_clean = lun.disk.is_closed_cleanly();
            let file = lun.image().file.take();
            if let Some(file) = file.as_ref().filter(|_| !is_clean) {
                // Discard the sidecar file, since its metadata may point at data that never reached the disk.
                file.drop_companion();
            }
            let was_closed = file.is_none();
            online::release(file.filter(|_| other.is_none()));
            let writes_lost = !spec.read_only && (!is_clean || other.is_some());
            let open = || {
                let file = images::lock(&spec, |file| {
                    same.iter().try_for_each(|same| same.check(file))?;
                    admit_medium(lun, &spec, &context)
                })?;
                open_uncached(&spec, file, was_closed, parents)
            };
            let opened = match other {
                None if *lun.format == DiskFormat::Nbd => {
                    nbd::connect(&spec, &lun.folder.current_path()).map_err(VolumeError::from)
                }
                _ => other.map_or_else(open, Ok).map(|OpenImage { format, disk, file }| {
                    let spec = lun.image().spec.clone();
                    lun.set_image(LunImage { spec, format, file: Some(file) });
                    disk
                }),
            };
            match opened {
                Ok(disk) => {
                    reopened(writes_lost);
                    (Some(disk), Ok(()))
                }
                Err(error) => (None, Err(VolumeError::StillFailed(Box::new(error)))),
            }
        };
        let replaced = lun.disk.replace(DRAIN_TIMEOUT, work);
        if replaced.is_ok() || lun.image().file.is_none() {
            lun.keep_image();
        }
        Ok(replaced?)
    }
}

/// Opens the image, first dropping its page cache if it is writable. After a failed writeback Linux keeps the
/// pages cached and marks them clean, so they would be read back as if they were durable.
fn open_uncached(
    spec: &LunSpec,
    file: Arc<HostFile>,
    was_closed: bool,
    parents: &Arc<ParentFolders>,
) -> Result<OpenImage, VolumeError> {
    let access = images::access_of(spec);
    if let Some(descriptor) = file.descriptor().upgrade().filter(|_| access == Access::ReadWrite) {
        // Only clean pages are dropped. The sync also proves that the storage works again.
        let dropped = file.sync_data().and_then(|()| Ok(fadvise(&*descriptor, 0, None, Advice::DontNeed)?));
        dropped.map_err(at(&spec.path))?;
    }
    // An image that an earlier attempt has left unlocked may have children by now.
    if was_closed {
        images::admit(spec, &file, &mut Dependents::default(), false)?;
    }
    let image = images::open_file(spec, file, access, parents)?;
    images::verify(&image, parents)?;
    Ok(image)
}
