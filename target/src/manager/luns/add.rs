//! Adds LUNs to a served target.

use std::collections::BTreeSet;

use lunkeep_common::name::IscsiName;

use crate::manager::change::Proposal;
use crate::manager::inventory::Named;
use crate::manager::locks::{Lock, LockError, Scope};
use crate::manager::model::{AddLun, LunAdded, Mode, NewLun, Outcome};
use crate::manager::refusal::ApiError;
use crate::manager::requests::{free_number, lun_settings};
use crate::manager::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::spec::LunAddress;

/// A LUN that a request adds to a target.
pub(in crate::manager) struct Addition {
    pub(in crate::manager) number: u16,
    source: LunSource,
    /// Whether it is a read-only export of a disk that another LUN has.
    is_protected: bool,
}

impl Addition {
    pub(in crate::manager) fn put(&self, target: &mut TargetSpec) {
        target.luns.insert(self.number, self.source.clone());
        if self.is_protected {
            target.access.read_only_luns.insert(self.number);
        }
    }
}

impl Manager {
    pub(crate) async fn add_lun(&self, request: AddLun, mode: Mode) -> Result<Outcome<LunAdded>, ApiError> {
        let target = self.target_to_extend(request.target.as_deref(), mode)?;
        // Another export of a served disk takes no space.
        let space = request.lun.same_as.is_none().then(|| self.space_before());
        let added = self.add_luns(&target, &[request.lun], request.force, mode).await?;
        Ok(added.map(|luns| {
            let warning = space.and_then(|space| space.warning(&luns));
            LunAdded { added: luns[0].changed(), warning }
        }))
    }

    /// Looks up the target that is to get new LUNs.
    pub(super) fn target_to_extend(&self, name: Option<&str>, mode: Mode) -> Result<IscsiName, ApiError> {
        let target = self.inventory.target(name)?;
        if self.writes_file(mode) && self.configuration.saved().target(&target).is_none() {
            return Err(ApiError::conflict(Code::Temporary, format!("target {target} is temporary"))
                .or(Remedy::control("save it first", &["save"]))
                .or(Remedy::field("leave the LUN unsaved too", "temporary")));
        }
        Ok(target)
    }

    /// Adds all of `luns`, or none of them. Returns them in the same order.
    pub(super) async fn add_luns(
        &self,
        target: &IscsiName,
        luns: &[NewLun],
        force: bool,
        mode: Mode,
    ) -> Result<Outcome<Vec<Named>>, ApiError> {
        let lock = self.locks.begin(Vec::new())?;
        // Several LUNs are clones, so they are all new disks, for which the same numbers are retired.
        let mut avoided = match luns.first().filter(|first| first.number.is_none()) {
            Some(first) => self.retired_numbers(target, first).await?,
            None => BTreeSet::new(),
        };
        let mut additions = Vec::new();
        for new in luns {
            let number = self.take_number(&lock, target, new.number, &mut avoided)?;
            additions.push(self.addition(number, new)?);
        }
        let edit = |spec: &mut ServeSpec| {
            for addition in &additions {
                let address = LunAddress { target: target.clone(), number: addition.number };
                // After a temporary removal, the saved rules still grant the disk that had this number.
                if spec.lun(&address).is_some() {
                    spec.remove_grants(&address);
                }
                if let Some(target) = spec.target_mut(target) {
                    addition.put(target);
                }
            }
        };
        let proposal = Proposal { force, ..Proposal::new(&edit, mode) };
        if let Outcome::DryRun(preview) = self.change(lock, proposal).await? {
            return Ok(Outcome::DryRun(preview));
        }
        let mut added = Vec::new();
        for addition in &additions {
            added.push(self.inventory.at(&LunAddress { target: target.clone(), number: addition.number })?);
        }
        Ok(Outcome::Done(added))
    }

    /// Validates `new`, which is to get `number`.
    pub(in crate::manager) fn addition(&self, number: u16, new: &NewLun) -> Result<Addition, ApiError> {
        if let Some(image) = lun_settings(new)? {
            return Ok(Addition { number, source: LunSource::Image(image), is_protected: false });
        }
        let named = self.inventory.named(new.same_as.as_deref().unwrap_or_default())?;
        let address = named.address();
        let origin = self.configuration.running().origin(&address).unwrap_or(&address).clone();
        Ok(Addition {
            number,
            source: LunSource::SameAs(origin),
            is_protected: new.options.values().next().is_some(),
        })
    }

    /// The numbers that initiators associate with another disk than `new`.
    async fn retired_numbers(&self, target: &IscsiName, new: &NewLun) -> Result<BTreeSet<u16>, ApiError> {
        let origin = new.same_as.as_deref().and_then(|origin| self.inventory.named(origin).ok());
        let path = new.path.as_deref().or(origin.as_ref().map(|origin| origin.lun.path.as_path()));
        let medium = origin.as_ref().map_or(0, |origin| origin.lun.disk.medium_id());
        self.numbers.retired(target, path, medium).await
    }

    /// Locks the `wanted` number, or else the lowest free one that is not `avoided` and that no other request is
    /// adding. It is avoided from then on.
    fn take_number(
        &self,
        lock: &Lock<'_>,
        target: &IscsiName,
        wanted: Option<u16>,
        avoided: &mut BTreeSet<u16>,
    ) -> Result<u16, ApiError> {
        loop {
            let running = self.configuration.running();
            let luns = running.target(target).map(|target| &target.luns);
            let is_taken =
                |number| avoided.contains(&number) || luns.is_some_and(|luns| luns.contains_key(&number));
            let number = free_number(wanted, is_taken)?;
            avoided.insert(number);
            let address = LunAddress { target: target.clone(), number };
            match lock.extend(vec![Scope::Lun(address.clone())]) {
                Ok(()) if self.configuration.running().lun(&address).is_none() => return Ok(number),
                Ok(()) | Err(LockError::UnderWay(Scope::Lun(_))) if wanted.is_none() => {}
                Ok(()) => {
                    return Err(ApiError::conflict(
                        Code::Exists,
                        format!("target {target} has a LUN {number} already"),
                    ));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
