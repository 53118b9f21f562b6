//! Decides whether a change of access rules only takes access away.

use crate::settings::access::AccessRules;
use crate::settings::spec::Authentication;
use crate::topology::access::{Entry, Grant, Others, ReadOnly, Selector};

/// Whether `new` grants nothing that `old` denies. May say no where entries overlap. A removed entry counts as a
/// restriction, since no removal widens access.
pub(super) fn is_within(new: &AccessRules, old: &AccessRules) -> bool {
    let rank = |rules: &AccessRules| match rules.others_in_force() {
        Others::Deny => 0,
        Others::ReadOnly => 1,
        Others::Allow | Others::Unset => 2,
    };
    let entry_is_within = |(selector, entry): (&Selector, &Entry<Authentication>)| {
        let login = entry.authentication.as_ref().unwrap_or(&new.authentication);
        let fits = |wide: &Entry<Authentication>| {
            grants_less(&entry.grant, &wide.grant)
                && admits_fewer(login, wide.authentication.as_ref().unwrap_or(&old.authentication))
        };
        if let Some(before) = old.entries.get(selector) {
            return fits(before);
        }
        let read_only = if rank(old) == 1 { ReadOnly::All } else { ReadOnly::NONE };
        let may_overlap =
            |name: &Option<_>| name.is_none() || selector.name.is_none() || *name == selector.name;
        rank(old) > 0
            && fits(&Entry { grant: Grant { luns: None, read_only }, authentication: None })
            && old.entries.iter().all(|(other, entry)| !may_overlap(&other.name) || fits(entry))
    };
    // The first rule may open a target to other hosts.
    (old.has_rule() || rank(new) == 0 && new.entries.is_empty())
        && rank(new) <= rank(old)
        && new.one_port_per_name == old.one_port_per_name
        && new.sources.is_within(&old.sources)
        && (rank(new) == 0 || admits_fewer(&new.authentication, &old.authentication))
        && new.entries.iter().all(entry_is_within)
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
