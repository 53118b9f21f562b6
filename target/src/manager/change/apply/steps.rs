//! The steps that add, change and remove a target or a LUN. Each keeps the server, the inventory and the running
//! configuration in agreement, also if it fails.

use std::collections::BTreeSet;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use crate::device::Properties;
use crate::manager::change::describe;
use crate::manager::change::open::Opened;
use crate::manager::connections::sessions_ended;
use crate::manager::gateway::known;
use crate::manager::inventory::{DiskFacts, EMPTY_DRIVES, OpenLuns};
use crate::manager::locks::{Lock, LockError, Scope};
use crate::manager::model::SessionsEnded;
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::server::config::{IoLimits, PortalGroups, ReservationConfig, UnitConfig};
use crate::server::{ChangeError, Excluded, RemovedTarget, SessionPolicy};
use crate::settings::access::AccessRules;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::spec::LunAddress;
use crate::store::medium::MediumState;
use crate::telemetry::events::EventKind;
use crate::topology::target::LunConfig;
use crate::volume::lun::{PreparedLun, PreparedTarget};
use crate::volume::open::PendingLun;
use crate::volume::open::duplicates::Seen;
use crate::volume::open::rbd::hand_over;
use crate::volume::open::server_config::{login_policy, target_config};
use crate::volume::parallel::parallel_map;

impl Manager {
    /// Serves all of `opened` in the target `name`, or none. `new_target` has the settings if that is new too, and
    /// `spec` the entries of the LUNs.
    pub(super) async fn serve(
        &self,
        name: &IscsiName,
        new_target: Option<&TargetSpec>,
        mut opened: Opened,
        spec: &ServeSpec,
        lock: &Lock<'_>,
    ) -> Result<(), ApiError> {
        let luns: OpenLuns =
            opened.0.iter().map(|(lun, pending)| (lun.number, pending.lun().clone())).collect();
        let settings = match new_target {
            Some(settings) => settings.clone(),
            None => self.settings_of_target(name)?,
        };
        self.record_export(name, &settings, &luns).await?;

        // Another change may be adding a LUN with the same identity.
        let one_at_a_time = self.additions.lock().await;
        lock.check_still_valid()?;
        self.refuse_duplicates(&opened)?;
        if new_target.is_some() {
            let target =
                PreparedTarget { luns: luns.clone(), ..PreparedTarget::new(name.clone(), settings.clone()) };
            self.server
                .add_target(target_config(&target, &spec.settings).map_err(ApiError::malformed)?)
                .await?;
        } else {
            self.export(name, &luns).await?;
        }
        let addresses: Vec<LunAddress> = std::mem::take(&mut opened.0).into_keys().collect();
        self.inventory.targets().entry(name.clone()).or_default().extend(luns);
        self.configuration.change_running(|running| {
            running.targets.extend(new_target.cloned());
            for lun in &addresses {
                running.put_lun(lun, spec.lun(lun).cloned());
            }
        });
        drop(one_at_a_time);

        for lun in addresses {
            self.inventory.failed().remove(&lun);
            // A `same_as` LUN has the limits of its disk.
            if let Some(LunSource::Image(image)) = spec.lun(&lun) {
                self.configuration.note_arrival(&image.path);
                if image.io().limits != IoLimits::default() {
                    self.server.set_io_limits(name, lun.number, image.io().limits)?;
                }
            }
            self.monitor.watch(lun);
        }
        if new_target.is_some() {
            self.listen_for(&settings.access).await;
        } else {
            // Initiators that are logged in can now see the new disks.
            self.server.known_disks_savers().save_one().await;
        }
        Ok(())
    }

    fn settings_of_target(&self, name: &IscsiName) -> Result<TargetSpec, ApiError> {
        let settings = self.configuration.running().target(name).map(TargetSpec::without_luns);
        settings.ok_or_else(|| ApiError::absent(format!("there is no target {name}")))
    }

    /// Stores under which ports and numbers initiators are about to see `new`.
    async fn record_export(
        &self,
        name: &IscsiName,
        settings: &TargetSpec,
        new: &OpenLuns,
    ) -> Result<(), ApiError> {
        let mut luns = self.inventory.luns_of(name);
        let served: BTreeSet<_> = luns.values().map(|lun| lun.naa).collect();
        let kept = parallel_map(new.iter().collect(), |(number, lun)| {
            self.keep_ports(name, &settings.portal_groups, [lun])?;
            if !served.contains(&lun.naa) {
                lun.keep_number(name, *number);
            }
            Ok(())
        });
        kept.into_iter().collect::<Result<(), ApiError>>()?;
        luns.extend(new.clone());
        known::learn_disks(&self.server, &self.configuration.running(), name, &luns).await;
        self.history.record_export(name, &settings.access, luns).await
    }

    /// Assigns relative port identifiers to a target's ports and stores them in each LUN's state. Must
    /// precede serving the LUNs.
    fn keep_ports<'a>(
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

    /// Checks that `opened` shares no image and no identifier with a LUN that is served by now.
    fn refuse_duplicates(&self, opened: &Opened) -> Result<(), ApiError> {
        let mut seen = Seen::of(self.inventory.served());
        for (address, pending) in &opened.0 {
            if let PendingLun::New(lun, _) = pending {
                seen.lun(&address.to_string(), lun)?;
            }
        }
        Ok(())
    }

