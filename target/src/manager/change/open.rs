//! Opens the LUNs that a change adds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;

use super::{Change, Origin};
use crate::backend::file::{HostFileError, ParentFolders};
use crate::gateway::GatewayLun;
use crate::image::Disk as _;
use crate::manager::gateway::renames;
use crate::manager::inventory::{DiskFacts, Disks};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::{Code, Explain as _, Remedy};
use crate::settings::lun::{Effect, LunSettings};
use crate::settings::model::LunSource;
use crate::settings::paths::{is_rbd, real_name};
use crate::settings::spec::LunAddress;
use crate::settings::{ceph, portal_addresses};
use crate::tasks;
use crate::volume::error::{LunError, PrepareError};
use crate::volume::images::ImageError;
use crate::volume::lun::{FailedLun, FailedLuns, PreparedLun};
use crate::volume::open::duplicates::Seen;
use crate::volume::open::rbd::{self, Export, Logins};
use crate::volume::open::{Opener, PendingLun};

/// Timeout for opening an RBD LUN. Longer than the timeout for joining the LUN's gateway group, which gives a
/// more specific error.
const OPEN_TIMEOUT: Duration = Duration::from_secs(35);

/// LUNs that are open and not served yet. Dropping this closes them, and removes the images that were created.
#[derive(Default)]
pub(super) struct Opened(pub(super) BTreeMap<LunAddress, PendingLun>);

impl Drop for Opened {
    fn drop(&mut self) {
        // A clone goes before a golden image that was created for it.
        for lun in std::mem::take(&mut self.0).into_values().rev() {
            lun.give_up();
        }
    }
}

impl Change<'_> {
    /// Unlike an old configuration, a request that creates an image means a new disk.
    pub(super) const fn reuses_names(&self) -> bool {
        matches!(self.proposal.origin, Origin::Request(_))
    }

    /// Opens the new images, except those that a LUN still has which the change removes.
    pub(super) async fn open(&mut self) -> Result<Opened, ApiError> {
        if self.old.single_path != self.wanted.single_path {
            self.manager.history.record_all(&self.wanted).await?;
        }
        if self.plan.added_images().next().is_none() {
            return Ok(Opened::default());
        }
        let mut images: Vec<_> =
            self.plan.added_images().map(|(lun, image)| (lun.clone(), image.clone())).collect();
        if !self.plan.removed_luns.is_empty() || !self.plan.removed_targets.is_empty() {
            let uses = self.uses_of_new_images(&mut Vec::new()).await?;
            images.retain(|(lun, _)| matches!(uses.get(lun), Some(None)));
        }
        for (lun, image) in &mut images {
            image.optional = self.may_fail(lun, image);
        }
        let served = self.manager.inventory.served_where(|lun| self.plan.keeps(lun));
        let (opened, failed) = self.open_images(images, served).await?;
        self.leave_out(failed);
        if let Origin::Request(_) = self.proposal.origin {
            self.settle_entries(&opened)?;
        }
        Ok(opened)
    }

    /// Opens `images`, which must duplicate none of the `served` LUNs. Also returns the optional ones that have failed.
    pub(super) async fn open_images(
        &self,
        images: Vec<(LunAddress, LunSettings)>,
        served: Vec<(String, Arc<PreparedLun>)>,
    ) -> Result<(Opened, FailedLuns), ApiError> {
        let (remote, local): (Vec<_>, Vec<_>) =
            images.into_iter().partition(|(_, image)| is_rbd(&image.path));
        let (mut opened, mut failed) = self.open_local(local, served).await?;
        for (lun, image) in remote {
            let logins = Logins::new(&self.wanted.access(Some(&lun.target)).unwrap_or_default());
            match self.manager.open_rbd(&lun, image.clone(), logins).await {
                Ok(pending) => drop(opened.0.insert(lun, pending)),
                Err(error) if image.optional => {
                    drop(failed.insert(lun, FailedLun::new(&image, error.refusal)))
                }
                Err(error) => return Err(error),
            }
        }
        self.check_opened_numbers(&opened).await?;
        Ok((opened, failed))
    }

    async fn open_local(
        &self,
        images: Vec<(LunAddress, LunSettings)>,
        served: Vec<(String, Arc<PreparedLun>)>,
    ) -> Result<(Opened, FailedLuns), ApiError> {
        // Only `tgtd` chooses the state by the image, and it adds one LUN at a time.
        let Some((_, first)) = images.first() else { return Ok(Default::default()) };
        let state = self.manager.context(&first.path).state;
        let parents = self.manager.parents.clone();
        let leaving = self.manager.leaving.clone();
        let reuses_names = self.reuses_names();
        let open = move || {
            images.iter().try_for_each(|(_, image)| leaving.refuse(&image.path))?;
            let mut failed = FailedLuns::new();
            let mut tolerate = |index: usize, error: LunError| match &images[index] {
                (lun, image) if image.optional => {
                    failed.insert(lun.clone(), FailedLun::new(image, error.explain()));
                    Ok(())
                }
                _ => Err(error),
            };
            let named: Vec<_> = images.iter().map(|(lun, image)| (lun.to_string(), image)).collect();
            let mut opener =
                Opener::new(&state, &parents, Seen::of(served.clone())).reusing_names(reuses_names);
            let opened = opener.open_all(&named, &mut tolerate);
            let opened = opened
                .map_err(|error| served_child(&error, &served, &parents).unwrap_or_else(|| error.into()))?;
            let opened = opened.into_iter().map(|(index, lun)| (images[index].0.clone(), lun));
            Ok((Opened(opened.collect()), failed))
        };
        tasks::spawn_blocking(open).await?
    }

    /// Repeats the check of LUN numbers, now that the disks are known for certain.
    async fn check_opened_numbers(&self, opened: &Opened) -> Result<(), ApiError> {
        let numbers = &self.manager.numbers;
        let mut targets: BTreeMap<&IscsiName, Disks> = BTreeMap::new();
        for (lun, pending) in &opened.0 {
            match self.proposal.origin {
                Origin::Retry(_) => numbers.check_configured(lun, DiskFacts::of(pending.lun())).await?,
                _ if self.proposal.force => {}
                _ => drop(
                    targets.entry(&lun.target).or_default().insert(lun.number, DiskFacts::of(pending.lun())),
                ),
            }
        }
        for (target, disks) in targets {
            let access = self.plan.settings_of(target).map(|settings| &settings.access);
            numbers
                .check_reuse(target, access, &disks, true)
                .await
                .map_err(|error| self.with_number_advice(error))?;
        }
        Ok(())
    }

    /// Gives the LUNs of a request the entries with which they are kept.
    fn settle_entries(&mut self, opened: &Opened) -> Result<(), ApiError> {
        for (address, pending) in &opened.0 {
            let Some(LunSource::Image(image)) = self.plan.added_luns.get_mut(address) else { continue };
            let lun = pending.lun();
            // A client cannot see whether the RBD image that it wants as a clone exists.
            if lun.is_rbd() && image.from.is_some() && !lun.created {
                let exists =
                    ApiError::conflict(Code::Exists, format!("{} exists already", image.path.display()));
                return Err(
                    exists.or(Remedy::control("serve it", &["lun", "add", &image.path.to_string_lossy()]))
                );
            }
            let mut entry = lasting_entry(image);
            // A differencing disk needs `from` to open its parent.
            if !lun.is_rbd() && lun.disk.chain_depth() > 1 {
                entry.from =
                    image.from.clone().or_else(|| self.manager.parents.golden_of(lun.image().file.clone()));
                entry.from_format = image.from_format;
            }
            *image = entry.clone();
            self.wanted.put_lun(address, Some(LunSource::Image(entry)));
        }
        Ok(())
    }
}

