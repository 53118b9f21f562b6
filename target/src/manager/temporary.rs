//! Compares configurations part by part. Temporary changes are the parts in which what is served differs from
//! the active configuration. Finding them needs no file I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use toml_edit::Value;

use super::changes::Scope;
use super::configuration::Configuration;
use super::inventory::{Inventory, Named};
use crate::server::config::PortalGroups;
use crate::settings::config::write::{self, list, table};
use crate::settings::lun::{Effect, LunSettings};
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::paths::absolute;
use crate::settings::spec::LunAddress;
use crate::volume::lun::PreparedLun;

/// The keys of a target other than its name, LUNs and access rules.
pub(super) const KEYS: [&str; 4] = ["alias", "login", "portal_groups", "redirect"];

/// The value of one of the [`KEYS`].
pub(super) fn key_value(target: &TargetSpec, key: &str) -> Option<Value> {
    match (key, &target.portal_groups) {
        ("alias", _) => target.alias.as_deref().map(Value::from),
        ("login", _) => write::login(&target.login),
        ("portal_groups", PortalGroups::All) => None,
        ("portal_groups", PortalGroups::Only(groups)) => list(groups.iter().map(|group| i64::from(group.0))),
        _ => target.redirect.as_ref().map(|redirect| {
            let permanent = redirect.permanent.then(|| true.into());
            table([("to", Some(redirect.to.to_string().into())), ("permanent", permanent)]).into()
        }),
    }
}

/// A part of a configuration that is saved as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// A target that only one of two configurations has.
    Target(IscsiName),
    Key(IscsiName, &'static str),
    /// The access rules of a target, or of discovery sessions if `None`.
    Access(Option<IscsiName>),
    Lun(LunAddress),
}

impl Part {
    /// The parts in which two configurations differ.
    pub(super) fn between(old: &ServeSpec, new: &ServeSpec) -> Vec<Self> {
        let mut parts = Vec::from_iter((old.access(None) != new.access(None)).then_some(Self::Access(None)));
        let targets = old.targets.iter().chain(&new.targets);
        for name in BTreeSet::from_iter(targets.filter_map(|target| target.name.as_ref())) {
            let (Some(old), Some(new)) = (old.target(name), new.target(name)) else {
                parts.push(Self::Target(name.clone()));
                continue;
            };
            let text = |target, key| key_value(target, key).map(|value| value.to_string());
            let keys = KEYS.into_iter().filter(|key| text(old, key) != text(new, key));
            parts.extend(keys.map(|key| Self::Key(name.clone(), key)));
            parts.extend((old.access != new.access).then(|| Self::Access(Some(name.clone()))));
            let mut numbers = BTreeSet::from_iter(old.luns.keys().chain(new.luns.keys()).copied());
            numbers.retain(|number| old.luns.get(number) != new.luns.get(number));
            parts.extend(
                numbers.into_iter().map(|number| Self::Lun(LunAddress { target: name.clone(), number })),
            );
        }
        parts
    }

    pub(super) fn target(&self) -> Option<&IscsiName> {
        match self {
            Self::Target(name) | Self::Key(name, _) => Some(name),
            Self::Access(name) => name.as_ref(),
            Self::Lun(lun) => Some(&lun.target),
        }
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let is_whole = matches!((self, other), (Self::Target(_), _) | (_, Self::Target(_)));
        self == other || is_whole && self.target() == other.target()
    }

    pub(super) fn scope(&self) -> Scope {
        match self.clone() {
            Self::Target(name) => Scope::Target(name),
            Self::Key(name, _) | Self::Access(Some(name)) => Scope::Settings(name),
            Self::Access(None) => Scope::Configuration,
            Self::Lun(lun) => Scope::Lun(lun),
        }
    }

