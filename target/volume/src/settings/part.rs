//! Compares two configurations part by part. This is the only comparison: a [plan](super::plan), a save and the
//! list of temporary changes all start from it.

use std::collections::BTreeMap;
use std::fmt;

use lunkeep_common::name::IscsiName;

use super::lun::Effect;
use super::model::{LunSource, ServeSpec, TargetSpec};
use super::spec::LunAddress;

/// A setting of a target other than its name, its LUNs and its access rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetKey {
    Alias,
    Login,
    PortalGroups,
    Redirect,
}

impl TargetKey {
    pub const ALL: [Self; 4] = [Self::Alias, Self::Login, Self::PortalGroups, Self::Redirect];

    /// Its key in the configuration file.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Alias => "alias",
            Self::Login => "login",
            Self::PortalGroups => "portal_groups",
            Self::Redirect => "redirect",
        }
    }

    fn differs(self, one: &TargetSpec, other: &TargetSpec) -> bool {
        match self {
            Self::Alias => one.alias != other.alias,
            Self::Login => one.login != other.login,
            Self::PortalGroups => one.portal_groups != other.portal_groups,
            Self::Redirect => one.redirect != other.redirect,
        }
    }

    fn copy(self, from: &TargetSpec, to: &mut TargetSpec) {
        match self {
            Self::Alias => to.alias.clone_from(&from.alias),
            Self::Login => to.login.clone_from(&from.login),
            Self::PortalGroups => to.portal_groups.clone_from(&from.portal_groups),
            Self::Redirect => to.redirect.clone_from(&from.redirect),
        }
    }
}

/// A part of a configuration that is saved as a whole.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// A target that only one of two configurations has.
    Target(IscsiName),
    Key(IscsiName, TargetKey),
    /// The access rules of a target, or of discovery sessions if `None`.
    Access(Option<IscsiName>),
    Lun(LunAddress),
}

/// The targets of `spec` that have a name.
pub fn by_name(spec: &ServeSpec) -> BTreeMap<&IscsiName, &TargetSpec> {
    spec.targets.iter().filter_map(|target| Some((target.name.as_ref()?, target))).collect()
}

impl Part {
    /// The parts in which two configurations differ.
    pub fn between(old: &ServeSpec, new: &ServeSpec) -> Vec<Self> {
        let mut parts = Vec::new();
        if old.discovery != new.discovery || old.discovery_sources != new.discovery_sources {
            parts.push(Self::Access(None));
        }
        let old = by_name(old);
        let new = by_name(new);
        for (&name, before) in &old {
            match new.get(name) {
                Some(after) => Self::within_target(name, before, after, &mut parts),
                None => parts.push(Self::Target(name.clone())),
            }
        }
        for &name in new.keys().filter(|name| !old.contains_key(*name)) {
            parts.push(Self::Target(name.clone()));
        }
        parts
    }

    fn within_target(name: &IscsiName, old: &TargetSpec, new: &TargetSpec, parts: &mut Vec<Self>) {
        for key in TargetKey::ALL.into_iter().filter(|key| key.differs(old, new)) {
            parts.push(Self::Key(name.clone(), key));
        }
        if old.access != new.access {
            parts.push(Self::Access(Some(name.clone())));
        }
        let changed = old.luns.iter().filter(|(number, lun)| new.luns.get(number) != Some(lun));
        let added = new.luns.iter().filter(|(number, _)| !old.luns.contains_key(number));
        let mut numbers: Vec<u16> = changed.chain(added).map(|(number, _)| *number).collect();
        numbers.sort_unstable();
        for number in numbers {
            parts.push(Self::Lun(LunAddress { target: name.clone(), number }));
        }
    }

    pub fn target(&self) -> Option<&IscsiName> {
        match self {
            Self::Target(name) | Self::Key(name, _) => Some(name),
            Self::Access(name) => name.as_ref(),
            Self::Lun(lun) => Some(&lun.target),
        }
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        let is_whole = matches!((self, other), (Self::Target(_), _) | (_, Self::Target(_)));
        self == other || is_whole && self.target() == other.target()
    }

    /// Makes this part of `to` as it is in `from`.
    pub fn copy(&self, from: &ServeSpec, to: &mut ServeSpec) {
        match self {
            Self::Target(name) => {
                to.targets.retain(|target| target.name.as_ref() != Some(name));
                to.targets.extend(from.target(name).cloned());
            }
            Self::Key(name, key) => {
                if let (Some(from), Some(to)) = (from.target(name), to.target_mut(name)) {
                    key.copy(from, to);
                }
            }
            Self::Access(name) => {
                if let Some(rules) = from.access(name.as_ref()) {
                    to.set_access(name.as_ref(), rules);
                }
            }
            Self::Lun(lun) => to.put_lun(lun, from.lun(lun).cloned()),
        }
    }

    /// Says how this part changes from `old` to `new`.
    pub fn describe(&self, old: &ServeSpec, new: &ServeSpec) -> String {
        let what = match self {
            Self::Target(name) if new.target(name).is_some() => "added",
            Self::Target(_) => "removed",
            Self::Key(_, TargetKey::Login) => "login keys changed",
            Self::Key(_, key) => &format!("{} changed", key.name()),
            Self::Access(_) => "access changed",
            Self::Lun(lun) => match (old.lun(lun), new.lun(lun)) {
                (_, None) => "removed",
                (Some(LunSource::Image(old)), Some(LunSource::Image(new))) if old.path == new.path => {
                    if old.medium != new.medium {
                        "medium changed"
                    } else if old.differences(new).all(|option| option.effect == Effect::Online) {
                        "limits changed"
                    } else {
                        "options changed"
                    }
                }
                (Some(LunSource::Image(_)), Some(_)) => "replaced",
                _ => "added",
            },
        };
        format!("{self}: {what}")
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Target(name) | Self::Key(name, _) | Self::Access(Some(name)) => write!(f, "target {name}"),
            Self::Access(None) => f.write_str("discovery"),
            Self::Lun(lun) => write!(f, "LUN {lun}"),
        }
    }
}

/// Applies the changes from `old` to `new` to a third configuration. That keeps its own access entries, and its
/// own options of a LUN, where the change does not set the same.
pub fn merge(old: &ServeSpec, new: &ServeSpec, into: &mut ServeSpec) {
    for part in Part::between(old, new) {
        match &part {
            Part::Access(name) => {
                let name = name.as_ref();
                if let (Some(old), Some(new), Some(own)) =
                    (old.access(name), new.access(name), into.access(name))
                {
                    into.set_access(name, own.updated(&old, &new));
                }
            }
            Part::Lun(lun) => {
                let merged = merge_lun(old.lun(lun), new.lun(lun), into.lun(lun));
                into.put_lun(lun, merged);
            }
            Part::Target(_) | Part::Key(..) => part.copy(new, into),
        }
    }
}

fn merge_lun(old: Option<&LunSource>, new: Option<&LunSource>, own: Option<&LunSource>) -> Option<LunSource> {
    let (Some(LunSource::Image(old)), Some(LunSource::Image(changed))) = (old, new) else {
        return new.cloned();
    };
    match own {
        Some(LunSource::Image(own)) if own.path == old.path && !old.needs_reopen(changed) => {
            let merged = own.with_options(changed, |option| (option.get)(old) != (option.get)(changed));
            Some(LunSource::Image(merged))
        }
        // A new limit does not bring back a disk that was removed or replaced.
        _ if !old.needs_update(changed) => own.cloned(),
        _ => new.cloned(),
    }
}
