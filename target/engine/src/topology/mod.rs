//! The served targets, their ports and their logical units, and changes to them.
//!
//! A logical unit is built once, however many LUNs and targets export it, so they share its reservations, tasks and
//! unit attentions.

pub mod access;
pub mod config;
pub(crate) mod error;
pub mod known_disks;
pub mod sources;
pub(crate) mod stored;
pub mod target;
pub(crate) mod view;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use lunkeep_common::login::target_side::LoginRefusal;
use lunkeep_common::name::{InitiatorPort, IscsiName, PortalGroupTag, TargetPort};

use self::config::{PortalGroups, Settings};
use self::error::StartError;
use self::stored::{Export, LoadPlan, Stored, StoredUnit, exports};
use self::target::{LunConfig, Target, TargetConfig};
use crate::device::{ExportPort, Nexus, ReservationSetup};
use crate::limits::TARGETS_REMOVED_REMEMBERED_MAX;
use crate::lun::attachments;
use crate::lun::config::UnitConfig;
use crate::lun::context::Context;
use crate::lun::unit::{LunView, Transport, Unit};
use crate::store::{PortNumbers, TooManyPorts};

/// Logical units, keyed by the pointer to their `UnitConfig`.
type Units = HashMap<*const UnitConfig, Arc<Unit>>;

/// The targets and LUNs that are currently served.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) targets: BTreeMap<IscsiName, Arc<Target>>,
    /// Relative target port identifiers; every port of a target has one.
    pub(crate) port_numbers: PortNumbers,
    /// Targets removed since the server started. Logins to them get "target removed".
    removed: BTreeSet<IscsiName>,
    /// Removed logical units on which reservation keys are registered, or may still be, keyed by NAA
    /// designator. They are kept because non-persistent reservations exist only in memory, yet must survive
    /// removing and re-adding a LUN. The map is bounded by the number of units with state on this host.
    retired: BTreeMap<Vec<u8>, Arc<Unit>>,
    /// The portal groups of the server.
    groups: Vec<PortalGroupTag>,
    /// Incremented when a unit stops being served. Stored state that was being loaded at that time may be
    /// stale, and must be loaded again.
    unit_removals: u64,
    pub(crate) context: Arc<Context>,
    transport: Weak<dyn Transport>,
}

impl Topology {
    /// Creates an empty topology.
    pub(crate) fn new(
        groups: Vec<PortalGroupTag>,
        port_numbers: PortNumbers,
        context: Arc<Context>,
        transport: Weak<dyn Transport>,
    ) -> Self {
        let (targets, removed, retired) = Default::default();
        Self { targets, port_numbers, removed, retired, groups, unit_removals: 0, context, transport }
    }

    /// The target of that name.
    pub(crate) fn target(&self, name: &IscsiName) -> Result<&Arc<Target>, LoginRefusal> {
        self.targets.get(name).ok_or_else(|| {
            if self.removed.contains(name) { LoginRefusal::TargetRemoved } else { LoginRefusal::NotFound }
        })
    }

    /// The identity of the nexus between two ports.
    pub(crate) fn nexus(&self, initiator: &InitiatorPort, port: &TargetPort) -> Nexus {
        Nexus {
            initiator: initiator.clone(),
            target: port.clone(),
            // The default is never used: every port of a served target has a number.
            relative_target_port: self.port_numbers.of(port).unwrap_or_default(),
        }
    }

    /// The distinct logical units.
    pub(crate) fn units(&self) -> impl Iterator<Item = &Arc<Unit>> {
        let mut seen = BTreeSet::new();
        let all = self.targets.values().flat_map(|target| target.units.values());
        all.filter(move |unit| seen.insert(Arc::as_ptr(unit)))
    }

    /// The ports of target `name`: one for each portal group in `groups` that exists on this server.
    pub(crate) fn ports_in(&self, name: &IscsiName, groups: &PortalGroups) -> Vec<TargetPort> {
        ports_in(&self.groups, name, groups)
    }

