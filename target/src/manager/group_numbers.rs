//! Keeps a LUN number of a gateway group from changing its disk.
//!
//! A gateway does not know the sessions of the others, which may be paused or down, and their initiators can
//! arrive here at any time. So it remembers what every initiator may have seen, until `--force` overrides
//! that. A group with one configuration stores this with it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::MutexGuard;

use lunkeep_common::name::IscsiName;

use super::membership::lock;
use super::state::{DiskId, Luns, Manager};
use crate::gateway::GatewayLun;
use crate::gateway::group::Binding;
use crate::iscsi::access::{Others, Selector};
use crate::iscsi::config::LunMap;
use crate::settings::access::AccessRules;
use crate::settings::model::{ServeSpec, TargetSpec};
use crate::settings::spec::LunAddress;
use crate::volume::lun::gateway_of;

/// The oldest are forgotten first.
const RETIRED_MAX: usize = 20_000;

/// The entries of `access`, and `None` for all others if they are admitted, each with its LUN map.
fn viewers(access: &AccessRules) -> Vec<(Option<String>, Option<&LunMap>)> {
    let entries = access
        .entries
        .iter()
        .map(|(selector, entry)| (Some(selector.to_string()), entry.grant.luns.as_ref()));
    entries.chain((access.others != Others::Deny).then_some((None, None))).collect()
}

/// Whether one initiator may match both of these viewers.
fn may_overlap(one: Option<&String>, other: Option<&String>) -> bool {
    fn name(viewer: Option<&String>) -> Option<&str> {
        viewer?.split(" from ").next().filter(|name| *name != Selector::ANY_NAME)
    }
    name(one).zip(name(other)).is_none_or(|(one, other)| one == other)
}

fn bindings(target: &IscsiName, access: &AccessRules, luns: &Luns) -> Vec<Binding> {
    let mut all = Vec::new();
    for (initiator, view) in viewers(access) {
        let numbers: Vec<(u16, u16)> = match view {
            None => luns.keys().map(|&own| (own, own)).collect(),
            Some(map) => map.iter().map(|(&seen, &own)| (seen, own)).collect(),
        };
        all.extend(numbers.into_iter().filter_map(|(number, own)| {
            let DiskId { path, naa, block, .. } = luns.get(&own)?.clone();
            let (target, initiator) = (target.to_string(), initiator.clone());
            Some(Binding { target, initiator, number, image: path, naa, block_len: block })
        }));
    }
    all
}

fn disk(binding: &Binding) -> DiskId {
    DiskId { path: binding.image.clone(), naa: binding.naa, file: None, block: binding.block_len }
}

/// The pairs of an index into `known` and the binding of `new` that takes its place. `new` is of one target.
fn successions<'a>(known: &[Binding], access: &AccessRules, new: &'a [Binding]) -> Vec<(usize, &'a Binding)> {
    let named: BTreeSet<_> = viewers(access).into_iter().filter_map(|(name, _)| name).collect();
    let mut by_number = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (index, old) in known.iter().enumerate() {
        by_number.entry((&old.target, old.number)).or_default().insert(old.initiator.as_ref(), index);
    }
    let mut pairs = Vec::new();
    for binding in new {
        let Some(seen) = by_number.get(&(&binding.target, binding.number)) else { continue };
        if binding.initiator.is_some() {
            let own = binding.initiator.as_ref();
            // Initiators come from other entries if this one is new, or if those are gone.
            let is_new = !seen.contains_key(&own);
            let moves = |old: Option<&String>| is_new || old.is_some_and(|old| !named.contains(old));
            let earlier =
                seen.iter().filter(|(old, _)| **old == own || moves(**old) && may_overlap(**old, own));
            pairs.extend(earlier.map(|(_, &index)| (index, binding)));
        } else {
            let others = seen.iter().filter(|(name, _)| name.is_none_or(|name| !named.contains(name)));
            pairs.extend(others.map(|(_, &index)| (index, binding)));
        }
    }
    pairs
}

/// Removes from `known` what `new` replaces.
fn retire(known: &mut Vec<Binding>, access: &AccessRules, new: &[Binding]) {
    // What unnamed initiators have seen stays when one of them gets a name.
    let replaced: BTreeSet<usize> = successions(known, access, new)
        .into_iter()
        .filter(|(index, new)| new.initiator.is_none() || known[*index].initiator.is_some())
        .map(|(index, _)| index)
        .collect();
    let mut indices = 0..;
    known.retain(|_| indices.next().is_some_and(|index| !replaced.contains(&index)));
}

