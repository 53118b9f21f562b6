//! Adds, removes and changes LUNs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lunkeep_common::config::size;
use lunkeep_common::name::IscsiName;

use super::changes::{BeginChangeError, Change, Scope};

use super::gateway::{known, rbd};
use super::inventory::{DiskId, Named};
use super::model;
use super::refusal::ApiError;
use super::requests::{free_number, lun_settings};
use super::save::Saving;
use super::state::Manager;
use super::temporary::{self, Part, source_of};
use crate::backend::file::ParentFolders;
use crate::device::{AccessState, MediumChange};
use crate::image::Disk;
use crate::server::ChangeError;
use crate::server::config::{PortalGroups, ReservationConfig, UnitConfig};
use crate::settings::lun::LunSettings;
use crate::settings::model::ServeSpec;
use crate::settings::spec::LunAddress;
use crate::store::medium::MediumState;
use crate::topology::target::LunConfig;
use crate::volume::change::online;
use crate::volume::lun::{PreparedLun, Storage};
use crate::volume::open::PendingLun;
use crate::volume::open::duplicates::refuse_duplicate_identity;
use crate::volume::open::rbd::hand_over;

impl Manager {
    pub(crate) async fn add_lun(
        &self,
        request: model::AddLun,
        saving: &Saving,
    ) -> Result<model::LunChanged, ApiError> {
        let target = self.inventory.target(request.target.as_deref())?;
        if self.writes_file(saving) && self.configuration.active().target(&target).is_none() {
            return Err(ApiError::conflict(format!(
                "target {target} is temporary; run `ctl save` first, or use --temporary"
            )));
        }
        let image = lun_settings(&request.lun)?;
        let io = image.as_ref().map(LunSettings::io).unwrap_or_default();
        let (number, change) = self.begin_addition(&target, &request.lun).await?;
        if let Some(image) = image.as_ref().filter(|_| !request.force) {
            self.numbers.check_before_creating(&target, number, image).await?;
        }
        let logins = self.inventory.logins(&target)?;
        let opened = self.open((&target, &logins), number, &request.lun, &BTreeMap::new()).await?;
        if !request.force
            && let Err(refusal) = self.numbers.check_addition(&target, number, DiskId::of(opened.lun())).await
        {
            opened.give_up();
            return Err(refusal);
        }
        let lun = self.serve_lun(&target, number, opened, Some((&change, saving))).await?;
        self.inventory.limit_new(&target, number, io)?;
        drop(change);
        let named = Named { target, number, lun };
        let changed = named.changed();
        self.share(&[Part::Lun(named.address())], self.end_lun(named)).await?;
        Ok(changed)
    }

    pub(crate) async fn remove_lun(
        &self,
        request: model::LunName,
        saving: &Saving,
    ) -> Result<model::LunRemoved, ApiError> {
        if let Some(address) = self.inventory.failed_at(&request.lun) {
            let _under_way = self.changes.begin(vec![Scope::Lun(address.clone())])?;
            let apply = async { Ok(self.inventory.failed().remove(&address)) };
            self.saved(saving, false, &|spec| temporary::remove_lun(spec, &address), apply).await?;
            self.remove_grants(&address).await?;
            return Ok(model::LunRemoved { lun: address.to_string(), closed: true });
        }
        let named = self.inventory.named(&request.lun)?;
        let _under_way = self.changes.begin_removal(named.touched(), self.server.drain_timeout())?;
        let named = self.inventory.still(named)?;
        let (lun, address) = (named.name(), named.address());
        let closed = self
            .saved(saving, false, &|spec| temporary::remove_lun(spec, &address), self.end_lun(named))
            .await;
        if self.inventory.at(&address).is_err() {
            self.remove_grants(&address).await?;
        }
        Ok(model::LunRemoved { lun, closed: closed? })
    }

