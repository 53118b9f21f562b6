//! The RBD-specific parts of administrative requests, such as growing and snapshotting a LUN.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;

use crate::backend::Backend;
use crate::backend::file::ParentFolders;
use crate::ceph::Image;
use crate::device::MediumChange;
use crate::gateway::{GatewayError, GatewayLun};
use crate::image::Disk as _;
use crate::manager::configuration::Configuration;
use crate::manager::inventory::{Inventory, Named};
use crate::manager::maintenance::Maintenance;
use crate::manager::model;
use crate::manager::refusal::ApiError;
use crate::settings::access::AccessRules;
use crate::settings::plan::Plan;
use crate::tasks;

use crate::volume::error::VolumeError;
use crate::volume::lun::{PreparedLun, gateway_of};

use crate::volume::open::rbd::Logins;

/// Timeout for a maintenance operation on an RBD image, since OSD requests have no timeout of their own.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for `confirm_reservations`. Long enough for an unresponsive gateway to be evicted.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a standby gateway waits for a LUN's owner to publish the new size after a resize.
const SIZE_TIMEOUT: Duration = Duration::from_secs(5);
impl Named {
    /// Fails if this is an RBD LUN. For commands that support only image files.
    pub(crate) fn refuse_rbd(&self, advice: &str) -> Result<(), ApiError> {
        let refusal = |_| Err(ApiError::conflict(format!("{} is an RBD LUN: {advice}", self.name())));
        gateway_of(&self.lun).map_or(Ok(()), refusal)
    }
}

/// Reverts those of `luns` that are RBD images and have the snapshot `name`, and returns their numbers.
pub(crate) async fn revert(
    maintenance: &Maintenance,
    luns: Vec<Named>,
    name: &str,
    may_be_partial: bool,
    force: bool,
) -> Result<Vec<u16>, ApiError> {
    let instance = |named: &Named| Some((named.number, gateway_of(&named.lun)?.instance()?));
    let mut instances: BTreeMap<_, _> = luns.iter().filter_map(instance).collect();
    let mut having = Vec::new();
    for named in luns.into_iter().filter(|named| gateway_of(&named.lun).is_some()) {
        let snapshots = maintain(named.lun.clone(), |lun| lun.maintain(Image::snapshots)).await?;
        if snapshots.iter().any(|it| it.name == name) {
            maintenance.inventory.server.may_replace_content(&named.target, named.number, force)?;
            having.push(named);
        }
    }
    if !having.is_empty() && !may_be_partial {
        return Err(ApiError::conflict(format!(
            "snapshot {name} is partial: it was not taken of all LUNs at one instant. Use --partial to revert only the LUNs that have it"
        )));
    }
    if let Some(first) = having.first() {
        // Refuse while any LUN of the target is not open, since that LUN may have the snapshot too.
        maintenance.inventory.unopened(&first.target).next().map_or(Ok(()), Err)?;
    }
    // If an earlier revert was interrupted, resume at the LUN where it stopped. The preceding LUNs are
    // already reverted, and may have received new writes.
    let is_interrupted =
        |named: &Named| gateway_of(&named.lun).and_then(GatewayLun::reverting).as_deref() == Some(name);
    let done = having.iter().position(is_interrupted).unwrap_or(0);
    let mut numbers = Vec::new();
    for named in having.into_iter().skip(done) {
        if let Err(mut refusal) =
            roll_back(maintenance, &named, instances.remove(&named.number), name, force).await
        {
            if !numbers.is_empty() {
                refusal.reason = format!("{}; LUNs {numbers:?} were reverted", refusal.reason);
            }
            return Err(refusal);
        }
        numbers.push(named.number);
    }
    Ok(numbers)
}

async fn roll_back(
    maintenance: &Maintenance,
    named: &Named,
    instance: Option<String>,
    name: &str,
    force: bool,
) -> Result<(), ApiError> {
    let (lun, snapshot) = (named.lun.clone(), name.to_owned());
    let taken = tasks::spawn_blocking(move || gateway_of(&lun).map_or(Ok(()), GatewayLun::take_over));
    taken.await?.map_err(|reason| {
        ApiError::conflict(format!("{} must move to this gateway for a revert: {reason}", named.name()))
    })?;
    let work = move |lun: &PreparedLun, _: &Arc<ParentFolders>| {
        gateway_of(lun).map_or(Ok(()), |lun| lun.revert(&snapshot, instance)).map_err(VolumeError::Reported)
    };
    let event = format!("reverted to snapshot {name}");
    let reverted = maintenance.change(named, MediumChange::Replaced { force }, &event, work).await;
    // Unprotect the RBD snapshots only after I/O has resumed, since unprotecting may wait for unrelated
    // pools.
    let release = |lun: &GatewayLun| lun.release_snapshots().map_err(|error| error.to_string());
    if let Err(ApiError { reason, .. }) = maintain(named.lun.clone(), release).await {
        tracing::warn!(lun = named.name(), reason, "snapshot {name} is still protected");
    }
    reverted
}