impl Manager {
    fn group_bindings(&self) -> MutexGuard<'_, Vec<Binding>> {
        lock(&self.numbers.of_group)
    }

    /// The disks that `spec` has, by target.
    fn configured<'a>(&self, spec: &'a ServeSpec, known: &[Binding]) -> Vec<(&'a AccessRules, Vec<Binding>)> {
        let served = self.inventoried();
        let mut disks: BTreeMap<_, _> = known.iter().map(|old| (old.image.clone(), disk(old))).collect();
        disks.extend(served.iter().map(|(_, lun)| DiskId::of(lun)).map(|id| (id.path.clone(), id)));
        let named = spec.targets.iter().filter_map(|target| Some((target.name.as_ref()?, target)));
        let of_target = |(name, target): (_, &'a TargetSpec)| {
            let luns = target.images().map(|(number, image)| {
                let unknown = || DiskId { path: image.path.clone(), naa: None, file: None, block: None };
                (number, disks.get(&image.path).cloned().unwrap_or_else(unknown))
            });
            (&target.access, bindings(name, &target.access, &luns.collect()))
        };
        named.map(of_target).collect()
    }

    /// Takes over what a version of the group's configuration records.
    pub(super) fn adopt_numbers(&self, retired: &[Binding], spec: &ServeSpec) {
        let known = self.group_bindings().clone();
        let current = self.configured(spec, &known).into_iter().flat_map(|(_, bindings)| bindings);
        *self.group_bindings() = retired.iter().cloned().chain(current).collect();
    }

    /// What initiators may have seen, and the group's next configuration `spec` does not show.
    pub(super) fn retired_by(&self, spec: &ServeSpec) -> Vec<Binding> {
        let mut known = self.group_bindings().clone();
        for (access, new) in self.configured(spec, &known) {
            retire(&mut known, access, &new);
        }
        known.split_off(known.len().saturating_sub(RETIRED_MAX))
    }

    /// Without one configuration, adds what `target` serves now if any gateway has an initiator.
    pub(super) fn remember_for_group(&self, target: &IscsiName) {
        let ceph = self.configuration.active().ceph.clone();
        if ceph.gateway.is_none() || ceph.group.is_some() {
            return;
        }
        let (access, mut luns) = (self.access(Some(target)).unwrap_or_default(), self.served_disks(target));
        let served = self.inventoried();
        let is_used = |number: &u16| {
            let address = LunAddress { target: target.clone(), number: *number };
            let lun = served.iter().find(|(own, _)| *own == address);
            lun.and_then(|(_, lun)| gateway_of(lun)).is_some_and(GatewayLun::has_initiators)
        };
        let (all, mut known) = (bindings(target, &access, &luns), self.group_bindings());
        retire(&mut known, &access, &all);
        luns.retain(|number, _| is_used(number));
        known.extend(bindings(target, &access, &luns));
        let excess = known.len().saturating_sub(RETIRED_MAX);
        known.drain(..excess);
    }

    /// Checks that `target` may have `luns` with `access`.
    pub(super) fn refuse_group_swap(
        &self,
        target: &IscsiName,
        access: &AccessRules,
        luns: &Luns,
    ) -> Result<(), String> {
        self.remember_for_group(target);
        let (new, known) = (bindings(target, access, luns), self.group_bindings());
        let mut pairs =
            successions(&known, access, &new).into_iter().map(|(index, new)| (&known[index], new));
        let Some((old, new)) = pairs.find(|(old, new)| !disk(old).is(&disk(new))) else { return Ok(()) };
        Err(format!(
            "{} may know LUN {} of {target} as {}, through any gateway; its writes would go to {}{}",
            new.initiator.as_ref().or(old.initiator.as_ref()).map_or("an initiator", String::as_str),
            old.number,
            old.image.display(),
            if old.image == new.image { "another disk or block size at " } else { "" },
            new.image.display()
        ))
    }

    /// The numbers of `target` that [`Self::refuse_group_swap`] would refuse for an image at `path`.
    pub(super) fn retired_in_group(&self, target: &IscsiName, path: Option<&Path>) -> BTreeSet<u16> {
        let (access, known) = (self.access(Some(target)).unwrap_or_default(), self.group_bindings().clone());
        let others = known.iter().filter(|old| old.target == target.as_str() && Some(&*old.image) != path);
        let (mut retired, viewers) = (BTreeSet::new(), viewers(&access));
        for old in others {
            let sees = viewers.iter().filter(|(name, _)| may_overlap(name.as_ref(), old.initiator.as_ref()));
            retired.extend(sees.filter_map(|(_, view)| match view {
                None => Some(old.number),
                Some(map) => map.get(&old.number).copied(),
            }));
        }
        retired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::spec::Authentication;

    fn name(text: &str) -> IscsiName {
        format!("iqn.2026-11.org.example:{text}").parse().unwrap()
    }

    fn masked(lun: u16) -> AccessRules {
        AccessRules::only(Authentication::None, [(name("guest"), Some([(0, lun)].into()))])
    }

    fn shown(access: &AccessRules) -> Vec<Binding> {
        let disk = |path: &str| DiskId { path: path.into(), naa: None, file: None, block: None };
        bindings(&name("target"), access, &[(0, disk("rbd:p/x")), (1, disk("rbd:p/y"))].into())
    }

    fn is_swap(known: &[Binding], access: &AccessRules) -> bool {
        let new = shown(access);
        successions(known, access, &new).iter().any(|(index, new)| !disk(&known[*index]).is(&disk(new)))
    }

    #[test]
    fn masks_are_compared_with_the_open_view() {
        assert!(!is_swap(&shown(&AccessRules::default()), &masked(0)));
        assert!(is_swap(&shown(&AccessRules::default()), &masked(1)));
        assert!(is_swap(&shown(&masked(1)), &AccessRules::default()));
        assert!(is_swap(&shown(&masked(1)), &masked(0)));
    }

    #[test]
    fn masks_are_compared_with_address_entries() {
        let mut by_address = masked(1);
        let (_, entry) = by_address.entries.pop_first().unwrap();
        by_address.entries.insert(Selector { name: None, from: ["::1".parse().unwrap()].into() }, entry);
        let mut both = masked(0);
        both.entries.extend(by_address.entries.clone());
        assert!(is_swap(&shown(&by_address), &both) && is_swap(&shown(&both), &by_address));
        assert!(!is_swap(&shown(&both), &both));
    }

    #[test]
    fn forced_change_is_not_refused_again() {
        for (before, after) in [(AccessRules::default(), masked(1)), (masked(1), AccessRules::default())] {
            let mut known = shown(&before);
            retire(&mut known, &after, &shown(&after));
            known.extend(shown(&after));
            assert!(!is_swap(&known, &after));
            assert!(is_swap(&known, &before));
        }
    }
}
