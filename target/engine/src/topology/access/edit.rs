//! Checks and changes of access rules, which the configuration file and the control API share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun;

use super::{Authenticates, Entry, Grant, Others, ReadOnly, Rules, Selector};
use crate::topology::config::LunMap;
use crate::topology::sources::Network;

/// An entry that the rules cannot have.
#[derive(Debug, thiserror::Error)]
pub enum InvalidEntry {
    #[error("this initiator appears twice")]
    Twice,
    #[error("the entry for {0} has the same network")]
    SameNetwork(Selector),
    #[error("this initiator sees no LUN {0}; name read-only LUNs by the numbers that it sees")]
    UnseenLun(u16),
}

/// Finds the selectors that have a name and a network in common, without comparing each with all others. A
/// login would match both of them equally well.
#[derive(Default)]
pub struct Ties(BTreeMap<(Option<IscsiName>, Network), Arc<Selector>>);

impl Ties {
    pub fn of<A>(rules: &Rules<A>) -> Self {
        let mut ties = Self::default();
        for selector in rules.entries.keys() {
            ties.add(selector);
        }
        ties
    }

    fn add(&mut self, selector: &Selector) {
        let shared = Arc::new(selector.clone());
        for network in &selector.from {
            self.0.insert((selector.name.clone(), *network), shared.clone());
        }
    }

    fn with(&self, selector: &Selector) -> impl Iterator<Item = &Selector> {
        selector
            .from
            .iter()
            .filter_map(|network| self.0.get(&(selector.name.clone(), *network)).map(Arc::as_ref))
    }
}

impl<A: Default> Default for Rules<A> {
    fn default() -> Self {
        Self { others: Others::Unset, ..Self::open(A::default()) }
    }
}

impl<A: Clone + PartialEq> Rules<A> {
    /// Whether a generated configuration file must set `others`, the policy for unlisted initiators. With
    /// entries it does, so that deleting the last one cannot widen access.
    pub fn needs_others_key(&self) -> bool {
        self.others != Others::Unset
    }

    /// Adds an entry, which closes the target to others unless it was opened explicitly. `ties` must have been
    /// made from these rules.
    pub fn insert(
        &mut self,
        ties: &mut Ties,
        selector: Selector,
        entry: Entry<A>,
    ) -> Result<(), InvalidEntry> {
        if self.entries.contains_key(&selector) {
            return Err(InvalidEntry::Twice);
        }
        if let Some(other) = ties.with(&selector).find(|other| self.entries.contains_key(other)) {
            return Err(InvalidEntry::SameNetwork(other.clone()));
        }
        ties.add(&selector);
        self.entries.insert(selector, entry);
        if self.others == Others::Unset {
            self.others = Others::Deny;
        }
        Ok(())
    }

    /// The entries other than its own whose logins an entry for `selector` would take over, or that have its name.
    pub fn related(&self, selector: &Selector) -> impl Iterator<Item = (&Selector, &Entry<A>)> {
        self.entries.iter().filter(move |(other, _)| {
            *other != selector
                && (other.underlies(selector) || other.name.is_some() && other.name == selector.name)
        })
    }

    /// Takes all LUNs from the logins that `selector` has an entry for. If a less specific rule would then admit
    /// some of them, the entry stays, without a LUN. Returns whether it was removed, or `None` if there is none.
    fn revoke(&mut self, selector: &Selector) -> Option<bool> {
        let entry = self.entries.remove(selector)?;
        let is_last =
            self.others == Others::Deny && !self.entries.keys().any(|other| other.underlies(selector));
        if !is_last {
            let grant = Grant { luns: Some(LunMap::new()), read_only: ReadOnly::NONE };
            self.entries.insert(selector.clone(), Entry { grant, ..entry });
        }
        Some(is_last)
    }

    /// Removes the grants of a removed LUN, so that none applies to the next disk with its number. `remaining` has
    /// the target's other LUNs.
    pub fn remove_lun(&mut self, number: u16, remaining: &[u16]) {
        self.read_only_luns.remove(&number);
        self.offline_luns.remove(&number);
        for Entry { grant: Grant { luns, read_only }, .. } in self.entries.values_mut() {
            // Without a map, the initiator could write to a LUN that was protected when it is added again.
            if luns.is_none() && matches!(read_only, ReadOnly::Luns(numbers) if numbers.contains(&number)) {
                *luns = Some(remaining.iter().map(|own| (*own, *own)).collect());
            }
            let Some(map) = luns else { continue };
            map.retain(|_, own| *own != number);
            if let ReadOnly::Luns(numbers) = read_only {
                numbers.retain(|seen| map.contains_key(seen));
            }
        }
    }

    /// Like [`Self::remove_lun`] for each of `numbers`, but spares the entries that are as in `saved`.
    pub fn remove_unsaved_grants(&mut self, saved: &Self, numbers: &[u16], remaining: &[u16]) {
        let mut spared = self.entries.clone();
        spared.retain(|selector, entry| saved.entries.get(selector) == Some(entry));
        numbers.iter().for_each(|number| self.remove_lun(*number, remaining));
        self.entries.extend(spared);
        self.read_only_luns.extend(numbers.iter().filter(|number| saved.read_only_luns.contains(number)));
    }

