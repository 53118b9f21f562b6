//! Turns the [difference](super::part) between two configurations into the steps that apply it.
//!
//! A LUN whose options differ is updated in place if possible. Otherwise it is removed and added again, as is any
//! LUN that is `same_as` it. If settings that need a restart differ, all of them are reported and there is no plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use lunkeep_common::name::IscsiName;

use super::lun::LunSettings;
use super::model::{LunSource, ServeSpec, TargetSpec};
use super::part::{Part, by_name};
use super::spec::LunAddress;

/// The steps from one configuration to another.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub removed_targets: BTreeSet<IscsiName>,
    /// New targets, without their LUNs.
    pub added_targets: BTreeMap<IscsiName, TargetSpec>,
    /// Targets whose access rules, login keys, alias or redirection are different, without their LUNs.
    pub changed_targets: BTreeMap<IscsiName, TargetSpec>,
    /// Removed or replaced LUNs of the remaining targets.
    pub removed_luns: BTreeSet<LunAddress>,
    /// New or replaced LUNs, including those of new targets.
    pub added_luns: BTreeMap<LunAddress, LunSource>,
    /// LUNs that go on serving their disk under another entry: with other options, or because `same_as` now
    /// leads there another way.
    pub updated_luns: BTreeMap<LunAddress, LunSource>,
}

/// Says whether a served LUN can get new settings without being removed.
pub type MayUpdate<'a> = dyn Fn(&LunAddress, &LunSettings) -> bool + 'a;

impl Plan {
    /// Whether the plan keeps a served LUN, rather than removing or replacing it.
    pub fn keeps(&self, lun: &LunAddress) -> bool {
        !self.removed_targets.contains(&lun.target) && !self.removed_luns.contains(lun)
    }

    /// The new LUNs that have an image of their own.
    pub fn added_images(&self) -> impl Iterator<Item = (&LunAddress, &LunSettings)> {
        self.added_luns.iter().filter_map(|(lun, source)| Some((lun, source.image()?)))
    }

    /// The LUNs whose options are changed in place.
    pub fn updated_images(&self) -> impl Iterator<Item = (&LunAddress, &LunSettings)> {
        self.updated_luns.iter().filter_map(|(lun, source)| Some((lun, source.image()?)))
    }

    /// The settings that the plan gives a new or changed target.
    pub fn settings_of(&self, name: &IscsiName) -> Option<&TargetSpec> {
        self.added_targets.get(name).or_else(|| self.changed_targets.get(name))
    }

    /// Drops `lun`, and the LUNs that are `same_as` it, from the planned additions. Returns the dropped LUNs.
    pub fn leave_out(&mut self, lun: &LunAddress) -> Vec<(LunAddress, LunSource)> {
        let export = LunSource::SameAs(lun.clone());
        self.added_luns.extract_if(.., |own, source| own == lun || *source == export).collect()
    }

    /// Computes the steps that turn `old` into `new`. Every target in both must have a name.
    ///
    /// # Errors
    /// Returns the keys that differ and need a restart.
    pub fn between(
        old: &ServeSpec,
        new: &ServeSpec,
        may_update: &MayUpdate<'_>,
    ) -> Result<Self, Vec<String>> {
        let restart = needs_restart(old, new);
        if !restart.is_empty() {
            return Err(restart);
        }
        let parts = Part::between(old, new);
        let old = Luns(by_name(old));
        let new = Luns(by_name(new));
        let mut plan = Self::default();
        let mut changed = BTreeSet::new();
        for part in parts {
            match part {
                Part::Access(None) => {}
                Part::Key(name, _) | Part::Access(Some(name)) => {
                    let settings = new.0[&name].without_luns();
                    plan.changed_targets.insert(name, settings);
                }
                Part::Target(name) => match new.0.get(&name) {
                    Some(target) => plan.add_target(name, target),
                    None => drop(plan.removed_targets.insert(name)),
                },
                Part::Lun(lun) => match (old.get(&lun), new.get(&lun)) {
                    (Some(_), Some(_)) => drop(changed.insert(lun)),
                    (None, Some(source)) => drop(plan.added_luns.insert(lun, source.clone())),
                    (_, None) => drop(plan.removed_luns.insert(lun)),
                },
            }
        }
        plan.sort_images(&old, &new, &changed, may_update);
        plan.sort_exports(&old, &new);
        Ok(plan)
    }

