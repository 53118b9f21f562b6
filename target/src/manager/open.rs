//! Opens the LUNs that are added to a running server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun as WireLun;

use super::gateway::renames;
use super::model;
use super::refusal::ApiError;
use super::requests::lun_settings;
use super::state::Manager;
use crate::backend::file::{HostFileError, ParentFolders};
use crate::gateway::GatewayLun;
use crate::image::Disk as _;
use crate::settings::ceph;
use crate::settings::lun::{Effect, LunSettings};
use crate::settings::paths::{is_rbd, is_remote, real_name};
use crate::settings::portal_addresses;
use crate::settings::spec::LunAddress;
use crate::store::lun_folder::relocation::release_name;
use crate::tasks;
use crate::volume::error::{LunError, PrepareError};
use crate::volume::images::ImageError;
use crate::volume::lun::PreparedLun;
use crate::volume::open::PendingLun;
use crate::volume::open::rbd::{self, Export, Logins};

/// Timeout for opening an RBD LUN. Longer than the timeout for joining the LUN's gateway group, which gives a
/// more specific error.
const OPEN_TIMEOUT: Duration = Duration::from_secs(35);

impl Manager {
    /// Opens LUN `number` of `target`. It must not duplicate a served LUN, nor any of `others`, which are
    /// open but not yet served.
    pub(crate) async fn open(
        &self,
        (target, logins): (&IscsiName, &Logins),
        number: u16,
        new: &model::NewLun,
        others: &BTreeMap<u16, PendingLun>,
    ) -> Result<PendingLun, ApiError> {
        if number > WireLun::NUMBER_MAX {
            return Err(ApiError::malformed(format!("LUN numbers go from 0 to {}", WireLun::NUMBER_MAX)));
        }
        let image = lun_settings(new)?;
        // Unlike an old configuration, a request that creates an image means a new disk.
        if let Some(new) =
            image.as_ref().filter(|it| (it.size.is_some() || it.from.is_some()) && !is_remote(&it.path))
        {
            release_name(&self.state, &new.path)?;
        }
        let opened = match &image {
            Some(image) => self.open_image((target, logins), number, image.clone(), others).await?,
            None => self.open_same(new.same_as.as_deref().unwrap_or_default())?,
        };
        // Fail if a clone was requested but the destination RBD image already existed. The `ctl lun clone`
        // client cannot check this itself.
        if let Some(image) =
            image.as_ref().filter(|it| opened.lun().is_rbd() && it.from.is_some() && !opened.lun().created)
        {
            opened.give_up();
            return Err(ApiError::conflict(format!(
                "{} exists already; serve it without `from`, for example with `ctl lun add`",
                image.path.display()
            )));
        }
        let address = LunAddress { target: target.clone(), number };
        let image = image.map(|image| self.as_saved(opened.lun(), &image));
        self.configuration.additions().add_lun(&address, opened.lun(), image);
        Ok(opened)
    }

    /// Omits the options that create an image, so that a missing one is an error at the next start. A clone keeps
    /// `from` or gains it, since it needs that option to open its parent.
    fn as_saved(&self, lun: &PreparedLun, image: &LunSettings) -> LunSettings {
        let image = image.with_options(&LunSettings::default(), |option| option.effect == Effect::Create);
        if lun.is_rbd() || lun.disk.chain_depth() <= 1 {
            return LunSettings { from: None, from_format: None, ..image };
        }
        LunSettings { from: image.from.or_else(|| self.parents.golden_of(lun.image().file.clone())), ..image }
    }

    /// Looks up the LUN `same_as`, and checks that it can be exported again.
    pub(crate) fn open_same(&self, same_as: &str) -> Result<PendingLun, ApiError> {
        let named = self.inventory.named(same_as)?;
        if named.lun.is_rbd() {
            return Err(ApiError::conflict(ceph::no_same_as(named.name())));
        }
        Ok(PendingLun::Shared(named.lun))
    }

    /// Opens the image for LUN `number` of `target`.
    pub(crate) async fn open_image(
        &self,
        (target, logins): (&IscsiName, &Logins),
        number: u16,
        spec: LunSettings,
        others: &BTreeMap<u16, PendingLun>,
    ) -> Result<PendingLun, ApiError> {
        let mut served = self.inventory.served();
        let soon = others.iter().map(|(number, lun)| (format!("{target}/{number}"), lun.lun().clone()));
        served.extend(soon);
        self.open_unique_image((target, logins), number, spec, served).await
    }

    /// As [`Self::open_image`], but checks that the new LUN duplicates none of the LUNs in `served`.
    pub(crate) async fn open_unique_image(
        &self,
        (target, logins): (&IscsiName, &Logins),
        number: u16,
        spec: LunSettings,
        served: Vec<(String, Arc<PreparedLun>)>,
    ) -> Result<PendingLun, ApiError> {
        self.configuration.active().check_faults(&spec).map_err(ApiError::conflict)?;
        let place = LunAddress { target: target.clone(), number }.to_string();
        if is_rbd(&spec.path) {
            let export = Export {
                target: Some(target.clone()),
                number,
                logins: logins.clone(),
                predecessors: Vec::new(),
            };
            return self.open_rbd(spec, export, place, &served).await;
        }
        let (state, parents) = (self.state.clone(), self.parents.clone());
        let (leaving, fallback) = (self.leaving.clone(), self.fallback_state.clone());
        let opening = tasks::spawn_blocking(move || {
            leaving.refuse(&spec.path)?;
            let state = state.or_fallback(&spec.path, fallback.as_deref());
            let opened = PendingLun::open_image(&spec, &state, &parents, &place, &served);
            opened.map_err(|error| served_child(&error, &served, &parents).unwrap_or_else(|| error.into()))
        });
        opening.await?
    }

    /// Opens an RBD image to be served as the LUN `place`, and joins the image's gateway group.
    async fn open_rbd(
        &self,
        spec: LunSettings,
        export: Export,
        place: String,
        served: &[(String, Arc<PreparedLun>)],
    ) -> Result<PendingLun, ApiError> {
        if let Some((first, _)) = served.iter().find(|(_, lun)| lun.image().spec.path == spec.path) {
            return Err(ApiError::conflict(format!(
                "{} is given twice, as {first} and as {place}; an RBD image can back only one LUN",
                spec.path.display()
            )));
        }
        if let Some(golden) = &spec.from {
            renames::refuse_old_name(&self.inventory, golden).await?;
        }
        let in_force = self.configuration.active();
        ceph::needs_aptpl(&in_force.settings).map_err(ApiError::conflict)?;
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
fn served_child(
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
    Some(ApiError::conflict(format!(
        "{} is the parent of LUN {child}, so it cannot be written; add it read-only, or clone it",
        path.display()
    )))
}
