//! The RBD-specific parts of administrative requests, such as growing and snapshotting a LUN.

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;

use crate::backend::Backend;
use crate::backend::file::ParentFolders;
use crate::ceph::Image;
use crate::device::MediumChange;
use crate::gateway::{GatewayError, GatewayLun, MaintenanceError};
use crate::image::Disk as _;
use crate::manager::inventory::{Inventory, Named};
use crate::manager::maintenance::Maintenance;
use crate::manager::model;
use crate::manager::refusal::ApiError;
use crate::settings::access::AccessRules;
use crate::settings::plan::Plan;
use crate::tasks;

use crate::volume::lun::{PreparedLun, Storage};

use crate::manager::model::Mode;
use crate::refusal::{Code, Remedy};
use crate::settings::model::ServeSpec;
use crate::volume::open::rbd::Logins;

/// Timeout for a maintenance operation on an RBD image, since OSD requests have no timeout of their own.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for `confirm_reservations`. Long enough for an unresponsive gateway to be evicted.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

impl Named {
    /// Fails if this is an RBD LUN. For commands that support only image files.
    pub(crate) fn refuse_rbd(&self, advice: &str) -> Result<(), ApiError> {
        match self.lun.storage {
            Storage::Local => Ok(()),
            Storage::Rbd(_) => {
                Err(ApiError::conflict(Code::Unsupported, format!("{} is an RBD LUN: {advice}", self.name())))
            }
        }
    }
}

/// Those of `luns` that are RBD images.
fn rbd_luns(luns: Vec<Named>) -> impl Iterator<Item = (Named, Arc<GatewayLun>)> {
    luns.into_iter().filter_map(|named| match &named.lun.storage {
        Storage::Local => None,
        Storage::Rbd(gateway) => Some((named.clone(), gateway.clone())),
    })
}

/// Reverts those of `luns` that are RBD images and have the snapshot `name`, and returns their numbers.
pub(crate) async fn revert(
    maintenance: &Maintenance,
    luns: Vec<Named>,
    name: &str,
    partial: bool,
    force: bool,
    mode: Mode,
) -> Result<Vec<u16>, ApiError> {
    let luns = Vec::from_iter(rbd_luns(luns).map(|(named, gateway)| (named, gateway.instance(), gateway)));
    let mut having = Vec::new();
    for (named, instance, gateway) in luns {
        let snapshots = maintain(&gateway, |lun| lun.maintain(Image::snapshots)).await?;
        if snapshots.iter().any(|it| it.name == name) {
            maintenance.inventory.server.may_replace_content(&named.target, named.number, force)?;
            having.push((named, instance, gateway));
        }
    }
    if having.len() > 1 && !partial {
        return Err(partial_snapshot(name));
    }
    if let Some((first, ..)) = having.first() {
        // Refuse while any LUN of the target is not open, since that LUN may have the snapshot too.
        maintenance.inventory.refuse_unopened(Some(&first.target))?;
    }
    // If an earlier revert was interrupted, resume at the LUN where it stopped. The preceding LUNs are
    // already reverted, and may have received new writes.
    let done = having.iter().position(|(.., gateway)| gateway.reverting().as_deref() == Some(name));
    let mut numbers = Vec::new();
    for (named, instance, gateway) in having.into_iter().skip(done.unwrap_or(0)) {
        if !mode.dry_run
            && let Err(error) = roll_back_here(maintenance, (&named, &gateway), instance, name, force).await
        {
            return Err(if numbers.is_empty() {
                error
            } else {
                error.and(format_args!("LUNs {numbers:?} were reverted"))
            });
        }
        numbers.push(named.number);
    }
    Ok(numbers)
}

/// The refusal to revert to a snapshot that stands for no single instant.
pub(crate) fn partial_snapshot(name: &str) -> ApiError {
    ApiError::conflict(
        Code::PartialSnapshot,
        format!("snapshot {name} is partial: its LUNs got it at different times"),
    )
    .or(Remedy::field("choose one", "lun"))
    .or(Remedy::field("revert all", "partial"))
}