    fn add_target(&mut self, name: IscsiName, target: &TargetSpec) {
        for (&number, source) in &target.luns {
            self.added_luns.insert(LunAddress { target: name.clone(), number }, source.clone());
        }
        self.added_targets.insert(name, target.without_luns());
    }

    fn replace(&mut self, lun: &LunAddress, source: &LunSource) {
        self.removed_luns.insert(lun.clone());
        self.added_luns.insert(lun.clone(), source.clone());
    }

    /// Decides for each of the `changed` LUNs that is to have an image whether it is updated or replaced.
    fn sort_images(
        &mut self,
        old: &Luns<'_>,
        new: &Luns<'_>,
        changed: &BTreeSet<LunAddress>,
        may_update: &MayUpdate<'_>,
    ) {
        let mut inherited = BTreeSet::new();
        let passing = self.with_passing_identifiers(old, new, changed);
        for lun in changed {
            let Some(source @ LunSource::Image(after)) = new.get(lun) else { continue };
            let Some((origin, before)) = old.origin(lun) else {
                self.replace(lun, source);
                continue;
            };
            // One `same_as` LUN can take over the image from a LUN that gives it up.
            let is_given_up = new.get(origin).and_then(LunSource::image).is_none();
            let has_disk = origin == lun || is_given_up && inherited.insert(origin);
            let is_possible = !before.needs_update(after)
                || !before.needs_reopen(after) && !passing.contains(lun) && may_update(lun, after);
            if has_disk && is_possible {
                self.updated_luns.insert(lun.clone(), source.clone());
            } else {
                self.replace(lun, source);
            }
        }
    }

    /// Replaces the `same_as` LUNs that would otherwise export another disk than the LUN that they name.
    fn sort_exports(&mut self, old: &Luns<'_>, new: &Luns<'_>) {
        for (&name, target) in &new.0 {
            for (&number, source) in &target.luns {
                let LunSource::SameAs(origin) = source else { continue };
                let lun = LunAddress { target: name.clone(), number };
                let Some(before) = old.get(&lun) else { continue };
                let disk_of = |lun| old.origin(lun).map(|(origin, _)| origin);
                if !self.keeps(origin) || disk_of(&lun) != disk_of(origin) {
                    self.replace(&lun, source);
                } else if before != source {
                    self.updated_luns.insert(lun, source.clone());
                }
            }
        }
    }

    /// The LUNs between which an identifier such as a serial number moves. They are not updated in place, so that
    /// initiators never see the identifier on two disks.
    fn with_passing_identifiers(
        &self,
        old: &Luns<'_>,
        new: &Luns<'_>,
        changed: &BTreeSet<LunAddress>,
    ) -> BTreeSet<LunAddress> {
        let mut luns: Vec<LunAddress> =
            changed.iter().chain(&self.removed_luns).chain(self.added_luns.keys()).cloned().collect();
        for name in &self.removed_targets {
            luns.extend(old.0[name].luns.keys().map(|&number| LunAddress { target: name.clone(), number }));
        }
        let mut users: BTreeMap<String, BTreeSet<&LunAddress>> = BTreeMap::new();
        for lun in &luns {
            for image in [old.get(lun), new.get(lun)].into_iter().flatten().filter_map(LunSource::image) {
                for identifier in image.identifiers() {
                    users.entry(identifier).or_default().insert(lun);
                }
            }
        }
        users.into_values().filter(|luns| luns.len() > 1).flatten().cloned().collect()
    }
}

/// The LUNs of a configuration, by target.
struct Luns<'a>(BTreeMap<&'a IscsiName, &'a TargetSpec>);

impl<'a> Luns<'a> {
    fn get(&self, lun: &LunAddress) -> Option<&'a LunSource> {
        self.0.get(&lun.target)?.luns.get(&lun.number)
    }

    /// The LUN that has the image of `lun`, and that image.
    fn origin<'b>(&self, lun: &'b LunAddress) -> Option<(&'b LunAddress, &'a LunSettings)>
    where
        'a: 'b,
    {
        match self.get(lun)? {
            LunSource::Image(image) => Some((lun, image)),
            LunSource::SameAs(origin) => Some((origin, self.get(origin)?.image()?)),
        }
    }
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
