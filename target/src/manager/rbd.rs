//! The changes that work differently on RBD LUNs.

use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;

use super::model;
use super::refusal::Refusal;
use super::state::{Manager, Named};
use crate::ceph::Image;
use crate::gateway::GatewayError;
use crate::image::Disk as _;
use crate::settings::addresses;
use crate::settings::ceph;
use crate::settings::model::TargetSpec;
use crate::settings::plan::Plan;
use crate::settings::spec::LunSpec;
use crate::volume::error::PrepareError;
use crate::volume::lun::{PreparedLun, gateway_of};
use crate::volume::prepare::OpenLun;
use crate::volume::rbd::{self, Export, Logins};

/// Calls to OSDs have no timeout of their own.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

impl Named {
    /// Refuses a command that works on files only.
    pub(crate) fn refuse_rbd(&self, advice: &str) -> Result<(), Refusal> {
        let refusal = |_| Err(Refusal::conflict(format!("{} is an RBD LUN: {advice}", self.name())));
        gateway_of(&self.lun).map_or(Ok(()), refusal)
    }
}

impl Manager {
    /// Joins the group of an RBD image that is to be served at `place`.
    pub(crate) async fn open_rbd(
        &self,
        spec: LunSpec,
        export: Export,
        place: String,
        served: &[(String, Arc<PreparedLun>)],
    ) -> Result<OpenLun, Refusal> {
        if let Some((first, _)) = served.iter().find(|(_, lun)| lun.path == spec.path) {
            return Err(
                PrepareError::SameImage { path: spec.path, first: first.clone(), second: place }.into()
            );
        }
        let in_force = self.configuration.active();
        ceph::needs_aptpl(&in_force.settings).map_err(Refusal::conflict)?;
        let (ceph, bound) = (self.configuration.active().ceph.clone(), self.portals.clone());
        let (state, leaving) = (self.state.clone(), self.leaving.clone());
        let opening = tokio::task::spawn_blocking(move || {
            leaving.refuse(&spec.path)?;
            let lun = rbd::open(&spec, export, &ceph, &state)?;
            let interfaces = addresses::of_host();
            let portals = in_force.portals.iter().zip(bound);
            let reachable = portals.flat_map(|(portal, bound)| {
                addresses::reachable(bound, portal.announce.as_ref(), &interfaces)
            });
            if let Some(gateway) = gateway_of(&lun) {
                gateway.set_portals(reachable.collect());
            }
            Ok(OpenLun::New(Arc::new(lun), None))
        });
        opening.await.map_err(|error| Refusal::failed(error.to_string()))?
    }

    /// Rejects changes to the CHAP users, initiators or LUN masks of a target shared with other gateways. The
    /// group would still record the old ones, and refuse this gateway at its next start.
    pub(crate) fn check_group_logins(
        &self,
        plan: &Plan,
        name: &IscsiName,
        spec: &TargetSpec,
    ) -> Result<(), Refusal> {
        let mut shared = self.inventoried();
        shared.retain(|(at, lun)| at.target == *name && gateway_of(lun).is_some());
        if shared.is_empty() || self.configuration.active().ceph.gateway.is_none() {
            return Ok(());
        }
        let (old, new) = (self.logins(name)?, Logins::new(&spec.authentication, &spec.access));
        if !old.admits_the_same(&new) {
            return Err(Refusal::conflict(format!(
                "the CHAP users and allowed initiators of {name} must be equal on all gateways; to change them, stop all gateways first"
            )));
        }
        match shared.iter().find(|(at, _)| plan.keeps(at) && old.masks(at.number) != new.masks(at.number)) {
            Some((at, _)) => Err(Refusal::conflict(format!(
                "the initiators that see LUN {at} must be equal on all gateways; to change them, remove the LUN from all gateways first"
            ))),
            None => Ok(()),
        }
    }
}

/// Creates an RBD snapshot, by default under the first free number.
pub(crate) async fn snapshot(named: &Named, name: Option<String>) -> Result<model::Snapshot, Refusal> {
    let (lun, path) = (named.lun.clone(), named.lun.path.clone());
    let is_invalid =
        |name: &&String| name.is_empty() || name.contains(['/', '@']) || name.contains(char::is_control);
    if let Some(name) = name.as_ref().filter(is_invalid) {
        return Err(Refusal::malformed(format!("{name:?} cannot be the name of an RBD snapshot")));
    }
    if lun.disk.geometry().read_only {
        return Err(Refusal::conflict(format!("{} is served read-only", path.display())));
    }
    let create = |image: &Image| {
        let taken = image.snapshots()?;
        let is_free = |name: &String| taken.iter().all(|snapshot| snapshot.name != *name);
        let first_free = || (1..=taken.len() + 1).map(|number| number.to_string()).find(is_free);
        let name = name.or_else(first_free).unwrap_or_default();
        image.create_snapshot(&name).map(|()| name)
    };
    let creating = tokio::task::spawn_blocking(move || {
        lun.disk.flush().map_err(|error| Refusal::failed(error.to_string()))?;
        let gateway = gateway_of(&lun).ok_or_else(|| Refusal::failed("the LUN is not an RBD LUN"))?;
        gateway.with_image(create).map_err(Refusal::conflict)
    });
    let Ok(created) = tokio::time::timeout(SNAPSHOT_TIMEOUT, creating).await else {
        return Err(Refusal::failed(format!("{}. The snapshot may still be created", GatewayError::Timeout)));
    };
    let name = created.map_err(|error| Refusal::failed(error.to_string()))??;
    let parent = format!("{}@{name}", path.display()).into();
    Ok(model::Snapshot { lun: named.name(), path, parent, children: Vec::new() })
}
