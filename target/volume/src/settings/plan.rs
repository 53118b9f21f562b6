//! Computes the difference between two configurations, without applying it.
//!
//! A LUN whose image or options differ is updated in place if possible. Otherwise it is removed and added again, as
//! is any LUN that is `same_as` it. If settings that need a restart differ, all of them are reported and there is no
//! plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use lunkeep_common::name::IscsiName;

use super::io::LunIo;
use super::lun::LunSettings;
use super::model::{LunSource, ServeSpec, TargetSpec};
use super::spec::LunAddress;

/// The difference between two configurations.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Targets to remove.
    pub removed_targets: Vec<IscsiName>,
    /// New targets, with only their image LUNs; `same_as` LUNs are in `added_luns`.
    pub added_targets: Vec<(IscsiName, TargetSpec)>,
    /// Targets whose access rules, login keys, alias or redirection are different.
    pub changed_targets: Vec<(IscsiName, TargetSpec)>,
    /// Removed or replaced LUNs of the remaining targets.
    pub removed_luns: Vec<LunAddress>,
    /// New or replaced LUNs.
    pub added_luns: Vec<(LunAddress, LunSource)>,
    /// LUNs whose options are changed in place.
    pub updated_luns: Vec<(LunAddress, LunSettings)>,
    /// Image LUNs that are new or replaced, or whose I/O settings changed.
    pub io: Vec<IoChange>,
}

/// What a reload does to the I/O settings of a LUN.
#[derive(Clone, Debug)]
pub struct IoChange {
    pub lun: LunAddress,
    /// `None` if the reload adds or replaces the LUN.
    pub old: Option<LunIo>,
    pub new: LunIo,
}

impl Plan {
    /// Whether the plan keeps a served LUN, rather than removing or replacing it.
    pub fn keeps(&self, lun: &LunAddress) -> bool {
        !self.removed_targets.contains(&lun.target) && !self.removed_luns.contains(lun)
    }

    /// Drops `lun`, and the LUNs that are `same_as` it, from the planned additions. Returns the dropped LUNs.
    pub fn leave_out(&mut self, lun: &LunAddress) -> Vec<LunAddress> {
        for (_, target) in self.added_targets.iter_mut().filter(|(name, _)| *name == lun.target) {
            target.luns.remove(&lun.number);
        }
        let mut left_out = vec![lun.clone()];
        self.added_luns.retain(|(own, source)| {
            let is_export = matches!(source, LunSource::SameAs(origin) if origin == lun);
            left_out.extend(is_export.then(|| own.clone()));
            own != lun && !is_export
        });
        left_out
    }

    /// Computes the changes that turn `old` into `new`. Every target in both must have a name. `may_update`
    /// says whether a LUN's new settings can be applied without removing the LUN.
    ///
    /// # Errors
    /// Returns the keys that differ and need a restart.
    pub fn between(
        old: &ServeSpec,
        new: &ServeSpec,
        may_update: &dyn Fn(&LunAddress, &LunSettings) -> bool,
    ) -> Result<Self, Vec<String>> {
        let restart = needs_restart(old, new);
        if !restart.is_empty() {
            return Err(restart);
        }
        let (old, new) = (by_name(old), by_name(new));
        let mut plan = Self {
            removed_targets: old
                .keys()
                .filter(|name| !new.contains_key(*name))
                .map(|&name| name.clone())
                .collect(),
            ..Self::default()
        };
        plan.updated_luns = updatable(&old, &new);
        plan.updated_luns.retain(|(lun, settings)| may_update(lun, settings));
        let replaced = replaced(&old, &new, &plan.updated_luns.iter().map(|(lun, _)| lun).collect());
        for (&name, &target) in &new {
            let address = |number: u16| LunAddress { target: name.clone(), number };
            match old.get(name) {
                None => {
                    let (images, shared) = target
                        .luns
                        .iter()
                        .partition::<Vec<_>, _>(|(_, source)| matches!(source, LunSource::Image(_)));
                    let luns = images.into_iter().map(|(number, source)| (*number, source.clone()));
                    let spec = TargetSpec { luns: luns.collect(), ..TargetSpec::clone(target) };
                    plan.added_targets.push((name.clone(), spec));
                    plan.added_luns.extend(
                        shared.into_iter().map(|(number, source)| (address(*number), source.clone())),
                    );
                }
                Some(before) => {
                    if !same_settings(before, target) {
                        plan.changed_targets.push((name.clone(), TargetSpec::clone(target)));
                    }
                    let gone = before.luns.keys().filter(|number| {
                        !target.luns.contains_key(number) || replaced.contains(&(name, **number))
                    });
                    plan.removed_luns.extend(gone.map(|number| address(*number)));
                    let come = target.luns.iter().filter(|(number, _)| {
                        !before.luns.contains_key(number) || replaced.contains(&(name, **number))
                    });
                    plan.added_luns.extend(come.map(|(number, source)| (address(*number), source.clone())));
                }
            }
            for (number, lun) in target.images() {
                let before = match old.get(name).and_then(|before| before.luns.get(&number)) {
                    Some(LunSource::Image(before)) if !replaced.contains(&(name, number)) => {
                        Some(before.io())
                    }
                    _ => None,
                };
                if before != Some(lun.io()) {
                    plan.io.push(IoChange { lun: address(number), old: before, new: lun.io() });
                }
            }
        }
        // Add `same_as` LUNs last, because the LUNs that they refer to must exist first.
        plan.added_luns.sort_by_key(|(_, source)| matches!(source, LunSource::SameAs(_)));
        Ok(plan)
    }
}

fn by_name(spec: &ServeSpec) -> BTreeMap<&IscsiName, &TargetSpec> {
    spec.targets.iter().filter_map(|target| Some((target.name.as_ref()?, target))).collect()
}