/// Reverts a LUN on this gateway. If another one owns it, moves it here for that time.
async fn roll_back_here(
    maintenance: &Maintenance,
    (named, gateway): (&Named, &Arc<GatewayLun>),
    instance: Option<String>,
    name: &str,
    force: bool,
) -> Result<(), ApiError> {
    let placement = gateway.placement_elsewhere();
    let reverted = async {
        if placement.is_some() {
            let lun = gateway.clone();
            tasks::spawn_blocking(move || lun.take_over()).await?.map_err(|reason| {
                ApiError::storage(format!(
                    "{} must move to this gateway for a revert: {reason}",
                    named.name()
                ))
            })?;
        }
        roll_back(maintenance, (named, gateway), instance, name, force).await
    };
    let reverted = reverted.await;
    let size = named.changed().size;
    let restore = move |lun: &GatewayLun| {
        let restored = placement.map_or(Ok(()), |placement| lun.restore_placement(placement));
        lun.wait_for_size(size);
        restored
    };
    if let Err(error) = maintain(gateway, restore).await {
        tracing::warn!(lun = named.name(), %error, "the LUN has not returned to its gateway");
    }
    reverted
}

async fn roll_back(
    maintenance: &Maintenance,
    (named, gateway): (&Named, &Arc<GatewayLun>),
    instance: Option<String>,
    name: &str,
    force: bool,
) -> Result<(), ApiError> {
    let lun = gateway.clone();
    let snapshot = name.to_owned();
    let work = move |_: &PreparedLun, _: &Arc<ParentFolders>| Ok(lun.revert(&snapshot, instance)?);
    let event = format!("reverted to snapshot {name}");
    let reverted = maintenance.change(named, MediumChange::Replaced { force }, &event, work).await;
    // Unprotect the RBD snapshots only after I/O has resumed, since unprotecting may wait for unrelated
    // pools.
    if let Err(error) = maintain(gateway, |lun| Ok(lun.release_snapshots()?)).await {
        tracing::warn!(lun = named.name(), %error, "snapshot {name} is still protected");
    }
    reverted
}

/// Rejects changes to a target's CHAP users, allowed initiators or LUN masks on a gateway without a
/// shared configuration (`group` is unset). Ceph would keep the old access rules, and the mismatch would
/// prevent this gateway from restarting.
pub(crate) fn check_group_logins(
    inventory: &Inventory,
    running: &ServeSpec,
    plan: &Plan,
    name: &IscsiName,
    access: &AccessRules,
) -> Result<(), ApiError> {
    if running.ceph.gateway.is_none() || running.ceph.group.is_some() {
        return Ok(());
    }
    let mut shared = inventory.luns();
    shared.retain(|(at, lun)| at.target == *name && lun.is_rbd());
    if shared.is_empty() {
        return Ok(());
    }
    let old = Logins::new(&running.access(Some(name)).unwrap_or_default());
    let new = Logins::new(access);
    if !old.admits_the_same(&new) {
        return Err(ApiError::invalid(format!(
            "the CHAP users and allowed initiators of {name} must be equal on all gateways; to change them, set `group` on all gateways, or stop them"
        )));
    }
    match shared.iter().find(|(at, _)| plan.keeps(at) && old.masks(at.number) != new.masks(at.number)) {
        Some((at, _)) => Err(ApiError::invalid(format!(
            "the initiators that see LUN {at} must be equal on all gateways; to change them, set `group` on all gateways, or remove the LUN from them"
        ))),
        None => Ok(()),
    }
}

pub(crate) async fn maintain<T: Send + 'static>(
    gateway: &Arc<GatewayLun>,
    work: impl FnOnce(&GatewayLun) -> Result<T, MaintenanceError> + Send + 'static,
) -> Result<T, ApiError> {
    let gateway = gateway.clone();
    let working = tasks::spawn_blocking(move || work(&gateway));
    let Ok(done) = tokio::time::timeout(MAINTENANCE_TIMEOUT, working).await else {
        return Err(ApiError::failed(format!("{}. The change may still be made", GatewayError::Timeout)));
    };
    done?.map_err(ApiError::storage)
}

/// Fails unless this gateway's copy of a LUN's reservations is up to date, and all gateways enforce the
/// latest change.
pub(crate) async fn confirm_reservations(named: Named) -> Result<(), ApiError> {
    let Some(confirmation) = named.lun.unit.reservations.ownership.confirmation() else { return Ok(()) };
    if tokio::time::timeout(CONFIRMATION_TIMEOUT, confirmation).await == Ok(true) {
        return Ok(());
    }
    Err(ApiError::failed(format!(
        "the reservations of LUN {} are not confirmed by all its gateways; see `ctl status`",
        named.name()
    )))
}

