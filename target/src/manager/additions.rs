//! Adds LUNs to a served target.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use lunkeep_common::name::IscsiName;

use super::changes::{BeginChangeError, Change, Scope};
use super::gateway::known;
use super::inventory::{DiskId, Named};
use super::model;
use super::refusal::ApiError;
use super::requests::{free_number, lun_settings};
use super::save::Saving;
use super::state::Manager;
use super::temporary::{Part, source_of};
use crate::device::Properties;
use crate::image::Disk as _;
use crate::server::config::{PortalGroups, ReservationConfig, UnitConfig};
use crate::settings::lun::LunSettings;
use crate::settings::model::ServeSpec;
use crate::settings::spec::LunAddress;
use crate::store::medium::MediumState;
use crate::topology::target::LunConfig;
use crate::volume::lun::PreparedLun;
use crate::volume::open::PendingLun;
use crate::volume::open::duplicates::refuse_duplicate_identity;
use crate::volume::parallel::parallel_map;

/// The folder in `tgtd`'s state directory whose files stand in for the media of drives that were made empty.
pub(crate) const EMPTY_DRIVES: &str = "empty";

/// Clones that one request creates at once. Each takes a thread.
const PARALLEL_MAX: usize = 16;

impl Manager {
    pub(crate) async fn add_lun(
        &self,
        request: model::AddLun,
        saving: &Saving,
    ) -> Result<model::LunChanged, ApiError> {
        let target = self.target_to_extend(request.target.as_deref(), saving)?;
        let added = self.add_luns(&target, &[request.lun], request.force, saving).await?;
        Ok(added[0].changed())
    }

    /// Looks up the target that is to get new LUNs.
    pub(super) fn target_to_extend(
        &self,
        name: Option<&str>,
        saving: &Saving,
    ) -> Result<IscsiName, ApiError> {
        let target = self.inventory.target(name)?;
        if self.writes_file(saving) && self.configuration.active().target(&target).is_none() {
            return Err(ApiError::conflict(format!(
                "target {target} is temporary; run `ctl save` first, or use --temporary"
            )));
        }
        Ok(target)
    }

