//! Temporary changes: the differences between what is served and the active configuration. Finding them needs
//! no file I/O.

use std::collections::BTreeMap;
use std::fmt;

use lunkeep_common::name::IscsiName;

use super::changes::Scope;
use super::state::Manager;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::spec::LunAddress;

/// A change made through `ctl` that is not saved to the configuration. An added LUN or target may replace a
/// configured one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Temporary {
    TargetAdded(IscsiName),
    TargetRemoved(IscsiName),
    Redirect(IscsiName),
    /// Changed access rules of the given target, or of discovery sessions if `None`.
    Access(Option<IscsiName>),
    Login(IscsiName),
    LunAdded(LunAddress),
    LunRemoved(LunAddress),
    Limits(LunAddress),
    /// A different medium is loaded. This change is never saved, because the LUN's identity belongs to its
    /// original image.
    Medium(LunAddress),
}

impl Temporary {
    pub(crate) fn scope(&self) -> Scope {
        match self.clone() {
            Self::TargetAdded(name) | Self::TargetRemoved(name) => Scope::Target(name),
            Self::Redirect(name) | Self::Access(Some(name)) | Self::Login(name) => Scope::Settings(name),
            Self::Access(None) => Scope::Configuration,
            Self::LunAdded(lun) | Self::LunRemoved(lun) | Self::Limits(lun) | Self::Medium(lun) => {
                Scope::Lun(lun)
            }
        }
    }
}

impl fmt::Display for Temporary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self {
            Self::TargetAdded(_) | Self::LunAdded(_) => "added",
            Self::TargetRemoved(_) | Self::LunRemoved(_) => "removed",
            Self::Redirect(_) => "redirect changed",
            Self::Access(None) => return f.write_str("discovery: access changed"),
            Self::Access(_) => "access changed",
            Self::Login(_) => "login keys changed",
            Self::Limits(_) => "limits changed",
            Self::Medium(_) => "medium changed",
        };
        write!(f, "{}: {what}", self.scope())
    }
}

impl Manager {
    /// The changes that a restart would undo.
    pub(crate) fn temporary(&self) -> Vec<Temporary> {
        let (config, added) = (self.configuration.current(), self.configuration.additions().clone());
        let settings: BTreeMap<_, _> =
            self.inventory().iter().map(|(name, target)| (name.clone(), target.spec())).collect();
        let (served, failed) = (self.inventoried(), self.failed_luns());
        let mut changes = Vec::new();
        changes.extend((*self.discovery() != config.discovery_access()).then_some(Temporary::Access(None)));
        for target in &config.targets {
            let Some(name) = target
                .name
                .clone()
                .filter(|name| !added.targets.contains(name) || !settings.contains_key(name))
            else {
                continue;
            };
            let Some(own) = settings.get(&name) else {
                changes.push(Temporary::TargetRemoved(name));
                continue;
            };
            changes.extend((own.redirect != target.redirect).then(|| Temporary::Redirect(name.clone())));
            changes.extend((own.access != target.access).then(|| Temporary::Access(Some(name.clone()))));
            changes.extend((own.login != target.login).then(|| Temporary::Login(name.clone())));
            let inventory = self.inventory();
            let is_gone =
                |number: &&u16| inventory.get(&name).is_none_or(|own| !own.luns.contains_key(number));
            let gone = target.luns.keys().filter(is_gone);
            let gone = gone.map(|&number| LunAddress { target: name.clone(), number });
            changes.extend(gone.filter(|lun| !failed.contains_key(lun)).map(Temporary::LunRemoved));
        }
        let targets = added.targets.iter().filter(|name| settings.contains_key(*name));
        changes.extend(targets.cloned().map(Temporary::TargetAdded));
        for (address, lun) in served {
            if added.targets.contains(&address.target) {
                // Do not list the LUN separately, because `TargetAdded` covers all LUNs of the new target.
            } else if added.lun(&address, &lun).is_some() {
                changes.push(Temporary::LunAdded(address.clone()));
            } else if self.has_other_limits(&address, &config) {
                changes.push(Temporary::Limits(address.clone()));
            }
            if lun.properties().removable && lun.image().spec.path != lun.path {
                changes.push(Temporary::Medium(address));
            }
        }
        changes
    }

    fn has_other_limits(&self, lun: &LunAddress, config: &ServeSpec) -> bool {
        let (Some(LunSource::Image(configured)), Ok(now)) =
            (config.lun(lun), self.server.io_status(&lun.target, lun.number))
        else {
            return false;
        };
        configured.io().limits != now.limits
    }
}