    /// Shows all of `luns` to the initiators, or none.
    async fn export(&self, target: &IscsiName, luns: &OpenLuns) -> Result<(), ApiError> {
        for (&number, lun) in luns {
            if let Err(error) = self.server.add_lun(target, self.lun_config(lun, number)).await {
                for (&earlier, _) in luns.range(..number) {
                    drop(self.server.remove_lun(target, earlier).await);
                }
                return Err(error.into());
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
            file: DiskFacts::of(lun).file.unwrap_or_default(),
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

    /// Moves the default portals from loopback to all addresses once `access`, which is in force, has a rule. They
    /// never move back, since the rules decide who may log in.
    async fn listen_for(&self, access: &AccessRules) {
        let running = self.configuration.running();
        // `tgtadm` manages the portals of `tgtd`.
        if running.chooses_portals() && !running.is_tgtd && access.has_rule() {
            self.server.listen_on_all_addresses().await;
        }
    }

    /// Puts the `settings` of a target in force, apart from its LUNs and portal groups.
    pub(super) async fn set_target(
        &self,
        name: &IscsiName,
        settings: &TargetSpec,
        sessions: SessionPolicy,
    ) -> Result<Excluded, ApiError> {
        let TargetSpec { alias, access, login, redirect, .. } = settings;
        let policy = login_policy(access, login, &self.configuration.running().settings)
            .map_err(ApiError::malformed)?;
        if self.history.extends_view(name, access) {
            self.history.record_export(name, access, self.inventory.luns_of(name)).await?;
        }
        self.numbers.remember();
        let excluded =
            self.server.set_target(name, (alias.clone(), redirect.clone()), policy, sessions).await?;
        if let Some(text) =
            self.configuration.running().target(name).and_then(|old| describe::target(old, settings))
        {
            self.server.events().record(EventKind::Configuration, name, "", text);
        }
        self.configuration.change_running(|running| {
            if let Some(target) = running.target_mut(name) {
                *target = TargetSpec { luns: std::mem::take(&mut target.luns), ..settings.clone() };
            }
        });
        self.listen_for(access).await;
        if sessions == SessionPolicy::Update {
            // Initiators that are logged in may have gained disks.
            self.server.known_disks_savers().save_one().await;
        }
        Ok(excluded)
    }

    /// Waits for other changes to a target's settings, and then changes them without being refused.
    pub(in crate::manager) async fn follow_up(
        &self,
        name: &IscsiName,
        sessions: SessionPolicy,
        change: impl FnOnce(&mut TargetSpec),
    ) -> Result<Excluded, ApiError> {
        let _lock = loop {
            match self.locks.begin(vec![Scope::Settings(name.clone())]) {
                Err(LockError::UnderWay(other)) => self.locks.over(&other).await,
                begun => break begun?,
            }
        };
        let mut settings = self.settings_of_target(name)?;
        change(&mut settings);
        self.set_target(name, &settings, sessions).await
    }

    /// Removes the grants of a LUN that is no longer served. The removal of a LUN can take long, so it has not locked
    /// the access rules.
    pub(super) async fn remove_grants(&self, lun: &LunAddress) -> Result<(), ApiError> {
        let running = self.configuration.running();
        let Some(target) = running.target(&lun.target) else { return Ok(()) };
        let remaining: Vec<u16> = target.luns.keys().copied().collect();
        let mut access = target.access.clone();
        access.remove_lun(lun.number, &remaining);
        if access != target.access {
            let remove = |settings: &mut TargetSpec| settings.access.remove_lun(lun.number, &remaining);
            self.follow_up(&lun.target, SessionPolicy::Keep, remove).await?;
        }
        Ok(())
    }

    /// Removes a LUN, and closes its image unless another LUN exports it. Returns whether it was closed.
    pub(in crate::manager::change) async fn end_lun(&self, lun: &LunAddress) -> Result<bool, ApiError> {
        let forget =
            || self.configuration.change_running(|running| running.remove_luns(&lun.target, &[lun.number]));
        let Ok(named) = self.inventory.at(lun) else {
            self.inventory.failed().remove(lun);
            forget();
            return Ok(true);
        };
        self.history.record_removal(&lun.target, vec![lun.number]).await;
        hand_over(vec![named.lun.clone()]).await;
        self.numbers.remember();
        let removed = self.server.remove_lun(&lun.target, lun.number).await;
        if matches!(removed, Ok(_) | Err(ChangeError::StillBusy { .. })) {
            if let Some(luns) = self.inventory.targets().get_mut(&lun.target) {
                luns.remove(&lun.number);
            }
            forget();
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

    /// Ends the sessions of a target and closes its images.
    pub(in crate::manager::change) async fn end_target(
        &self,
        name: &IscsiName,
        within: Option<u16>,
    ) -> Result<SessionsEnded, ApiError> {
        hand_over(self.inventory.luns_of(name).into_values().collect()).await;
        self.history.record_removal(name, self.inventory.luns_of(name).into_keys().collect()).await;
        let take_out = |last: &[u16]| {
            self.configuration.change_running(|running| running.remove_target(name));
            self.inventory.take_out(name, last)
        };
        match self.server.remove_target(name, within).await {
            Ok(RemovedTarget { sessions, last }) => {
                self.leaving.close_all(take_out(&last)).await?;
                Ok(sessions_ended(sessions))
            }
            Err(error) => {
                if let ChangeError::SessionsRemain { last, remaining, .. } = &error {
                    for lun in take_out(last) {
                        drop(self.leaving.close(lun, remaining.clone()));
                    }
                }
                Err(error.into())
            }
        }
    }
}
