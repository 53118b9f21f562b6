//! The server's part of a backup: it freezes LUNs of all targets in one transaction, and deletes the snapshots
//! that a backup directory no longer needs.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::LUNS_MAX;
use super::group::{Member, transact};
use crate::backend::file::{HostEnvironment, ParentFolders, bounded, host_children};
use crate::device::MediumChange;
use crate::image::{BlockFile as _, Disk as _, DiskFormat, Environment as _, Format};
use crate::lun::health::State;
use crate::manager::changes::{Change, Scope};
use crate::manager::inventory::{Inventory, Named};
use crate::manager::maintenance::Maintenance;
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::server::ServerHandle;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::spec::LunAddress;
use crate::store::LunFolder;
use crate::store::snapshots::{Action, Catalog, backup_prefix, file_of, is_backup};
use crate::volume::backup::directory::random_tag;
use crate::volume::backup::manifest::is_name_character;
use crate::volume::backup::model::{BackupReleased, BackupRequest, Frozen, FrozenLun, Layer, SavedDisk};
use crate::volume::backup::{config, freeze};

use crate::volume::change::names::{check_unmodified, stale_name};
use crate::volume::change::snapshots::replace;
use crate::volume::lun::LunImage;
use crate::volume::open::recovery::settle;
use crate::volume::parallel::parallel_map;

/// How long a backup waits for other changes to its LUNs, such as a backup to another directory.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of characters of an image's name that are used in a backup's file names.
const NAME_LEN_MAX: usize = 100;

/// How a backup gets an unchanging, point-in-time image of a LUN.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Snapshot,
    Reflink,
    ReadOnly,
}

/// The whole targets and individual LUNs that a backup request includes or excludes.
struct Selection {
    only: Vec<Scope>,
    exclude: Vec<Scope>,
}

impl Selection {
    fn of(inventory: &Inventory, request: &BackupRequest) -> Result<Self, ApiError> {
        if !is_backup(&format!("{}00000000", backup_prefix(&request.series))) {
            return Err(ApiError::malformed("`series` must be eight hexadecimal digits"));
        }
        let scope = |text: &String| match inventory.failed_at(text) {
            Some(address) => Ok(Scope::Lun(address)),
            None if text.contains('/') || text.parse::<u16>().is_ok() => {
                Ok(Scope::Lun(inventory.named(text)?.address()))
            }
            None => inventory.target(Some(text)).map(Scope::Target),
        };
        let scopes = |texts: &[String]| texts.iter().map(scope).collect::<Result<_, ApiError>>();
        Ok(Self { only: scopes(&request.only)?, exclude: scopes(&request.exclude)? })
    }

    fn luns(&self, inventory: &Inventory) -> Vec<Named> {
        inventory.named_where(|at| self.has(at))
    }

    fn has(&self, lun: &LunAddress) -> bool {
        let covers =
            |scope: &Scope| *scope == Scope::Target(lun.target.clone()) || *scope == Scope::Lun(lun.clone());
        (self.only.is_empty() || self.only.iter().any(covers)) && !self.exclude.iter().any(covers)
    }
}

fn refused(lun: &LunAddress, reason: impl std::fmt::Display) -> ApiError {
    ApiError::conflict(format!(
        "LUN {lun} cannot be backed up: {reason}. No backup was made; leave the LUN out with `--exclude {lun}`"
    ))
}

/// Deduplicates `luns`, so that a logical unit exported by several targets appears once.
fn units(luns: &[Named]) -> Vec<Named> {
    let mut seen = BTreeSet::new();
    luns.iter().filter(|named| seen.insert(named.lun.naa)).cloned().collect()
}

impl Manager {
    /// Waits until no other change involves the LUNs that `find` returns, then begins a `Change` on those
    /// LUNs.
    async fn wait_for(&self, find: impl Fn() -> Vec<Named>) -> Result<(Vec<Named>, Change<'_>), ApiError> {
        let scopes = |luns: &[Named]| luns.iter().flat_map(Named::touched).collect::<Vec<_>>();
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        loop {
            let wanted = scopes(&find());
            match self.changes.begin(wanted.clone()) {
                Ok(change) => {
                    let luns = find();
                    if scopes(&luns) == wanted {
                        return Ok((luns, change));
                    }
                }
                Err(busy) => self.changes.wait_out(busy, deadline).await?,
            }
        }
    }