    pub(super) fn copy(&self, from: &ServeSpec, to: &mut ServeSpec) {
        match self {
            Self::Target(name) => {
                to.targets.retain(|target| target.name.as_ref() != Some(name));
                to.targets.extend(from.target(name).cloned());
            }
            Self::Key(name, key) => {
                let (Some(from), Some(to)) = (from.target(name), to.target_mut(name)) else { return };
                match *key {
                    "alias" => to.alias.clone_from(&from.alias),
                    "login" => to.login.clone_from(&from.login),
                    "portal_groups" => to.portal_groups.clone_from(&from.portal_groups),
                    _ => to.redirect.clone_from(&from.redirect),
                }
            }
            Self::Access(name) => {
                from.access(name.as_ref()).into_iter().for_each(|rules| to.set_access(name.as_ref(), rules));
            }
            Self::Lun(lun) => to.put_lun(lun, from.lun(lun).cloned()),
        }
    }

    /// Says how this part changes from `old` to `new`.
    pub(super) fn describe(&self, old: &ServeSpec, new: &ServeSpec) -> String {
        let what = match self {
            Self::Target(name) if new.target(name).is_some() => "added",
            Self::Target(_) => "removed",
            Self::Key(_, "login") => "login keys changed",
            Self::Key(_, key) => &format!("{key} changed"),
            Self::Access(None) => return "discovery: access changed".into(),
            Self::Access(_) => "access changed",
            Self::Lun(lun) => match (old.lun(lun), new.lun(lun)) {
                (_, None) => "removed",
                (Some(LunSource::Image(old)), Some(LunSource::Image(new))) if old.path == new.path => {
                    let are_limits = old.differences(new).all(|option| option.effect == Effect::Online);
                    if are_limits { "limits changed" } else { "options changed" }
                }
                _ => "added",
            },
        };
        format!("{}: {what}", self.scope())
    }
}

/// Applies the changes from `old` to `new` to a third configuration.
pub(super) fn merge(old: &ServeSpec, new: &ServeSpec, into: &mut ServeSpec) {
    for part in Part::between(old, new) {
        let name = part.target();
        match (&part, old.access(name), new.access(name), into.access(name)) {
            (Part::Access(_), Some(old), Some(new), Some(own)) => {
                into.set_access(name, own.updated(&old, &new))
            }
            _ => part.copy(new, into),
        }
    }
}

/// The configuration that describes what is served.
pub(super) fn served(inventory: &Inventory, configuration: &Configuration) -> ServeSpec {
    let config = configuration.current();
    let mut spec = config.clone();
    inventory.copy_settings(&mut spec);
    for address in inventory.failed_luns().into_keys() {
        spec.put_lun(&address, config.lun(&address).cloned());
    }
    for (address, lun) in inventory.luns() {
        spec.put_lun(&address, Some(source_of(inventory, configuration, &config, (&address, &lun))));
    }
    spec
}

/// The entry for a LUN that is served, or is about to be. `config` is the active configuration.
pub(super) fn source_of(
    inventory: &Inventory,
    configuration: &Configuration,
    config: &ServeSpec,
    (address, lun): (&LunAddress, &Arc<PreparedLun>),
) -> LunSource {
    let added = |address: &LunAddress| configuration.additions().lun(address, lun).map(|it| it.cloned());
    let mut image = match (added(address), config.lun(address)) {
        (Some(Some(image)), _) => image,
        (None, Some(LunSource::Image(image))) => image.clone(),
        (None, Some(alias)) => return alias.clone(),
        _ => {
            let has_path = |own: &LunAddress| {
                added(own).map_or(matches!(config.lun(own), Some(LunSource::Image(_))), |it| it.is_some())
            };
            let mut exports = inventory.luns();
            exports.retain(|(_, it)| Arc::ptr_eq(it, lun));
            let origin = exports.iter().find(|(at, _)| has_path(at)).or(exports.first());
            let origin = origin.map_or(address, |(origin, _)| origin);
            // Once the LUN that had the path is removed, the first of the others has it.
            let inherited = configuration.additions().options_of(lun).filter(|_| origin == address).cloned();
            // Without options, this names the LUN itself, which no file accepts.
            let Some(image) = inherited else { return LunSource::SameAs(origin.clone()) };
            image
        }
    };
    if let Some(updated) = configuration.additions().options_of(lun) {
        image = image.with_options(updated, |option| option.effect == Effect::Update);
    }
    LunSource::Image(inventory.with_limits(address, image.clone()).unwrap_or(image))
}