/// Rejects changes to a target's CHAP users, allowed initiators or LUN masks on a gateway without a
/// shared configuration (`group` is unset). Ceph would keep the old access rules, and the mismatch would
/// prevent this gateway from restarting.
pub(crate) fn check_group_logins(
    inventory: &Inventory,
    configuration: &Configuration,
    plan: &Plan,
    name: &IscsiName,
    access: &AccessRules,
) -> Result<(), ApiError> {
    let mut shared = inventory.luns();
    shared.retain(|(at, lun)| at.target == *name && gateway_of(lun).is_some());

    let ceph = &configuration.active().ceph;
    if shared.is_empty() || ceph.gateway.is_none() || ceph.group.is_some() {
        return Ok(());
    }
    let (old, new) = (inventory.logins(name)?, Logins::new(access));
    if !old.admits_the_same(&new) {
        return Err(ApiError::conflict(format!(
            "the CHAP users and allowed initiators of {name} must be equal on all gateways; to change them, set `group` on all gateways, or stop them"
        )));
    }
    match shared.iter().find(|(at, _)| plan.keeps(at) && old.masks(at.number) != new.masks(at.number)) {
        Some((at, _)) => Err(ApiError::conflict(format!(
            "the initiators that see LUN {at} must be equal on all gateways; to change them, set `group` on all gateways, or remove the LUN from them"
        ))),
        None => Ok(()),
    }
}

async fn maintain<T: Send + 'static>(
    lun: Arc<PreparedLun>,
    work: impl FnOnce(&GatewayLun) -> Result<T, String> + Send + 'static,
) -> Result<T, ApiError> {
    let working = tasks::spawn_blocking(move || {
        let gateway = gateway_of(&lun).ok_or_else(|| ApiError::failed("the LUN is not an RBD LUN"))?;
        work(gateway).map_err(ApiError::conflict)
    });
    let Ok(done) = tokio::time::timeout(MAINTENANCE_TIMEOUT, working).await else {
        return Err(ApiError::failed(format!("{}. The change may still be made", GatewayError::Timeout)));
    };
    done?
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
    let unfinished = gateway_of(&named.lun).and_then(GatewayLun::reverting);
    match unfinished.filter(|name| snapshot.is_none_or(|snapshot| snapshot == name)) {
        Some(name) => Err(ApiError::conflict(format!(
            "the revert of {} to snapshot {name} has not ended",
            named.name()
        ))),
        None => Ok(()),
    }
}

/// Grows a LUN that another gateway owns.
pub(crate) async fn grow_elsewhere(named: &Named, size: u64) -> Result<model::LunChanged, ApiError> {
    refuse_reverting(named, None)?;
    let resize = move |image: &Image| Ok(Backend::resize(image, size).wait());
    let resized = maintain(named.lun.clone(), move |lun| lun.modify(resize)).await?;
    resized.map_err(|error| ApiError::conflict(format!("{}: {error}", named.name())))?;
    // Wait until the owner publishes the new size, so that a later relative resize starts from it.
    let deadline = tokio::time::Instant::now() + SIZE_TIMEOUT;
    while named.changed().size < size && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(model::LunChanged { size, ..named.changed() })
}

/// Removes the snapshot `name` from those of `luns` that are RBD images and have it. Returns their numbers.
pub(crate) async fn delete_snapshot(luns: Vec<Named>, name: &str) -> Result<Vec<u16>, ApiError> {
    let mut numbers = Vec::new();
    for named in luns.into_iter().filter(|named| gateway_of(&named.lun).is_some()) {
        refuse_reverting(&named, Some(name))?;
        let name = name.to_owned();
        match maintain(named.lun, move |lun| lun.remove_snapshot(&name)).await {
            Ok(removed) => numbers.extend(removed.then_some(named.number)),
            Err(refusal) if numbers.is_empty() => return Err(refusal),
            Err(ApiError { reason, .. }) => {
                return Err(ApiError::failed(format!("{reason}; it was deleted from LUNs {numbers:?}")));
            }
        }
    }
    Ok(numbers)
}

/// Creates an RBD snapshot. The default name is the lowest unused number.
pub(crate) async fn snapshot(named: &Named, name: Option<String>) -> Result<model::Snapshot, ApiError> {
    let (lun, path) = (named.lun.clone(), named.lun.image().spec.path.clone());
    let is_invalid =
        |name: &&String| name.is_empty() || name.contains(['/', '@']) || name.contains(char::is_control);
    if let Some(name) = name.as_ref().filter(is_invalid) {
        return Err(ApiError::malformed(format!("{name:?} cannot be the name of an RBD snapshot")));
    }
    if lun.disk.geometry().read_only {
        return Err(ApiError::conflict(format!("{} is served read-only", path.display())));
    }
    refuse_reverting(named, None)?;
    let create = move |image: &Image| {
        let taken = image.snapshots()?;
        let is_free = |name: &String| taken.iter().all(|snapshot| snapshot.name != *name);
        let first_free = || (1..=taken.len() + 1).map(|number| number.to_string()).find(is_free);
        let name = name.or_else(first_free).unwrap_or_default();
        image.create_snapshot(&name).map(|()| name)
    };
    let name = maintain(lun, move |lun| lun.modify(create)).await?;
    let parent = format!("{}@{name}", path.display()).into();
    Ok(model::Snapshot { lun: named.name(), path, parent, children: Vec::new() })
}