    pub(crate) async fn freeze_luns(&self, request: BackupRequest) -> Result<Frozen, ApiError> {
        let selection = Selection::of(&self.inventory, &request)?;
        let check = |luns: &[Named]| -> Result<Vec<(Named, Method)>, ApiError> {
            if let Some((at, lun)) = self.inventory.failed_luns().iter().find(|(at, _)| selection.has(at)) {
                return Err(refused(at, format_args!("it is not served: {}", lun.reason)));
            }
            let choose = |named: Named| match method(&self.inventory, &self.parents, &named) {
                Ok(method) => Ok((named, method)),
                Err(reason) => Err(refused(&named.address(), reason)),
            };
            units(luns).into_iter().map(choose).collect()
        };
        check(&selection.luns(&self.inventory))?;
        // First delete the snapshots left by killed backups, so that they cannot exhaust the chain depth
        // limit.
        self.release(&selection, &request).await;
        let (luns, _under_way) = self.wait_for(|| selection.luns(&self.inventory)).await?;
        let units = check(&luns)?;
        if units.is_empty() || units.len() > LUNS_MAX {
            return Err(ApiError::conflict(format!(
                "a backup has 1 to {LUNS_MAX} LUNs, and {} are selected",
                units.len()
            )));
        }
        let disks = describe(&units, &self.server)?;
        let spec =
            restorable(&self.inventory, self.configuration.current(), &luns, &units, &disks, &selection)?;
        let config = config::save(&spec)
            .map_err(|error| ApiError::conflict(format!("the configuration cannot be saved: {error}")))?;
        let tag = random_tag().map_err(ApiError::failed)?;
        let (name, created) = (backup_prefix(&request.series) + &tag, HostEnvironment.unix_time());
        let luns = freeze_units(&self.maintenance, &units, &name, created).await.and_then(|()| {
            let all = units.iter().zip(disks);
            all.map(|((named, method), disk)| frozen(&self.parents, named, *method, &name, disk)).collect()
        });
        let copies = units.iter().filter(|(_, method)| *method == Method::Reflink);
        let luns =
            luns.inspect_err(|_| copies.for_each(|(named, _)| freeze::remove_copies(&named.lun, &name)))?;
        let web =
            spec.web.map(|_| "the backup lacks [web], because the server does not keep its tokens".into());
        Ok(Frozen { created, config, luns, notes: Vec::from_iter(web) })
    }

    pub(crate) async fn release_backup(&self, request: BackupRequest) -> Result<BackupReleased, ApiError> {
        Ok(BackupReleased { notes: self.release(&Selection::of(&self.inventory, &request)?, &request).await })
    }

    /// Deletes the snapshots taken for the request's backup directory, except those in `request.keep`.
    /// Returns a note for each snapshot that could not be deleted.
    async fn release(&self, selection: &Selection, request: &BackupRequest) -> Vec<String> {
        let (prefix, mut notes) = (backup_prefix(&request.series), Vec::new());
        for named in units(&selection.luns(&self.inventory)) {
            match method(&self.inventory, &self.parents, &named) {
                Ok(Method::Snapshot) => {}
                Ok(Method::Reflink) => freeze::remove_copies(&named.lun, &prefix),
                Ok(Method::ReadOnly) | Err(_) => continue,
            }
            let entries = Catalog::load(&named.lun.path).ok().flatten().unwrap_or_default().snapshots;
            let is_spent = |name: &String| {
                name.starts_with(&prefix)
                    && is_backup(name)
                    && !request.keep.contains(&format!("{}/{name}", named.lun.naa))
            };
            // Delete the newest snapshot first, because a snapshot on a side branch must be deleted before
            // its parent.
            for name in entries.into_iter().rev().map(|entry| entry.name).filter(is_spent) {
                if let Err(ApiError { reason, .. }) = self.delete_spent(&named, &name).await {
                    notes.push(format!(
                        "snapshot {name} was not deleted, so the next backup tries again: {reason}"
                    ));
                }
            }
        }
        notes
    }