/// The LUN that has the options of `named`, which is another if `named` is `same_as` it, and those options.
pub(super) fn origin(
    inventory: &Inventory,
    configuration: &Configuration,
    named: &Named,
) -> Option<(LunAddress, LunSettings)> {
    let config = configuration.current();
    let mut exports = inventory.luns().into_iter().filter(|(_, lun)| Arc::ptr_eq(lun, &named.lun));
    exports.find_map(|(address, lun)| match source_of(inventory, configuration, &config, (&address, &lun)) {
        LunSource::Image(image) => Some((address, image)),
        LunSource::SameAs(_) => None,
    })
}

/// Changes the options of a LUN in `spec`, unless it has another image than `served` there.
pub(super) fn change_options(
    spec: &mut ServeSpec,
    (address, served): &(LunAddress, LunSettings),
    change: impl FnOnce(LunSettings) -> LunSettings,
) {
    let image = spec.image(address).filter(|image| absolute(&image.path) == absolute(&served.path)).cloned();
    image.map(change).into_iter().for_each(|image| spec.put_lun(address, Some(LunSource::Image(image))));
}

/// Removes a LUN and its grants from `spec`. The first LUN that is `same_as` it takes over its image.
pub(super) fn remove_lun(spec: &mut ServeSpec, gone: &LunAddress) {
    let mut source = spec.lun(gone).cloned();
    spec.put_lun(gone, None);
    if let Some(target) = spec.target_mut(&gone.target).filter(|_| source.is_some()) {
        target.access.remove_lun(gone.number, &Vec::from_iter(target.luns.keys().copied()));
    }
    for target in &mut spec.targets {
        let Some(name) = &target.name else { continue };
        for (&number, lun) in &mut target.luns {
            if let Some(next) = source.as_mut().filter(|_| *lun == LunSource::SameAs(gone.clone())) {
                *lun = next.clone();
                if matches!(next, LunSource::Image(_)) {
                    *next = LunSource::SameAs(LunAddress { target: name.clone(), number });
                }
            }
        }
    }
}

/// Warns of each configured path that its disk has left.
pub(super) fn stale_paths(configuration: &Configuration, has_file: bool) -> Vec<String> {
    let remedy = if has_file { "run `ctl save`" } else { "change the command line" };
    let config = configuration.active();
    let warn = |source: &LunSource| {
        let LunSource::Image(LunSettings { path, .. }) = source else { return None };
        let now = configuration.additions().successor(path)?;
        let fate = now.map_or("was deleted".into(), |now| format!("is now {}", now.display()));
        Some(format!("{} {fate}, and the next start will refuse the old path; {remedy}", path.display()))
    };
    config.targets.iter().flat_map(|target| target.luns.values()).filter_map(warn).collect()
}

/// Describes the changes that a restart would undo.
pub(super) fn describe_all(inventory: &Inventory, configuration: &Configuration) -> Vec<String> {
    let (config, served) = (configuration.current(), served(inventory, configuration));
    // A rename, a conversion or a deletion lasts even if it is not saved.
    let lasts = |part: &Part| {
        let Part::Lun(lun) = part else { return false };
        let now = config.image(lun).and_then(|image| configuration.additions().successor(&image.path));
        now.is_some_and(|now| match served.lun(lun) {
            Some(LunSource::Image(image)) => now.as_ref() == Some(&image.path),
            Some(LunSource::SameAs(_)) => false,
            None => now.is_none(),
        })
    };
    let parts = Part::between(&config, &served).into_iter().filter(|part| !lasts(part));
    let parts = parts.map(|part| part.describe(&config, &served));
    // Another medium is never saved, because the LUN's identity belongs to its original image.
    let mut media = inventory.luns();
    media.retain(|(_, lun)| lun.properties().removable && lun.image().spec.path != *lun.path);
    parts.chain(media.iter().map(|(lun, _)| format!("LUN {lun}: medium changed"))).collect()
}