/// The LUNs whose changed options can all be applied without removing the LUN. If an identifier such as a
/// serial number moves from one LUN to another, neither LUN qualifies, so that initiators never see the
/// identifier on two disks.
fn updatable(
    old: &BTreeMap<&IscsiName, &TargetSpec>,
    new: &BTreeMap<&IscsiName, &TargetSpec>,
) -> Vec<(LunAddress, LunSettings)> {
    let (old, new) = (images(old), images(new));
    let mut users: BTreeMap<String, BTreeSet<&LunAddress>> = BTreeMap::new();
    for (lun, settings) in old.iter().chain(&new) {
        for identifier in settings.identifiers() {
            users.entry(identifier).or_default().insert(lun);
        }
    }
    let passing: BTreeSet<_> = users.into_values().filter(|luns| luns.len() > 1).flatten().collect();
    let is_updatable = |(lun, settings): &(&LunAddress, &&LunSettings)| {
        !passing.contains(lun)
            && old.get(lun).is_some_and(|old| old.needs_update(settings) && !old.needs_reopen(settings))
    };
    new.iter()
        .filter(is_updatable)
        .map(|(lun, settings)| (lun.clone(), LunSettings::clone(settings)))
        .collect()
}

fn images<'a>(targets: &BTreeMap<&'a IscsiName, &'a TargetSpec>) -> BTreeMap<LunAddress, &'a LunSettings> {
    let all = targets.iter().flat_map(|(&name, &target)| {
        target.images().map(move |(number, lun)| (LunAddress { target: name.clone(), number }, lun))
    });
    all.collect()
}

/// The LUNs that must be removed and added again: those that differ between `old` and `new` and are not
/// `updated` in place, and the `same_as` LUNs that refer to them.
fn replaced<'a>(
    old: &BTreeMap<&'a IscsiName, &'a TargetSpec>,
    new: &BTreeMap<&'a IscsiName, &'a TargetSpec>,
    updated: &BTreeSet<&LunAddress>,
) -> BTreeSet<(&'a IscsiName, u16)> {
    let mut replaced = BTreeSet::new();
    let stays = |target: &IscsiName, number: u16| {
        let is_there = |all: &BTreeMap<&IscsiName, &TargetSpec>| {
            all.get(target).is_some_and(|target| target.luns.contains_key(&number))
        };
        is_there(old) && is_there(new)
    };
    for (name, target) in new {
        let Some(before) = old.get(name) else { continue };
        for (number, source) in &target.luns {
            if before.luns.get(number).is_some_and(|other| !same_lun(other, source))
                && !updated.contains(&LunAddress { target: (*name).clone(), number: *number })
            {
                replaced.insert((*name, *number));
            }
        }
    }
    let direct = replaced.clone();
    for (name, target) in new {
        for (number, source) in &target.luns {
            let LunSource::SameAs(origin) = source else { continue };
            let is_reopened = !stays(&origin.target, origin.number)
                || direct.iter().any(|(name, number)| **name == origin.target && *number == origin.number);
            if is_reopened && stays(name, *number) {
                replaced.insert((*name, *number));
            }
        }
    }
    replaced
}

fn same_lun(one: &LunSource, other: &LunSource) -> bool {
    match (one, other) {
        (LunSource::Image(one), LunSource::Image(other)) => !one.needs_update(other),
        _ => one == other,
    }
}

fn same_settings(one: &TargetSpec, other: &TargetSpec) -> bool {
    one.alias == other.alias
        && one.access == other.access
        && one.redirect == other.redirect
        && one.login == other.login
}

/// The names of the server-wide access settings that differ between `old` and `new`. The new values apply to
/// clients that connect after the reload.
pub fn changed_access_settings(old: &ServeSpec, new: &ServeSpec) -> impl Iterator<Item = &'static str> {
    let same = [
        ("[discovery]", old.discovery == new.discovery && old.discovery_sources == new.discovery_sources),
        ("single_path", old.single_path == new.single_path),
        ("[web]", old.web == new.web),
    ];
    same.into_iter().filter(|(_, same)| !same).map(|(table, _)| table)
}

fn door(spec: &ServeSpec) -> Option<SocketAddr> {
    spec.web.as_ref().map(|web| web.listen)
}

fn needs_restart(old: &ServeSpec, new: &ServeSpec) -> Vec<String> {
    let fixed = [
        ("[[portal]]", old.portals == new.portals),
        ("[limits] or [reservations]", old.settings == new.settings),
        ("state", old.state == new.state),
        ("control", old.control == new.control),
        ("`listen` of [web]", door(old) == door(new)),
        ("faults", old.faults == new.faults),
        ("parent_dirs", old.parent_dirs == new.parent_dirs),
        ("chap_algorithms", old.chap_algorithms == new.chap_algorithms),
        ("io_engine", old.engine == new.engine),
        ("`memory_budget` of [limits]", old.memory_budget == new.memory_budget),
        ("gateway", old.ceph.gateway == new.ceph.gateway),
        ("group", old.ceph.group == new.ceph.group),
        ("ceph_conf", old.ceph.client.conf == new.ceph.client.conf),
        ("ceph_id", old.ceph.client.id == new.ceph.client.id),
        ("ceph_keyring", old.ceph.client.keyring == new.ceph.client.keyring),
    ];
    let mut restart: Vec<String> =
        fixed.iter().filter(|(_, same)| !same).map(|(what, _)| (*what).to_owned()).collect();
    let before = by_name(old);
    for (name, target) in by_name(new) {
        if before.get(name).is_some_and(|before| before.portal_groups != target.portal_groups) {
            restart.push(format!("portal_groups of target {name}"));
        }
    }
    restart
}

#[cfg(test)]
mod tests;