    async fn delete_spent(&self, named: &Named, name: &str) -> Result<(), ApiError> {
        let (_, change) = self.wait_for(|| vec![named.clone()]).await?;
        self.delete_own_snapshot(self.inventory.still(named.clone())?, &change, name).await
    }
}

/// Chooses how to freeze a LUN for a backup, or explains why it cannot be frozen. Blocks for a bounded
/// time.
fn method(inventory: &Inventory, parents: &Arc<ParentFolders>, named: &Named) -> Result<Method, String> {
    let LunImage { spec, format, file } = named.lun.image().clone();
    let health = inventory.health_of(named).map_err(|refusal| refusal.reason)?.report();
    if named.lun.is_rbd() {
        return Err("it is an RBD image, which is backed up in Ceph".into());
    }
    if health.state >= State::Stalled {
        return Err(format!("it is {}: {}", health.state.label(), health.reason));
    }
    if format == DiskFormat::Nbd {
        return Err("it is an export of another NBD server, which cannot be kept from changing".into());
    }
    let file = file.ok_or("its image is closed")?;
    if spec.path != named.lun.path {
        return Err("it has an inserted medium".into());
    }
    bounded::call(&spec.path, bounded::ping).map_err(|error| error.to_string())?;
    // Check that the paths still refer to the open files. Skip writable VHD and VHDX images: their
    // snapshots are verified by UUID instead, and a merge may be renaming the files.
    if spec.read_only || (format != Format::Vhd && format != Format::Vhdx) {
        let (lun, parents) = (named.lun.clone(), parents.clone());
        let stale = bounded::call(&spec.path, move |_| {
            check_unmodified(&lun, &parents).map(|()| stale_name(&lun, &parents))
        });
        if let Some(name) = stale.flatten().map_err(|error| error.to_string())? {
            return Err(format!("{} no longer leads to the file that it reads", name.display()));
        }
    }
    let geometry = named.lun.disk.geometry();
    // Refuse images that only QEMU can read, because the `backup` command reads the frozen file without
    // QEMU.
    match format.known() {
        None => Err(format!("it is a {format} image, which only QEMU reads")),
        Some(Format::Qcow2) if geometry.logical_block != 512 => {
            Err("it is a qcow2 image with 4096-byte blocks, which only QEMU reads".into())
        }
        _ if geometry.read_only => Ok(Method::ReadOnly),
        _ if file.is_device() => Err("it is a writable block device".into()),
        Some(Format::Vhd | Format::Vhdx) => Ok(Method::Snapshot),
        Some(_) => match bounded::call(&spec.path, freeze::probe).flatten() {
            Ok(()) => Ok(Method::Reflink),
            Err(error) => Err(format!(
                "it is a {format} image, which has no snapshots, and no reflink copy can be made next to it ({error}). \
                 `image convert` makes it a VHDX while it is not served"
            )),
        },
    }
}

async fn freeze_units(
    maintenance: &Maintenance,
    units: &[(Named, Method)],
    name: &str,
    created: u64,
) -> Result<(), ApiError> {
    let (mut members, mut copies) = (Vec::new(), Vec::new());
    for (named, method) in units {
        match method {
            Method::ReadOnly => {}
            Method::Reflink => copies.push((named.clone(), freeze::copy_of(&named.lun, name))),
            Method::Snapshot => {
                settle(&named.lun.path)?;
                let member = Member::load(named.clone(), &maintenance.parents)?;
                member.may_snapshot(name).map_err(|reason| refused(&named.address(), reason))?;
                members.push(member);
            }
        }
    }
    // Flush first, so that no LUN has its I/O paused while another LUN writes back a large cache.
    parallel_map(units.iter().map(|(named, _)| &named.lun).collect(), |lun| drop(lun.disk.flush()));
    let action = Action::Create { name: name.into(), luns: members.len(), created };
    let (event, work) = (format!("frozen for {name}"), std::iter::repeat(replace::create));
    transact(maintenance, &members, copies, action, MediumChange::Same, &event, work).await
}

