//! Opens the LUNs that are added to a running server.

use std::collections::BTreeMap;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun as WireLun;

use super::Manager;
use crate::daemon::control::requests::lun_spec;
use crate::daemon::control::temporary::AddedImage;
use crate::daemon::control::{Refusal, io, model};
use crate::daemon::prepare::clone::Golden;
use crate::daemon::prepare::{OpenLun, PreparedLun};
use crate::daemon::rbd::{self, Export, Logins};
use crate::daemon::spec::{LunAddress, LunSpec};

impl Manager {
    /// Who may log in to a target that is served.
    pub(crate) fn logins(&self, target: &IscsiName) -> Result<Logins, Refusal> {
        let found = self.inventory().get(target).map(|own| Logins::new(&own.authentication, &own.access));
        found.ok_or_else(|| Refusal::absent(format!("there is no target {target}")))
    }

    /// Opens LUN `number` of `target`. `others` are opened but not yet served, and are checked for duplicates
    /// too.
    pub(super) async fn open(
        &self,
        (target, logins): (&IscsiName, &Logins),
        number: u16,
        new: &model::NewLun,
        options: &io::IoOptions,
        others: &BTreeMap<u16, OpenLun>,
    ) -> Result<OpenLun, Refusal> {
        if number > WireLun::NUMBER_MAX {
            return Err(Refusal::malformed(format!("LUN numbers go from 0 to {}", WireLun::NUMBER_MAX)));
        }
        let cache = options.of(new)?.cache;
        let (opened, image) = match (&new.path, &new.same_as) {
            (None, Some(same_as)) => (self.open_same(target, same_as, others)?, None),
            (Some(path), None) => {
                let (spec, golden) = (lun_spec(path, new)?, options.golden(path)?);
                let opened =
                    self.open_image((target, logins), number, spec.clone(), golden.clone(), others).await?;
                if let Err(refusal) = io::set_cache(opened.lun(), cache).await {
                    opened.give_up();
                    return Err(refusal);
                }
                self.configuration.io().goldens.extend(golden.clone().map(|golden| (path.clone(), golden)));
                (opened, Some(AddedImage { spec, golden, cache }))
            }
            _ => return Err(Refusal::malformed("specify exactly one of `path` and `same_as`")),
        };
        let address = LunAddress { target: target.clone(), number };
        self.configuration.additions().add_lun(&address, opened.lun(), image);
        Ok(opened)
    }

    /// The LUN of another target, to be exported by `target` too.
    pub(crate) fn open_same(
        &self,
        target: &IscsiName,
        same_as: &str,
        others: &BTreeMap<u16, OpenLun>,
    ) -> Result<OpenLun, Refusal> {
        let named = self.named(same_as)?;
        if rbd::gateway_of(&named.lun).is_some() {
            return Err(Refusal::conflict(rbd::no_same_as(named.name())));
        }
        let taken = self
            .inventory()
            .get(target)
            .is_some_and(|own| own.luns.values().any(|lun| Arc::ptr_eq(lun, &named.lun)));
        if taken || others.values().any(|other| Arc::ptr_eq(other.lun(), &named.lun)) {
            return Err(Refusal::conflict(format!(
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
        spec: LunSpec,
        golden: Option<Golden>,
        others: &BTreeMap<u16, OpenLun>,
    ) -> Result<OpenLun, Refusal> {
        let mut served = self.served();
        let soon = others.iter().map(|(number, lun)| (format!("{target}/{number}"), lun.lun().clone()));
        served.extend(soon);
        self.open_beside((target, logins), number, spec, golden, served).await
    }

    /// As [`Self::open_image`], checking for duplicates against `served`.
    pub(crate) async fn open_beside(
        &self,
        (target, logins): (&IscsiName, &Logins),
        number: u16,
        spec: LunSpec,
        golden: Option<Golden>,
        served: Vec<(String, Arc<PreparedLun>)>,
    ) -> Result<OpenLun, Refusal> {
        let place = LunAddress { target: target.clone(), number }.to_string();
        if rbd::is_rbd(&spec.path) {
            let export = Export { target: Some(target.clone()), number, logins: logins.clone() };
            return self.open_rbd(spec, export, place, &served).await;
        }
        let (state, parents) = (self.state.clone(), self.parents.clone());
        let leaving = self.leaving.clone();
        let opening = tokio::task::spawn_blocking(move || {
            leaving.refuse(&spec.path)?;
            Ok(OpenLun::open_from(&spec, golden.as_ref(), &state, &parents, &place, &served)?)
        });
        opening.await.map_err(|error| Refusal::failed(error.to_string()))?
    }
}