    /// The target ports of a target that is served.
    fn ports_of(&self, target: &Target) -> Vec<TargetPort> {
        self.ports_in(&target.name, &target.portal_groups)
    }

    /// Assigns relative target port identifiers, preferring those in `known` if they are free. Returns all
    /// assignments.
    pub(crate) fn number(
        &mut self,
        ports: Vec<TargetPort>,
        known: &PortNumbers,
    ) -> Result<&PortNumbers, TooManyPorts> {
        let mut numbers = self.port_numbers.clone();
        numbers.adopt(known.iter().map(|(port, number)| (port.clone(), number)));
        numbers.assign(ports)?;
        numbers.assign(known.iter().map(|(port, _)| port.clone()))?;
        self.port_numbers = numbers;
        Ok(&self.port_numbers)
    }

    /// Validates new targets, and lists the state to load before [`Topology::add_targets`].
    pub(crate) fn plan_targets(&self, configs: &[TargetConfig]) -> Result<LoadPlan, StartError> {
        self.ports_of_new(configs)?;
        self.plan(exports(configs.iter().map(|config| (&config.name, &config.luns[..])))?)
    }

    /// Validates a new LUN, and lists the state to load before [`Topology::add_lun`].
    pub(crate) fn plan_lun(&self, target: &Target, lun: &LunConfig) -> Result<LoadPlan, StartError> {
        check_new_lun(target, lun)?;
        self.plan(exports([(&target.name, std::slice::from_ref(lun))])?)
    }

    fn plan(&self, mut exports: Vec<Export>) -> Result<LoadPlan, StartError> {
        let served = self.served(exports.iter().map(|export| &export.unit));
        exports.retain(|export| !served.contains_key(&Arc::as_ptr(&export.unit)));
        for Export { unit, first: (name, number), .. } in &exports {
            // If this LUN was served before, stop its old `Unit` from changing the stored reservations, which
            // are about to be loaded.
            if self.retired.get(&unit.device.identity.naa).is_some_and(|before| !before.try_retire_keeper()) {
                return Err(StartError::ReservationsChange { name: name.clone(), number: *number });
            }
        }
        Ok(LoadPlan { exports, unit_removals: self.unit_removals, events: self.context.events.clone() })
    }

    /// Whether `stored` is still valid, meaning that no logical unit was removed while it was being loaded.
    /// If it is stale, the caller must load it again with a new `LoadPlan`.
    pub(crate) const fn is_current(&self, stored: &Stored) -> bool {
        stored.unit_removals == self.unit_removals
    }

    /// The ports of targets that are to be added.
    fn ports_of_new(
        &self,
        configs: &[TargetConfig],
    ) -> Result<BTreeMap<IscsiName, Vec<TargetPort>>, StartError> {
        let mut all = BTreeMap::new();
        for config in configs {
            let (name, ports) = (config.name.clone(), self.ports_in(&config.name, &config.portal_groups));
            if self.targets.contains_key(&name) || all.contains_key(&name) {
                return Err(StartError::DuplicateTarget { name });
            }
            if ports.is_empty() {
                return Err(StartError::NoPortalOfTarget { name });
            }
            all.insert(name, ports);
        }
        Ok(all)
    }

    /// Adds targets with their units.
    ///
    /// # Errors
    /// Fails without adding a target if a name is taken, a target has no portal, or there are too many ports.
    pub(crate) fn add_targets(
        &mut self,
        configs: Vec<TargetConfig>,
        settings: &Settings,
        stored: Stored,
    ) -> Result<(), StartError> {
        let ports = self.ports_of_new(&configs)?;
        let in_order = configs.iter().filter_map(|config| ports.get(&config.name)).flatten();
        self.number(in_order.cloned().collect(), &PortNumbers::default())?;
        let served = self.served(configs.iter().flat_map(|config| &config.luns).map(|lun| &lun.unit));
        let units = self.build(served, stored, &ports, settings)?;
        for config in configs {
            let luns = config.luns.iter();
            let view: LunView = luns
                .filter_map(|lun| Some((lun.number, units.get(&Arc::as_ptr(&lun.unit))?.clone())))
                .collect();
            self.removed.remove(&config.name);
            self.targets.insert(config.name.clone(), Arc::new(Target::new(config, view)));
        }
        self.refresh_ports();
        Ok(())
    }