    /// Adds all of `luns` with one save, or none of them. Returns them in the same order.
    pub(super) async fn add_luns(
        &self,
        target: &IscsiName,
        luns: &[model::NewLun],
        force: bool,
        saving: &Saving,
    ) -> Result<Vec<Named>, ApiError> {
        let (mut opened, mut changes, mut limits) = (BTreeMap::new(), Vec::new(), Vec::new());
        let opening = async {
            let mut rest = luns;
            while !rest.is_empty() {
                // Differencing disks mostly wait for syncs, so all but the first are made in parallel. That one
                // recovers the golden image, and reveals an identifier that all would share.
                let is_child =
                    |first: &PendingLun| !first.lun().is_rbd() && first.lun().disk.chain_depth() > 1;
                let width = if opened.values().next().is_some_and(is_child) { PARALLEL_MAX } else { 1 };
                let batch;
                (batch, rest) = rest.split_at(width.min(rest.len()));
                let mut numbered = Vec::new();
                for new in batch {
                    let image = lun_settings(new)?;
                    let (number, change) = self.begin_addition(target, new).await?;
                    changes.push(change);
                    limits.push((number, image.as_ref().map(LunSettings::io).unwrap_or_default()));
                    if let Some(image) = image.as_ref().filter(|_| !force) {
                        self.numbers.check_before_creating(target, number, image).await?;
                    }
                    numbered.push((number, new));
                }
                let logins = self.inventory.logins(target)?;
                let opens =
                    numbered.iter().map(|&(number, new)| self.open((target, &logins), number, new, &opened));
                let results = join_all(Vec::from_iter(opens)).await;
                let keep = |(&(number, _), lun): (&(u16, _), Result<_, _>)| {
                    lun.map(|lun| drop(opened.insert(number, lun)))
                };
                // Keep all that have opened, also after a failure, so that they are given up.
                Vec::from_iter(numbered.iter().zip(results).map(keep))
                    .into_iter()
                    .collect::<Result<(), _>>()?;
                for (number, _) in numbered.into_iter().filter(|_| !force) {
                    self.numbers.check_addition(target, number, DiskId::of(opened[&number].lun())).await?;
                }
            }
            Ok::<_, ApiError>(())
        };
        if let Err(refusal) = opening.await {
            opened.into_values().for_each(PendingLun::give_up);
            return Err(refusal);
        }
        let served = self.serve_luns(target, opened, &changes, saving).await?;
        let mut added = Vec::new();
        for (number, io) in limits {
            self.inventory.limit_new(target, number, io)?;
            added.push(Named { target: target.clone(), number, lun: served[&number].clone() });
        }
        drop(changes);
        let parts = Vec::from_iter(added.iter().map(|named| Part::Lun(named.address())));
        let undo = async {
            for named in &added {
                self.end_lun(named.clone()).await?;
            }
            Ok::<_, ApiError>(())
        };
        self.share(&parts, undo).await?;
        Ok(added)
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
        let path = new.path.as_deref().or(origin.as_ref().map(|origin| origin.lun.path.as_path()));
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

    /// Starts serving an opened LUN, without saving that. On failure the LUN is closed.
    pub(crate) async fn serve_lun(
        &self,
        target: &IscsiName,
        number: u16,
        opened: PendingLun,
    ) -> Result<(), ApiError> {
        let opened = BTreeMap::from([(number, opened)]);
        self.serve_luns(target, opened, &[], &Saving::new(Some(true))).await.map(drop)
    }

    /// Starts serving opened LUNs, unless a concurrent removal has invalidated one of `changes`. On failure all
    /// of them are closed.
    async fn serve_luns(
        &self,
        target: &IscsiName,
        opened: BTreeMap<u16, PendingLun>,
        changes: &[Change<'_>],
        saving: &Saving,
    ) -> Result<BTreeMap<u16, Arc<PreparedLun>>, ApiError> {
        let new: BTreeMap<_, _> = opened.iter().map(|(number, it)| (*number, it.lun().clone())).collect();
        let address = |number: &u16| LunAddress { target: target.clone(), number: *number };
        let groups =
            self.inventory.targets().get(target).map(|own| own.portal_groups.clone()).unwrap_or_default();
        let adding = async {
            let mut luns = self.inventory.luns_of(target);
            let kept = parallel_map(new.iter().collect(), |(number, lun)| {
                self.keep_ports(target, &groups, [lun])?;
                if !luns.values().any(|other| Arc::ptr_eq(other, lun)) {
                    lun.keep_number(target, *number);
                }
                Ok(())
            });
            kept.into_iter().collect::<Result<(), ApiError>>()?;
            luns.extend(new.clone());
            known::learn_disks(&self.server, &self.configuration.active(), target, &luns).await;
            self.history.record_export(target, &self.inventory.access(Some(target))?, luns).await?;
            let _one_at_a_time = self.additions.lock().await;
            changes.iter().try_for_each(Change::check_still_valid)?;
            for (number, lun) in &opened {
                self.refuse_duplicate_identity(target, *number, lun)?;
            }
            let config = self.configuration.current();
            let source = |(number, lun)| {
                let address = address(number);
                (source_of(&self.inventory, &self.configuration, &config, (&address, lun)), address)
            };
            let sources = Vec::from_iter(new.iter().map(source));
            let edit = |spec: &mut ServeSpec| {
                for (source, address) in &sources {
                    // After a temporary removal, the saved rules still grant the disk that had this number.
                    let number = address.number;
                    if let Some(own) = spec.target_mut(target).filter(|own| own.luns.contains_key(&number)) {
                        own.access.remove_lun(number, &Vec::from_iter(own.luns.keys().copied()));
                    }
                    spec.put_lun(address, Some(source.clone()));
                }
            };
            self.saved(saving, false, &edit, self.export(target, &new)).await?;
            if let Some(own) = self.inventory.targets().get_mut(target) {
                own.luns.extend(new.clone());
            }
            new.keys().for_each(|number| self.monitor.watch(address(number)));
            Ok(())
        };
        match adding.await {
            Ok(()) => {
                // Logged-in initiators can now see the new disks, so persist each initiator's mapping of LUN
                // numbers to disks.
                self.server.known_disks_savers().save_one().await;
                Ok(new)
            }
            Err(refusal) => {
                drop(new);
                opened.into_values().for_each(PendingLun::give_up);
                Err(refusal)
            }
        }
    }

    /// Shows all of `luns` to the initiators, or none.
    async fn export(
        &self,
        target: &IscsiName,
        luns: &BTreeMap<u16, Arc<PreparedLun>>,
    ) -> Result<(), ApiError> {
        for (&number, lun) in luns {
            if let Err(refusal) = self.server.add_lun(target, self.lun_config(lun, number)).await {
                for (&earlier, _) in luns.range(..number) {
                    drop(self.server.remove_lun(target, earlier).await);
                }
                return Err(refusal.into());
            }
        }
        Ok(())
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
        let Some(tgtd_state) = &self.fallback_state else { return config };
        // A second wrapper would be a second logical unit, with a fence of its own.
        if let Some(unit) = self.server.config_of(&config.unit.disk) {
            return LunConfig { unit, ..config };
        }
        let starts_empty = lun.path.starts_with(tgtd_state.join(EMPTY_DRIVES));
        let properties = Some(Properties { starts_empty, ..lun.properties() });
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
        LunConfig { number, unit: Arc::new(unit), properties }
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