    /// Three-way merge: returns these rules with the changes between the `old` and `new` configuration files
    /// applied.
    pub fn updated(&self, old: &Self, new: &Self) -> Self {
        fn pick<T: Clone + PartialEq>(own: &T, old: &T, new: &T) -> T {
            if old == new { own } else { new }.clone()
        }
        let mut entries = self.entries.clone();
        entries
            .retain(|selector, _| !old.entries.contains_key(selector) || new.entries.contains_key(selector));
        let ties = Ties::of(self);
        for (selector, entry) in new.entries.iter().filter(|(key, entry)| old.entries.get(key) != Some(entry))
        {
            for other in ties.with(selector) {
                entries.remove(other);
            }
            entries.insert(selector.clone(), entry.clone());
        }
        let others = match pick(&self.others, &old.others, &new.others) {
            // Deleting the last entry from a file must not admit those whom the entries kept out.
            Others::Unset if !entries.is_empty() || !self.entries.is_empty() => Others::Deny,
            others => others,
        };
        Self {
            sources: pick(&self.sources, &old.sources, &new.sources),
            // Replace the authentication as a whole. Merging user by user could combine two removals into an
            // empty user list, which would turn authentication off.
            authentication: pick(&self.authentication, &old.authentication, &new.authentication),
            entries,
            others,
            one_port_per_name: pick(&self.one_port_per_name, &old.one_port_per_name, &new.one_port_per_name),
            read_only_luns: merged(&self.read_only_luns, &old.read_only_luns, &new.read_only_luns),
            offline_luns: merged(&self.offline_luns, &old.offline_luns, &new.offline_luns),
        }
    }
}

impl<A: Clone + PartialEq + Authenticates> Rules<A> {
    /// Revokes `selector` even if only a wider rule admits it, and a name at all of its addresses. Returns whether
    /// no entry stays, or `None` if nothing admits it.
    pub fn revoke_all(&mut self, selector: &Selector) -> Option<bool> {
        let is_covered = |other: &&Selector| selector.from.is_empty() && other.name == selector.name;
        let mut selectors: BTreeSet<_> = self.entries.keys().filter(is_covered).cloned().collect();
        let others = self.others_in_force();
        let is_open = matches!(others, Others::Allow | Others::ReadOnly);
        if !self.entries.contains_key(selector)
            && (is_open || self.entries.keys().any(|other| other.underlies(selector)))
        {
            let entry = Entry { grant: Grant::FULL, authentication: None };
            self.insert(&mut Ties::of(self), selector.clone(), entry).ok()?;
            // The new entry must not close the target to others.
            self.others = others;
        }
        selectors.insert(selector.clone());
        selectors.iter().filter_map(|selector| self.revoke(selector)).reduce(|one, other| one && other)
    }
}

impl Selector {
    /// Whether this selector is less specific than `other` for some login that matches both.
    #[doc(hidden)]
    pub fn underlies(&self, other: &Self) -> bool {
        let mut pairs = self.from.iter().flat_map(|own| other.from.iter().map(move |theirs| (*own, *theirs)));
        if self.name == other.name {
            return self.from.is_empty() || pairs.any(|(own, theirs)| own.contains(theirs));
        }
        self.name.is_none()
            && (other.from.is_empty()
                || pairs.any(|(own, theirs)| own.contains(theirs) || theirs.contains(own)))
    }

    /// A warning if the name has no standard form, since it may be a mistake that locks the initiator out.
    pub fn note(&self) -> Option<String> {
        let name = self.name.as_ref().filter(|name| !name.is_standard())?.as_given();
        Some(format!(
            "the allowed initiator {name:?} is not a standard iSCSI name; it must be the whole name that the initiator sends"
        ))
    }
}

impl Grant {
    /// Validates the LUN map. Returns an error message and a suggested fix for each problem.
    pub fn map_problems(&self, exists: impl Fn(u16) -> bool) -> Vec<(String, String)> {
        let (mut problems, mut shown) = (Vec::new(), BTreeSet::new());
        for (seen, lun) in self.luns.iter().flatten() {
            if !shown.insert(lun) {
                let help = "an initiator would see it as two disks: remove one";
                problems.push((format!("LUN {lun} is shown under two numbers"), help.into()));
            }
            if !exists(*lun) {
                let help = "name LUNs of this target; leave `luns` out to show all";
                problems.push((format!("this target has no LUN {lun}"), help.into()));
            }
            if *seen > Lun::NUMBER_MAX {
                let help = format!("LUN numbers go from 0 to {}", Lun::NUMBER_MAX);
                problems.push((format!("LUN {seen} is too high"), help));
            }
        }
        problems
    }

    /// Checks that each LUN number in `read_only` is visible to the initiator. A wrong number would leave the
    /// intended LUN writable.
    pub fn check_read_only(&self, exists: impl Fn(u16) -> bool) -> Result<(), InvalidEntry> {
        let ReadOnly::Luns(numbers) = &self.read_only else { return Ok(()) };
        let is_seen =
            |seen: u16| self.luns.as_ref().map_or_else(|| exists(seen), |map| map.contains_key(&seen));
        numbers
            .iter()
            .find(|seen| !is_seen(**seen))
            .map_or(Ok(()), |seen| Err(InvalidEntry::UnseenLun(*seen)))
    }
}

/// `own`, without the numbers that `new` has lost since `old`, and with those that it has gained.
fn merged(own: &BTreeSet<u16>, old: &BTreeSet<u16>, new: &BTreeSet<u16>) -> BTreeSet<u16> {
    &(own - &(old - new)) | &(new - old)
}
