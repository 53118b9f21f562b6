//! Temporary changes: the differences between what is served and the active configuration. Finding them needs
//! no file I/O.

use std::collections::BTreeMap;
use std::fmt;

use lunkeep_common::name::IscsiName;

use super::changes::Scope;
use super::state::Manager;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::spec::LunAddress;

/// One temporary change. An addition may replace a configured LUN or target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Temporary {
    TargetAdded(IscsiName),
    TargetRemoved(IscsiName),
    Redirect(IscsiName),
    LunAdded(LunAddress),
    LunRemoved(LunAddress),
    Limits(LunAddress),
    /// Never saved: the LUN's identity belongs to its first image.
    Medium(LunAddress),
}

impl Temporary {
    pub(crate) fn scope(&self) -> Scope {
        match self.clone() {
            Self::TargetAdded(name) | Self::TargetRemoved(name) => Scope::Target(name),
            Self::Redirect(name) => Scope::Settings(name),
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
        let redirects: BTreeMap<_, _> =
            self.inventory().iter().map(|(name, target)| (name.clone(), target.redirect.clone())).collect();
        let (served, failed) = (self.inventoried(), self.failed_luns());
        let mut changes = Vec::new();
        for target in &config.targets {
            let Some(name) = target
                .name
                .clone()
                .filter(|name| !added.targets.contains_key(name) || !redirects.contains_key(name))
            else {
                continue;
            };
            let Some(redirect) = redirects.get(&name) else {
                changes.push(Temporary::TargetRemoved(name));
                continue;
            };
            if *redirect != target.redirect {
                changes.push(Temporary::Redirect(name.clone()));
            }
            let inventory = self.inventory();
            let is_gone =
                |number: &&u16| inventory.get(&name).is_none_or(|own| !own.luns.contains_key(number));
            let gone = target.luns.keys().filter(is_gone);
            let gone = gone.map(|&number| LunAddress { target: name.clone(), number });
            changes.extend(gone.filter(|lun| !failed.contains_key(lun)).map(Temporary::LunRemoved));
        }
        let targets = added.targets.keys().filter(|name| redirects.contains_key(*name));
        changes.extend(targets.cloned().map(Temporary::TargetAdded));
        for (address, lun) in served {
            if added.targets.contains_key(&address.target) {
                // Covered by `TargetAdded`.
            } else if added.lun(&address, &lun).is_some() {
                changes.push(Temporary::LunAdded(address.clone()));
            } else if self.has_other_limits(&address, &config) {
                changes.push(Temporary::Limits(address.clone()));
            }
            if lun.removable && lun.image().spec.path != lun.path {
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