    /// Removes a target and returns it.
    pub(crate) fn remove_target(&mut self, name: &IscsiName) -> Option<Arc<Target>> {
        let target = self.targets.remove(name)?;
        if self.removed.len() < TARGETS_REMOVED_REMEMBERED_MAX {
            self.removed.insert(name.clone());
        }
        for unit in target.units.values() {
            self.retire(unit);
        }
        self.refresh_ports();
        Some(target)
    }

    /// Adds a LUN to an existing target.
    ///
    /// # Errors
    /// Fails without adding it if the target already has this number, or there are too many ports.
    pub(crate) fn add_lun(
        &mut self,
        target: &Arc<Target>,
        lun: &LunConfig,
        settings: &Settings,
        stored: Stored,
    ) -> Result<(), StartError> {
        check_new_lun(target, lun)?;
        let ports = BTreeMap::from([(target.name.clone(), self.ports_of(target))]);
        let served = self.served([&lun.unit]);
        let is_new = served.is_empty();
        let unit = self.build(served, stored, &ports, settings)?.remove(&Arc::as_ptr(&lun.unit));
        let mut changed = Target::clone(target);
        changed.units.extend(unit.map(|unit| (lun.number, unit)));
        self.targets.insert(target.name.clone(), Arc::new(changed));
        // A new unit is built with its ports.
        if !is_new {
            self.refresh_ports();
        }
        Ok(())
    }

    /// Removes a LUN from an existing target. Returns whether another LUN still exports its unit.
    pub(crate) fn remove_lun(&mut self, target: &Arc<Target>, number: u16) -> bool {
        let mut changed = Target::clone(target);
        let unit = changed.units.remove(&number);
        self.targets.insert(changed.name.clone(), Arc::new(changed));
        self.refresh_ports();
        unit.is_some_and(|unit| !self.retire(&unit))
    }

    /// Retires a unit if no target exports it any more, keeping its in-memory reservations. Returns whether
    /// it did.
    fn retire(&mut self, unit: &Arc<Unit>) -> bool {
        let last = !self.units().any(|other| Arc::ptr_eq(other, unit));
        if last {
            self.unit_removals += 1;
            // Free the previously removed units that have no reservation keys registered. Keep a unit that is
            // still referenced, because a session that has not ended yet can still register a key.
            self.retired.retain(|_, other| Arc::strong_count(other) > 1 || is_registered(other));
            self.retired.insert(unit.config.device.identity.naa.clone(), unit.clone());
        }
        last
    }

    /// Whether reservation keys are registered on the logical unit `naa`. Also checks removed units, whose
    /// registrations may exist only in memory.
    pub(crate) fn has_registrations(&self, naa: &[u8]) -> bool {
        let mut own = self.units().chain(self.retired.values());
        own.any(|unit| unit.config.device.identity.naa == naa && is_registered(unit))
    }

    /// Whether the served logical unit `naa` might be denying an initiator access, because it has
    /// registrations or its reservation record was lost.
    pub(crate) fn may_fence(&self, naa: &[u8]) -> bool {
        let mut own = self.units().filter(|unit| unit.config.device.identity.naa == naa);
        own.any(|unit| is_registered(unit) || unit.lock().reservation_record().lost)
    }

    /// Drops the removed logical units and their in-memory reservations, for a simulated power failure.
    pub(crate) fn forget_retired(&mut self) {
        self.retired.clear();
    }

