//! Temporary changes: the differences between what is served and the active configuration. Finding them needs
//! no file I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use lunkeep_common::name::IscsiName;

use super::Manager;
use super::changes::Scope;
use super::plan::Plan;
use crate::daemon::io::{Cache, IoSpec};
use crate::daemon::prepare::PreparedLun;
use crate::daemon::prepare::clone::Golden;
use crate::daemon::spec::{LunAddress, LunSource, LunSpec, ServeSpec};

/// Unsaved additions by `ctl`, with their requested options.
#[derive(Clone, Debug, Default)]
pub(super) struct Additions {
    /// Each with the file of its CHAP secret.
    pub(super) targets: BTreeMap<IscsiName, Option<PathBuf>>,
    pub(super) luns: BTreeMap<LunKey, (Weak<PreparedLun>, Option<AddedImage>)>,
}

pub(super) type LunKey = (Option<IscsiName>, u16);

/// The options of an added LUN that is not `same_as` another.
#[derive(Clone, Debug)]
pub(super) struct AddedImage {
    pub(super) spec: LunSpec,
    pub(super) golden: Option<Golden>,
    pub(super) cache: Cache,
}

impl Additions {
    pub(super) fn add_lun(
        &mut self,
        address: &LunAddress,
        lun: &Arc<PreparedLun>,
        image: Option<AddedImage>,
    ) {
        self.luns.retain(|_, (lun, _)| lun.strong_count() > 0);
        self.luns.insert(IoSpec::key(address), (Arc::downgrade(lun), image));
    }

    /// `Some` if `ctl` has added `lun` at this address.
    pub(super) fn lun(&self, address: &LunAddress, lun: &Arc<PreparedLun>) -> Option<Option<&AddedImage>> {
        let (added, image) = self.luns.get(&IoSpec::key(address))?;
        added.ptr_eq(&Arc::downgrade(lun)).then_some(image.as_ref())
    }

    pub(super) fn forget_target(&mut self, name: &IscsiName) {
        self.targets.remove(name);
        self.luns.retain(|(target, _), _| target.as_ref() != Some(name));
    }

    /// Drops the additions that a reloaded configuration now defines.
    pub(super) fn adopt(&mut self, plan: &Plan) {
        plan.added_targets.iter().for_each(|(name, _)| self.forget_target(name));
        plan.added_luns.iter().for_each(|(lun, _)| drop(self.luns.remove(&IoSpec::key(lun))));
    }
}

/// One temporary change. An addition may replace a configured LUN or target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Temporary {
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
    pub(super) fn scope(&self) -> Scope {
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
    pub(super) fn temporary(&self) -> Vec<Temporary> {
        let (config, added) = (self.configuration.current(), self.configuration.additions().clone());
        let redirects: BTreeMap<_, _> =
            self.inventory().iter().map(|(name, target)| (name.clone(), target.redirect.clone())).collect();
        let served = self.inventoried();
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
            changes.extend(
                gone.map(|&number| Temporary::LunRemoved(LunAddress { target: name.clone(), number })),
            );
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
        let (Some(LunSource::Image(_)), Ok(now)) =
            (config.lun(lun), self.server.io_status(&lun.target, lun.number))
        else {
            return false;
        };
        let io = self.configuration.io();
        let configured = io.luns.get(&IoSpec::key(lun)).or_else(|| io.luns.get(&(None, lun.number)));
        configured.map(|io| io.limits).unwrap_or_default() != now.limits
    }
}
