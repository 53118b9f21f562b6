//! Opens the LUNs that are added to a running server.

use std::collections::BTreeMap;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun as WireLun;

use super::model;
use super::refusal::ApiError;
use super::requests::lun_settings;
use super::state::Manager;
use crate::settings::ceph;
use crate::settings::lun::LunSettings;
use crate::settings::paths::is_rbd;
use crate::settings::spec::LunAddress;
use crate::volume::designator;
use crate::volume::lun::PreparedLun;
use crate::volume::lun::gateway_of;
use crate::volume::prepare::OpenLun;
use crate::volume::rbd::{Export, Logins};

impl Manager {
    /// The login restrictions of a served target.
    pub(crate) fn logins(&self, target: &IscsiName) -> Result<Logins, ApiError> {
        let found = self.inventory().get(target).map(|own| Logins::new(&own.access));
        found.ok_or_else(|| ApiError::absent(format!("there is no target {target}")))
    }

    /// Opens LUN `number` of `target`. It must not duplicate a served LUN, nor any of `others`, which are
    /// open but not yet served.
    pub(crate) async fn open(
        &self,
        (target, logins): (&IscsiName, &Logins),
        number: u16,
        new: &model::NewLun,
        others: &BTreeMap<u16, OpenLun>,
    ) -> Result<OpenLun, ApiError> {
        if number > WireLun::NUMBER_MAX {
            return Err(ApiError::malformed(format!("LUN numbers go from 0 to {}", WireLun::NUMBER_MAX)));
        }
        let image = lun_settings(new)?;
        let opened = match &image {
            Some(image) => self.open_image((target, logins), number, image.clone(), others).await?,
            None => self.open_same(target, new.same_as.as_deref().unwrap_or_default(), others)?,
        };
        // Fail if a clone was requested but the destination RBD image already existed. The `ctl lun clone`
        // client cannot check this itself.
        if let Some(image) =
            image.as_ref().filter(|it| is_rbd(&it.path) && it.from.is_some() && !opened.lun().created)
        {
            opened.give_up();
            return Err(ApiError::conflict(format!(
                "{} exists already; serve it without `from`, for example with `ctl lun add`",
                image.path.display()
            )));
        }
        let address = LunAddress { target: target.clone(), number };
        self.configuration.additions().add_lun(&address, opened.lun(), image);
        Ok(opened)
    }

    /// Looks up another target's LUN `same_as`, and checks that `target` may export it too.
    pub(crate) fn open_same(
        &self,
        target: &IscsiName,
        same_as: &str,
        others: &BTreeMap<u16, OpenLun>,
    ) -> Result<OpenLun, ApiError> {
        let named = self.named(same_as)?;
        if gateway_of(&named.lun).is_some() {
            return Err(ApiError::conflict(ceph::no_same_as(named.name())));
        }
        let taken = self
            .inventory()
            .get(target)
            .is_some_and(|own| own.luns.values().any(|lun| Arc::ptr_eq(lun, &named.lun)));
        if taken || others.values().any(|other| Arc::ptr_eq(other.lun(), &named.lun)) {
            return Err(ApiError::conflict(format!(
                "target {target} exports {same_as} already: an initiator would see it as two disks"
            )));
        }
        Ok(OpenLun::Shared(named.lun))
    }

    /// Opens the image for LUN `number` of `target`.
    pub(crate) async fn open_image(
        &self,
        (target, logins): (&IscsiName, &Logins),
        number: u16,
        spec: LunSettings,
        others: &BTreeMap<u16, OpenLun>,
    ) -> Result<OpenLun, ApiError> {
        let mut served = self.served();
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
    ) -> Result<OpenLun, ApiError> {
        let place = LunAddress { target: target.clone(), number }.to_string();
        if is_rbd(&spec.path) {
            let export = Export {
                target: Some(target.clone()),
                number,
                logins: logins.clone(),
                golden: spec.from.clone(),
                identity: spec.identity.clone(),
                physical_block: spec.physical_block,
                predecessors: Vec::new(),
            };
            return self.open_rbd(spec.image(), export, place, &served).await;
        }
        let (state, parents) = (self.state.clone(), self.parents.clone());
        let (leaving, fallback) = (self.leaving.clone(), self.fallback_state.clone());
        let opening = tokio::task::spawn_blocking(move || {
            leaving.refuse(&spec.path)?;
            let state = state.or_fallback(&spec.path, fallback.as_deref());
            designator::refuse_fenced(&spec, &state, fallback.is_some())?;
            Ok(OpenLun::open_image(&spec, &state, &parents, &place, &served)?)
        });
        opening.await.map_err(|error| ApiError::failed(error.to_string()))?
    }
}
