//! Decides whether a change of access rules only takes access away.

use crate::settings::access::AccessRules;
use crate::settings::spec::Authentication;
use crate::topology::access::{Entry, Grant, Others, ReadOnly, Selector};

/// Whether `new` grants nothing that `old` denies. May say no where entries overlap.
pub fn is_within(new: &AccessRules, old: &AccessRules) -> bool {
    let fits = |narrow: &Entry<Authentication>, wide: &Entry<Authentication>| {
        let login = narrow.authentication.as_ref().unwrap_or(&new.authentication);
        grants_less(&narrow.grant, &wide.grant)
            && admits_fewer(login, wide.authentication.as_ref().unwrap_or(&old.authentication))
    };
    let entry_is_within = |(selector, entry): (&Selector, &Entry<Authentication>)| {
        if let Some(before) = old.entries.get(selector) {
            return fits(entry, before);
        }
        let may_overlap =
            |name: &Option<_>| name.is_none() || selector.name.is_none() || *name == selector.name;
        entry_of_others(old).is_some_and(|others| fits(entry, &others))
            && old.entries.iter().all(|(other, wide)| !may_overlap(&other.name) || fits(entry, wide))
    };
    // The logins of a deleted entry fall to the less specific rules.
    let deletion_is_within = |(selector, entry): (&Selector, &Entry<Authentication>)| {
        new.entries.contains_key(selector)
            || entry_of_others(new).is_none_or(|others| fits(&others, entry))
                && new.entries.iter().all(|(other, next)| !other.underlies(selector) || fits(next, entry))
    };
    let is_closed = new.others_in_force() == Others::Deny;
    // The first rule may open a target to other hosts.
    (old.has_rule() || !new.has_rule() || is_closed && new.entries.is_empty())
        && entry_of_others(new).is_none_or(|now| entry_of_others(old).is_some_and(|was| fits(&now, &was)))
        && new.one_port_per_name == old.one_port_per_name
        && new.read_only_luns.is_superset(&old.read_only_luns)
        && new.offline_luns.is_superset(&old.offline_luns)
        && new.sources.is_within(&old.sources)
        && new.entries.iter().all(entry_is_within)
        && old.entries.iter().all(deletion_is_within)
}

/// What an initiator without an entry gets.
fn entry_of_others(rules: &AccessRules) -> Option<Entry<Authentication>> {
    let read_only = match rules.others_in_force() {
        Others::Deny => return None,
        Others::ReadOnly => ReadOnly::All,
        Others::Allow | Others::Unset => ReadOnly::NONE,
    };
    Some(Entry { grant: Grant { luns: None, read_only }, authentication: None })
}

fn admits_fewer(new: &Authentication, old: &Authentication) -> bool {
    let users = new.users();
    old.users().is_empty() || !users.is_empty() && users.iter().all(|user| old.users().contains(user))
}

fn grants_less(new: &Grant, old: &Grant) -> bool {
    let Some(luns) = &new.luns else {
        return old.luns.is_none()
            && match &old.read_only {
                ReadOnly::All => new.read_only == ReadOnly::All,
                ReadOnly::Luns(numbers) => numbers.iter().all(|number| new.protects(*number)),
            };
    };
    luns.iter().all(|(seen, lun)| {
        let before = old.luns.as_ref().map_or(Some(lun), |map| Some(map.iter().find(|it| it.1 == lun)?.0));
        before.is_some_and(|before| new.protects(*seen) || !old.protects(*before))
    })
}