/// `image` without the options that create it, so that a missing one is an error at the next start.
pub(super) fn lasting_entry(image: &LunSettings) -> LunSettings {
    let image = image.with_options(&LunSettings::default(), |option| option.effect == Effect::Create);
    LunSettings { from: None, from_format: None, ..image }
}

impl Manager {
    /// Looks up the LUN `origin`, and checks that it can be exported again.
    pub(super) fn open_same(&self, origin: &LunAddress) -> Result<PendingLun, ApiError> {
        let named = self.inventory.at(origin)?;
        if named.lun.is_rbd() {
            return Err(ApiError::conflict(Code::Unsupported, ceph::no_same_as(origin)));
        }
        Ok(PendingLun::Shared(named.lun))
    }

    /// Opens an RBD image to be served as the LUN `place`, and joins the image's gateway group.
    async fn open_rbd(
        &self,
        place: &LunAddress,
        spec: LunSettings,
        logins: Logins,
    ) -> Result<PendingLun, ApiError> {
        if let Some(golden) = &spec.from {
            renames::refuse_old_name(&self.inventory, golden).await?;
        }
        let export = Export {
            target: Some(place.target.clone()),
            number: place.number,
            logins,
            predecessors: Vec::new(),
        };
        let in_force = self.configuration.running();
        ceph::needs_aptpl(&in_force.settings).map_err(ApiError::invalid)?;
        let (bound, served) = (self.portals.clone(), self.inventory.luns());
        let (state, leaving) = (self.state.clone(), self.leaving.clone());
        let opening = tasks::spawn_blocking(move || {
            leaving.refuse(&spec.path)?;
            let lun = rbd::open(&spec, export, &in_force.ceph, &state)?;
            let interfaces = portal_addresses::of_host();
            let portals = in_force.portals.iter().zip(bound);
            let reachable = portals.flat_map(|(portal, bound)| {
                portal_addresses::reachable(bound, portal.announce.as_ref(), &interfaces)
            });
            if let Some(gateway) = lun.gateway() {
                gateway.set_portals(reachable.collect());
                let others = served.iter().filter_map(|(_, lun)| lun.gateway());
                GatewayLun::inherit_drain(&Vec::from_iter(others.chain([gateway])));
            }
            Ok(PendingLun::New(Arc::new(lun), None))
        });
        // Time out, because a hung open would block later changes to the group's configuration. A LUN that
        // opens after the timeout is closed again.
        let Ok(opened) = tokio::time::timeout(OPEN_TIMEOUT, opening).await else {
            return Err(ApiError::failed(format!("{place}: Ceph or the state directory does not respond")));
        };
        opened?
    }
}

/// Explains an `error` that is due to the lock of a served LUN on its parent.
pub(super) fn served_child(
    error: &LunError,
    served: &[(String, Arc<PreparedLun>)],
    parents: &ParentFolders,
) -> Option<ApiError> {
    let LunError::Failed(PrepareError::Image(ImageError::File(HostFileError::InUse { path, .. }))) = error
    else {
        return None;
    };
    let real = real_name(path);
    let is_child = |lun: &PreparedLun| lun.files(parents).iter().skip(1).any(|file| file.path() == real);
    let (child, _) = served.iter().find(|(_, lun)| is_child(lun))?;
    let cause = format!("{} is the parent of LUN {child}, so it cannot be written", path.display());
    Some(ApiError::conflict(Code::HasDependents, cause).advise("add it read-only").advise("clone it"))
}