/// Fails if the LUN has an unfinished revert to `snapshot`. `None` matches any snapshot.
fn refuse_reverting(named: &Named, snapshot: Option<&str>) -> Result<(), ApiError> {
    let unfinished = named.lun.gateway().and_then(GatewayLun::reverting);
    match unfinished.filter(|name| snapshot.is_none_or(|snapshot| snapshot == name)) {
        Some(name) => Err(ApiError::conflict(
            Code::Busy,
            format!("the revert of {} to snapshot {name} has not ended", named.name()),
        )),
        None => Ok(()),
    }
}

/// Grows a LUN that another gateway owns.
pub(crate) async fn grow_elsewhere(
    named: &Named,
    gateway: &Arc<GatewayLun>,
    size: u64,
) -> Result<model::LunChanged, ApiError> {
    refuse_reverting(named, None)?;
    let resize = move |image: &Image| Ok(Backend::resize(image, size).wait());
    let resized = maintain(gateway, move |lun| lun.modify(resize)).await?;
    resized.map_err(|error| ApiError::storage(format!("{}: {error}", named.name())))?;
    grown(named, size).await
}

/// Waits until all gateways show a LUN's new `size`, so that a later relative resize through any starts from it.
pub(crate) async fn grown(named: &Named, size: u64) -> Result<model::LunChanged, ApiError> {
    let lun = named.lun.clone();
    tasks::spawn_blocking(move || lun.gateway().map(|gateway| gateway.wait_for_size(size))).await?;
    Ok(model::LunChanged { size, ..named.changed() })
}

/// Removes the snapshot `name` from those of `luns` that are RBD images and have it. Returns their numbers.
pub(crate) async fn delete_snapshot(luns: Vec<Named>, name: &str, mode: Mode) -> Result<Vec<u16>, ApiError> {
    let mut numbers = Vec::new();
    for (named, gateway) in rbd_luns(luns) {
        refuse_reverting(&named, Some(name))?;
        let name = name.to_owned();
        let remove = move |lun: &GatewayLun| {
            if mode.dry_run {
                return Ok(lun.maintain(Image::snapshots)?.iter().any(|snapshot| snapshot.name == name));
            }
            lun.remove_snapshot(&name)
        };
        match maintain(&gateway, remove).await {
            Ok(removed) => numbers.extend(removed.then_some(named.number)),
            Err(refusal) if numbers.is_empty() => return Err(refusal),
            Err(error) => {
                return Err(error.and(format_args!("it was deleted from LUNs {numbers:?}")).after_start());
            }
        }
    }
    Ok(numbers)
}

/// Creates an RBD snapshot, or only names it in a dry run. The default name is the lowest unused number.
pub(crate) async fn snapshot(
    named: &Named,
    gateway: &Arc<GatewayLun>,
    name: Option<String>,
    mode: Mode,
) -> Result<model::Snapshot, ApiError> {
    let path = named.lun.image().spec.path.clone();
    let is_invalid = |name: &&String| {
        name.trim().is_empty() || name.contains(['/', '@']) || name.contains(char::is_control)
    };
    if let Some(name) = name.as_ref().filter(is_invalid) {
        return Err(ApiError::malformed(format!("{name:?} cannot be the name of an RBD snapshot")));
    }
    if named.lun.disk.geometry().read_only {
        return Err(ApiError::conflict(Code::ReadOnly, format!("{} is served read-only", path.display())));
    }
    refuse_reverting(named, None)?;
    let taken = maintain(gateway, |lun| lun.maintain(Image::snapshots)).await?;
    let is_free = |name: &String| taken.iter().all(|snapshot| snapshot.name != *name);
    let name = name
        .or_else(|| (1..=taken.len() + 1).map(|number| number.to_string()).find(is_free))
        .unwrap_or_default();
    if !is_free(&name) {
        return Err(ApiError::conflict(Code::Exists, format!("{}@{name} exists already", path.display())));
    }
    if !mode.dry_run {
        let name = name.clone();
        maintain(gateway, move |lun| lun.modify(move |image: &Image| image.create_snapshot(&name))).await?;
    }
    let parent = format!("{}@{name}", path.display()).into();
    Ok(model::Snapshot { lun: named.name(), path, parent, children: Vec::new() })
}