fn frozen(
    parents: &ParentFolders,
    named: &Named,
    method: Method,
    name: &str,
    disk: SavedDisk,
) -> Result<FrozenLun, ApiError> {
    let (lun, format) = (&named.lun, named.lun.image().format);
    let files = lun.files(parents);
    let path = match method {
        Method::Snapshot => file_of(&lun.path, name),
        Method::Reflink => freeze::copy_of(lun, name),
        Method::ReadOnly => lun.path.clone(),
    };
    let failed = |error: std::io::Error| ApiError::failed(format!("{}: {error}", path.display()));
    let inode = match files.first() {
        // Take the inode from the open file, because the path may refer to a different file by now.
        Some(file) if method == Method::ReadOnly => file.key().map(|key| key.inode),
        _ => path.metadata().map(|found| found.ino()),
    };
    let identity = format.builtin().filter(|_| method == Method::Snapshot);
    let identity = identity.map(|format| host_children::identity_at(&path, format));
    let identity = identity.transpose().map_err(failed)?;
    Ok(FrozenLun {
        disk,
        format: format.name().into(),
        inode: inode.map_err(failed)?,
        parents: files.iter().skip(1).map(|file| file.path().into()).collect(),
        layer: identity.map(|id| Layer { snapshot: name.into(), identity: id.to_string() }),
        temporary: method == Method::Reflink,
        path,
    })
}

/// Builds the server configuration to store in a backup: the active settings, with each LUN's path
/// replaced by that of its restored image.
fn restorable(
    inventory: &Inventory,
    mut spec: ServeSpec,
    luns: &[Named],
    units: &[(Named, Method)],
    disks: &[SavedDisk],
    selection: &Selection,
) -> Result<ServeSpec, ApiError> {
    inventory.copy_settings(&mut spec);
    spec.targets.retain(|target| {
        let Some(name) = target.name.clone() else { return false };
        // Test whether the whole target is selected by looking up a number that no LUN can have.
        let is_whole = selection.has(&LunAddress { target: name.clone(), number: u16::MAX });
        is_whole || luns.iter().any(|named| named.target == name)
    });
    for ((origin, _), disk) in units.iter().zip(disks) {
        let (lun, properties) = (&origin.lun, origin.lun.properties());

        let serial = Some(properties.serial).filter(|serial| *serial != disk.state.serial);
        let image = LunSettings {
            read_only: lun.disk.geometry().read_only,
            removable: properties.removable,
            device_type: properties.device_type,
            serial: serial.map(|serial| serial.parse()).transpose().map_err(ApiError::failed)?,
            identity: properties.identity,
            write_through: properties.write_through,
            cache: lun.cache(),

            ..LunSettings::of(PathBuf::from(format!("{}.vhdx", disk.name)))
        };
        for export in luns.iter().filter(|named| named.lun.naa == lun.naa) {
            spec.put_lun(&export.address(), Some(LunSource::SameAs(origin.address())));
        }
        let image = inventory.with_limits(&origin.address(), image)?;
        spec.put_lun(&origin.address(), Some(LunSource::Image(image)));
    }
    Ok(spec)
}

/// Reads the state of each LUN, and gives each LUN a name that is unique even on a case-insensitive file
/// system.
fn describe(units: &[(Named, Method)], server: &ServerHandle) -> Result<Vec<SavedDisk>, ApiError> {
    let mut taken = BTreeSet::new();
    let disk = |(named, _): &(Named, Method)| {
        let (lun, geometry) = (&named.lun, named.lun.disk.geometry());
        let stem = lun.path.file_stem().unwrap_or_default().to_string_lossy();
        let stem: String = stem
            .chars()
            .take(NAME_LEN_MAX)
            .map(|own| if is_name_character(own) { own } else { '_' })
            .collect();
        let mut names =
            std::iter::once(stem.clone()).chain((2..=LUNS_MAX + 1).map(|count| format!("{stem}-{count}")));
        Ok(SavedDisk {
            name: names.find(|name| taken.insert(name.to_lowercase())).unwrap_or_default(),
            lun: named.name(),
            size: geometry.size,
            logical_block: geometry.logical_block,
            physical_block: geometry.physical_block,
            fenceable: !geometry.read_only
                || server.may_fence(&lun.naa.to_bytes())
                || LunFolder::registered_in(lun.folder.path()).is_some(),
            state: lun.folder.save().map_err(|reason| refused(&named.address(), reason))?,
            state_directory: lun.folder.path().into(),
        })
    };
    units.iter().map(disk).collect()
}
