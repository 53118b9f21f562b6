//! An iSCSI target: its name, access rules and logical units.

use std::sync::Arc;

use lunkeep_common::login::offer::ValidOffer;
use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::IscsiName;

use super::access::{Grant, Rules};
use super::config::{AccessList, LunConfig, PortalGroups, Redirect, TargetConfig};
use crate::device::Properties;
use crate::lun::config::UnitConfig;
use crate::lun::unit::LunView;

/// A target and its logical units. It is replaced as a whole when it changes.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub name: IscsiName,
    pub alias: Option<String>,
    pub(crate) logins: LoginPolicy,
    pub portal_groups: PortalGroups,
    pub redirect: Option<Redirect>,
    pub(crate) units: LunView,
}

/// The access rules and login keys of a target.
#[derive(Clone, Debug)]
pub struct LoginPolicy {
    pub access: Rules<Authentication>,
    /// The login keys to offer; `None` uses the server's.
    pub offer: Option<ValidOffer>,
}

impl LoginPolicy {
    pub(crate) fn new(authentication: Authentication, list: AccessList) -> Self {
        let access = match list {
            AccessList::Everyone => Rules::open(authentication),
            AccessList::Only(list) => Rules::only(authentication, list),
        };
        Self { access, offer: None }
    }
}

/// A target to be served. The public [`TargetConfig`] is converted to it.
#[derive(Debug)]
pub struct TargetSetup {
    pub name: IscsiName,
    pub alias: Option<String>,
    pub luns: Vec<LunSetup>,
    pub logins: LoginPolicy,
    pub portal_groups: PortalGroups,
    pub redirect: Option<Redirect>,
}

impl From<TargetConfig> for TargetSetup {
    fn from(config: TargetConfig) -> Self {
        let TargetConfig { name, alias, luns, authentication, access, portal_groups, redirect } = config;
        let luns = luns.into_iter().map(LunSetup::from).collect();
        Self { name, alias, luns, logins: LoginPolicy::new(authentication, access), portal_groups, redirect }
    }
}

/// A LUN to be served. The public [`LunConfig`] is converted to this type.
#[derive(Debug)]
pub struct LunSetup {
    pub number: u16,
    pub unit: Arc<UnitConfig>,
    /// The logical unit's properties. Ignored if another target already exports the unit.
    pub properties: Properties,
}

impl From<LunConfig> for LunSetup {
    fn from(LunConfig { number, unit }: LunConfig) -> Self {
        Self { number, properties: Properties::of(&unit.device), unit }
    }
}

impl Target {
    pub(crate) fn new(setup: TargetSetup, units: LunView) -> Self {
        let TargetSetup { name, alias, logins, portal_groups, redirect, .. } = setup;
        Self { name, alias, logins, portal_groups, redirect, units }
    }

    /// The LUN under which the target exports the unit with this configuration.
    pub(crate) fn number_of(&self, unit: &Arc<UnitConfig>) -> Option<u16> {
        let mut luns = self.units.iter();
        luns.find(|(_, other)| Arc::ptr_eq(&other.config, unit)).map(|(number, _)| *number)
    }

    /// Whether two grants show the same units under the same numbers, with the same write protection.
    pub(crate) fn grants_agree(&self, one: &Grant, other: &Grant) -> bool {
        let terms = |grant: &Grant| -> Vec<_> {
            let view = grant.view(&self.units);
            view.iter().map(|(seen, unit)| (*seen, Arc::as_ptr(unit), grant.protects(*seen))).collect()
        };
        one == other || terms(one) == terms(other)
    }
}