    /// Those of the units `wanted` that are served.
    fn served<'a>(&self, wanted: impl IntoIterator<Item = &'a Arc<UnitConfig>>) -> Units {
        let wanted: BTreeSet<_> = wanted.into_iter().map(Arc::as_ptr).collect();
        let all = self.targets.values().flat_map(|target| target.units.values());
        let found = all.filter(|unit| wanted.contains(&Arc::as_ptr(&unit.config)));
        found.map(|unit| (Arc::as_ptr(&unit.config), unit.clone())).collect()
    }

    /// Creates the logical units in `stored` that are not among the served `units`, and returns both.
    fn build(
        &mut self,
        mut units: Units,
        stored: Stored,
        ports: &BTreeMap<IscsiName, Vec<TargetPort>>,
        settings: &Settings,
    ) -> Result<Units, StartError> {
        let mut returned = Vec::new();
        for StoredUnit { export, device, metadata, keeper, record } in stored.units {
            if units.contains_key(&Arc::as_ptr(&export.unit)) {
                continue;
            }
            // If the unit was removed earlier, reuse its in-memory reservations, unless the stored
            // reservation record has changed in the meantime.
            let naa = export.unit.device.identity.naa.clone();
            let before = self.retired.get(&naa).filter(|before| keeper.follows(&before.keeper));
            let record = before.map_or(record, |before| before.lock().reservation_record().clone());
            let (numbers, registered) = (&mut self.port_numbers, record.registrations.keys());
            let own: Vec<_> =
                export.places.keys().filter_map(|name| ports.get(name)).flatten().cloned().collect();
            let is_shared = export.unit.reservations.store.is_shared();
            // Reserve relative port numbers for the target ports named in registrations, even if those ports
            // are no longer served. Skip this if gateways share the reservation record, since each gateway
            // numbers its own ports.
            if !is_shared {
                numbers.adopt(
                    registered.clone().map(|nexus| (nexus.target.clone(), nexus.relative_target_port)),
                );
                numbers.assign(registered.map(|nexus| nexus.target.clone()))?;
            }
            let record = record
                .with_port_numbers(|port| numbers.of(port).filter(|_| !is_shared || own.contains(port)));
            let ports = numbered(own, numbers);
            let device = device.with_reservations(ReservationSetup {
                ports,
                force_persist: settings.force_aptpl,
                record,
            });
            let device =
                device.with_sole_gateway(!is_shared).with_forced_write_through(settings.force_write_through);
            let unit = Unit::new(
                device,
                export.unit.clone(),
                metadata,
                keeper,
                &self.context,
                self.transport.clone(),
            );
            let unit = Arc::new(unit);
            attachments::start(&unit);
            units.insert(Arc::as_ptr(&export.unit), unit);
            returned.push(naa);
        }
        returned.iter().for_each(|naa| drop(self.retired.remove(naa)));
        Ok(units)
    }

    /// Updates the target ports of every unit.
    fn refresh_ports(&self) {
        let mut ports: HashMap<*const Unit, Vec<TargetPort>> = HashMap::new();
        for target in self.targets.values() {
            let own = self.ports_of(target);
            for unit in BTreeSet::from_iter(target.units.values().map(Arc::as_ptr)) {
                ports.entry(unit).or_default().extend(own.iter().cloned());
            }
        }
        for unit in self.units() {
            let own = ports.remove(&Arc::as_ptr(unit)).unwrap_or_default();
            unit.lock().set_ports(numbered(own, &self.port_numbers));
        }
    }
}

fn is_registered(unit: &Unit) -> bool {
    !unit.lock().reservation_record().registrations.is_empty()
}

fn ports_in(all: &[PortalGroupTag], name: &IscsiName, groups: &PortalGroups) -> Vec<TargetPort> {
    let own = all.iter().filter(|group| groups.contains(**group));
    own.map(|&portal_group| TargetPort { name: name.clone(), portal_group }).collect()
}

fn numbered(ports: impl IntoIterator<Item = TargetPort>, numbers: &PortNumbers) -> Vec<ExportPort> {
    let numbered = ports.into_iter().filter_map(|target| {
        let relative = numbers.of(&target)?;
        Some(ExportPort { target, relative })
    });
    numbered.collect()
}

fn check_new_lun(target: &Target, lun: &LunConfig) -> Result<(), StartError> {
    let (name, number) = (target.name.clone(), lun.number);
    if target.units.contains_key(&number) {
        return Err(StartError::DuplicateLun { name, number });
    }
    Ok(())
}