    pub(crate) async fn grow_lun(&self, request: model::GrowLun) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let size = request.size;
        if named.lun.gateway().is_some_and(|gateway| gateway.status().access == AccessState::Active) {
            self.server.grow(&named.target, named.number, size).await?;
            return Ok(named.changed());
        }
        let format = named.lun.image().builtin()?.format;
        may_grow(&named.lun, size)?;
        let resizable = self.server.check_resize(&named.target, named.number, size);
        resizable.map_err(|reason| ApiError::conflict(format!("{}: {reason}", named.name())))?;
        if let Storage::Rbd(gateway) = &named.lun.storage {
            return rbd::grow_elsewhere(&named, gateway, size).await;
        }
        let geometry = named.lun.disk.geometry();
        // Skip resizing a raw image to its current size, which would cut off a partial last block that is in
        // the file but not served.
        if format == crate::image::Format::Raw && size == geometry.size && !geometry.read_only {
            return Ok(named.changed());
        }
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| online::grow(lun, parents, size);
        let event = format!("grown to {}", size::display(size));
        self.maintenance.change(&named, MediumChange::Same, &event, work).await?;
        Ok(named.changed())
    }

    /// Removes a LUN, and closes its image unless another target exports it. Returns whether it was closed.
    pub(crate) async fn end_lun(&self, named: Named) -> Result<bool, ApiError> {
        self.history.record_removal(&named.target, vec![named.number]).await;
        hand_over(vec![named.lun.clone()]).await;
        self.numbers.remember();
        let removed = self.server.remove_lun(&named.target, named.number).await;
        if matches!(removed, Ok(_) | Err(ChangeError::StillBusy { .. }))
            && let Some(target) = self.inventory.targets().get_mut(&named.target)
        {
            target.luns.remove(&named.number);
        }
        match removed {
            Ok(removed) => {
                if removed.last {
                    self.leaving.close_all(vec![named.lun]).await?;
                }
                Ok(removed.last)
            }
            Err(error) => {
                if let ChangeError::StillBusy { last: true, remaining, .. } = &error {
                    drop(self.leaving.close(named.lun, remaining.clone()));
                }
                Err(error.into())
            }
        }
    }

    /// Chooses the number for a new LUN, and locks it against concurrent administrative operations. The
    /// default is the lowest free number that no other request is adding and that initiators do not associate
    /// with another disk.
    async fn begin_addition(
        &self,
        target: &IscsiName,
        new: &model::NewLun,
    ) -> Result<(u16, Change<'_>), ApiError> {
        let is_there = |number: u16| {
            let is_served =
                self.inventory.targets().get(target).is_some_and(|own| own.luns.contains_key(&number));
            is_served || self.inventory.failed().contains_key(&LunAddress { target: target.clone(), number })
        };
        let origin = new.same_as.as_deref().and_then(|origin| self.inventory.named(origin).ok());
        let path = new.path.as_deref().or(origin.as_ref().map(|origin| &*origin.lun.path));
        let medium = origin.as_ref().map_or(0, |origin| origin.lun.disk.medium_id());
        let mut passed = match new.number {
            Some(_) => BTreeSet::new(),
            None => self.numbers.retired(target, path, medium).await?,
        };
        loop {
            let number = free_number(new.number, |number| passed.contains(&number) || is_there(number))?;
            let lun = Scope::Lun(LunAddress { target: target.clone(), number });
            match self.changes.begin([lun].into_iter().chain(self.inventory.source(new)).collect()) {
                Ok(change) if !is_there(number) => return Ok((number, change)),
                Ok(_) | Err(BeginChangeError::UnderWay(Scope::Lun(_))) if new.number.is_none() => {}
                Err(not_now) => return Err(not_now.into()),
                Ok(_) => {
                    return Err(ApiError::conflict(format!("target {target} has a LUN {number} already")));
                }
            }
            passed.insert(number);
        }
    }

    /// Starts serving an opened LUN, unless a concurrent removal has invalidated the `request`. On failure the LUN
    /// is closed.
    pub(crate) async fn serve_lun(
        &self,
        target: &IscsiName,
        number: u16,
        opened: PendingLun,
        request: Option<(&Change<'_>, &Saving)>,
    ) -> Result<Arc<PreparedLun>, ApiError> {
        let lun = opened.lun().clone();
        let groups =
            self.inventory.targets().get(target).map(|own| own.portal_groups.clone()).unwrap_or_default();
        let adding = async {
            self.keep_ports(target, &groups, [&lun])?;
            lun.keep_number(target, number);
            let mut luns = self.inventory.luns_of(target);
            luns.insert(number, lun.clone());
            known::learn_disks(&self.server, &self.configuration.active(), target, &luns).await;
            self.history.record_export(target, &self.inventory.access(Some(target))?, luns).await?;
            let _one_at_a_time = self.additions.lock().await;
            request.map_or(Ok(()), |(change, _)| change.check_still_valid())?;
            self.refuse_duplicate_identity(target, number, &opened)?;
            let (address, config) =
                (LunAddress { target: target.clone(), number }, self.configuration.current());
            let source = source_of(&self.inventory, &self.configuration, &config, (&address, &lun));
            let apply = async { Ok(self.server.add_lun(target, self.lun_config(&lun, number)).await?) };
            let unsaved = Saving::new(Some(true));
            let saving = request.map_or(&unsaved, |(_, saving)| saving);
            let edit = |spec: &mut ServeSpec| {
                // After a temporary removal, the saved rules still grant the disk that had this number.
                if let Some(own) = spec.target_mut(target).filter(|own| own.luns.contains_key(&number)) {
                    own.access.remove_lun(number, &Vec::from_iter(own.luns.keys().copied()));
                }
                spec.put_lun(&address, Some(source.clone()));
            };
            self.saved(saving, false, &edit, apply).await?;
            if let Some(own) = self.inventory.targets().get_mut(target) {
                own.luns.insert(number, lun.clone());
            }
            self.monitor.watch(address);
            Ok(())
        };
        match adding.await {
            Ok(()) => {
                // Logged-in initiators can now see the new disk, so persist each initiator's mapping of LUN
                // numbers to disks.
                self.server.known_disks_savers().save_one().await;
                Ok(lun)
            }
            Err(refusal) => {
                opened.give_up();
                Err(refusal)
            }
        }
    }

    /// Assigns relative port identifiers to a target's ports and stores them in each LUN's state. Must
    /// precede serving the LUNs.
    pub(crate) fn keep_ports<'a>(
        &self,
        target: &IscsiName,
        groups: &PortalGroups,
        luns: impl IntoIterator<Item = &'a Arc<PreparedLun>>,
    ) -> Result<(), ApiError> {
        for lun in luns {
            let known = lun.folder.port_numbers()?;
            let served = self.server.ports_in(target, groups);
            let all = self.server.number_ports(served.clone(), &known)?;
            let mut ports: BTreeSet<_> = known.iter().map(|(port, _)| port.clone()).collect();
            ports.extend(served);
            let own = all.only(&ports);
            if own != known {
                lun.folder.keep_port_numbers(&own)?;
            }
        }
        Ok(())
    }

    /// Builds the `LunConfig` for `lun`. In `tgtd` mode, initiators identify a LUN by target ID and LUN
    /// number, not by its stored identity. The reservation store is then wrapped to report a replaced image
    /// file as a different disk.
    fn lun_config(&self, lun: &PreparedLun, number: u16) -> LunConfig {
        let config = lun.config(number);
        if self.fallback_state.is_none() {
            return config;
        }
        let UnitConfig { device, disk, reservations, parameters } = &*config.unit;
        let store = Arc::new(MediumState {
            store: reservations.store.clone(),
            file: DiskId::of(lun).file.unwrap_or_default(),
        });
        let reservations = ReservationConfig { store, ..reservations.clone() };
        let unit = UnitConfig {
            device: device.clone(),
            disk: disk.clone(),
            reservations,
            parameters: parameters.clone(),
        };
        LunConfig { unit: Arc::new(unit), ..config }
    }

    /// Checks that `opened` shares no identifier with a LUN that is now served.
    pub(super) fn refuse_duplicate_identity(
        &self,
        target: &IscsiName,
        number: u16,
        opened: &PendingLun,
    ) -> Result<(), ApiError> {
        let place = LunAddress { target: target.clone(), number }.to_string();
        let PendingLun::New(lun, _) = opened else { return Ok(()) };
        Ok(refuse_duplicate_identity(lun, &place, self.inventory.served())?)
    }
}

/// Checks that a LUN can grow to `size` bytes.
///
/// # Errors
/// Fails if `size` is smaller than the LUN or not a multiple of the block size.
fn may_grow(lun: &PreparedLun, size: u64) -> Result<(), ApiError> {
    let geometry = lun.disk.geometry();
    if size < geometry.size {
        return Err(ApiError::conflict(format!(
            "it has {} bytes, and can only grow while it is served: initiators may have data beyond the new end. To \
             shrink it, remove the LUN, use `image resize`, and add it again",
            geometry.size
        )));
    }
    if !size.is_multiple_of(geometry.logical_block.into()) {
        return Err(ApiError::malformed(format!(
            "{size} bytes are not a multiple of its blocks of {} bytes",
            geometry.logical_block
        )));
    }
    Ok(())
}
