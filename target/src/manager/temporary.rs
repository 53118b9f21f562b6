//! Temporary changes: the differences between what is served and the active configuration. Finding them needs
//! no file I/O.

use std::fmt;

use lunkeep_common::name::IscsiName;

use super::changes::Scope;
use super::configuration::{Additions, Configuration};
use super::inventory::Inventory;
use super::refusal::ApiError;
use crate::settings::lun::LunSettings;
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

    /// The changes that a restart would undo.
    pub(crate) fn all(inventory: &Inventory, configuration: &Configuration) -> Vec<Self> {
        let (config, added) = (configuration.current(), configuration.additions().clone());
        let targets = inventory.targets().clone();
        let failed = inventory.failed_luns();
        let mut changes = Vec::new();
        changes.extend((*inventory.discovery() != config.discovery_access()).then_some(Self::Access(None)));
        for target in &config.targets {
            let Some(name) = &target.name else { continue };
            let Some(own) = targets.get(name) else {
                changes.push(Self::TargetRemoved(name.clone()));
                continue;
            };
            if added.targets.contains(name) {
                continue;
            }
            changes.extend((own.redirect != target.redirect).then(|| Self::Redirect(name.clone())));
            changes.extend((own.access != target.access).then(|| Self::Access(Some(name.clone()))));
            changes.extend((own.login != target.login).then(|| Self::Login(name.clone())));
            let gone = target.luns.keys().filter(|number| !own.luns.contains_key(number));
            let gone = gone.map(|&number| LunAddress { target: name.clone(), number });
            changes.extend(gone.filter(|lun| !failed.contains_key(lun)).map(Self::LunRemoved));
        }
        changes.extend(
            added.targets.iter().filter(|name| targets.contains_key(*name)).cloned().map(Self::TargetAdded),
        );
        for (address, lun) in inventory.luns() {
            if added.targets.contains(&address.target) {
                // Do not list the LUN separately, because `TargetAdded` covers all LUNs of the new target.
            } else if added.lun(&address, &lun).is_some() {
                changes.push(Self::LunAdded(address.clone()));
            } else if let Some(LunSource::Image(configured)) = config.lun(&address)
                && let Ok(now) = inventory.server.io_status(&address.target, address.number)
                && configured.io().limits != now.limits
            {
                changes.push(Self::Limits(address.clone()));
            }
            if lun.properties().removable && lun.image().spec.path != lun.path {
                changes.push(Self::Medium(address));
            }
        }
        changes
    }

    /// Copies the settings that this change affects.
    fn copy(&self, from: &ServeSpec, to: &mut ServeSpec) {
        match self {
            Self::TargetAdded(name) | Self::TargetRemoved(name) => {
                to.targets.retain(|target| target.name.as_ref() != Some(name));
                to.targets.extend(from.target(name).cloned());
            }
            Self::Redirect(name) | Self::Login(name) => {
                match (self, from.target(name), to.target_mut(name)) {
                    (Self::Redirect(_), Some(from), Some(to)) => to.redirect.clone_from(&from.redirect),
                    (_, Some(from), Some(to)) => to.login.clone_from(&from.login),
                    _ => {}
                }
            }
            Self::Access(target) => {
                from.access(target.as_ref())
                    .into_iter()
                    .for_each(|rules| to.set_access(target.as_ref(), rules));
            }
            Self::LunAdded(lun) | Self::LunRemoved(lun) | Self::Limits(lun) => {
                to.put_lun(lun, from.lun(lun).cloned())
            }
            Self::Medium(_) => {}
        }
    }

    /// Applies this change to the `spec` of a group of gateways.
    pub(super) fn record(
        &self,
        inventory: &Inventory,
        added: &Additions,
        spec: &mut ServeSpec,
    ) -> Result<(), ApiError> {
        let mut served = ServeSpec::default();
        inventory.copy_settings(&mut served);
        let luns = match self {
            Self::Limits(lun) => {
                let limited = spec.image(lun).cloned().map(|image| inventory.with_limits(lun, image));
                served.put_lun(lun, limited.transpose()?.map(LunSource::Image));
                Vec::new()
            }
            Self::LunAdded(lun) => vec![inventory.at(lun)?],
            Self::TargetAdded(name) | Self::TargetRemoved(name) => {
                inventory.named_where(|at| at.target == *name)
            }
            Self::Access(Some(name)) | Self::Login(name) => {
                inventory.target_spec(name).map(|_| Vec::new())?
            }
            _ => Vec::new(),
        };
        for named in luns {
            let lun = named.address();
            let image = added.lun(&lun, &named.lun).flatten().cloned();
            let image = image.ok_or_else(|| ApiError::conflict(format!("a group cannot share LUN {lun}")))?;
            // Omit the creation options, so that a missing image is an error and is not created again.
            let image = LunSettings { size: None, from: None, from_format: None, ..image };
            served.put_lun(&lun, Some(LunSource::Image(inventory.with_limits(&lun, image)?)));
        }
        self.copy(&served, spec);
        Ok(())
    }

    /// Takes this change from `saved` into the active configuration, so that the next reload does not see it.
    pub(super) fn adopt(&self, configuration: &Configuration, saved: &ServeSpec) {
        let mut spec = configuration.current();
        self.copy(saved, &mut spec);
        match self {
            Self::TargetAdded(name) | Self::TargetRemoved(name) => {
                configuration.additions().forget_target(name)
            }
            Self::Access(Some(name)) => _ = configuration.additions().denials.remove(name),
            Self::LunAdded(lun) | Self::LunRemoved(lun) | Self::Limits(lun) => {
                _ = configuration.additions().luns.remove(lun)
            }
            _ => {}
        }
        configuration.activate(spec);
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
