//! An iSCSI target: its name, access rules and logical units.

use std::sync::Arc;

use lunkeep_common::login::offer::ValidOffer;
use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::IscsiName;

use super::access::{Grant, Rules};
use super::config::{AccessList, PortalGroups, Redirect};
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
    #[doc(hidden)]
    pub access: Rules<Authentication>,
    /// The login keys to offer; `None` uses the server's.
    pub offer: Option<ValidOffer>,
}

impl LoginPolicy {
    /// Admits the initiators in `list` that pass `authentication`.
    #[must_use]
    pub fn new(authentication: Authentication, list: AccessList) -> Self {
        let access = match list {
            AccessList::Everyone => Rules::open(authentication),
            AccessList::Only(list) => Rules::only(authentication, list),
        };
        Self { access, offer: None }
    }
}

/// A target to be served. Start from [`TargetConfig::new`].
#[derive(Debug)]
pub struct TargetConfig {
    /// TargetName.
    pub name: IscsiName,
    /// TargetAlias.
    pub alias: Option<String>,
    /// Its logical units.
    pub luns: Vec<LunConfig>,
    /// Who may log in, and which LUNs each initiator sees.
    pub logins: LoginPolicy,
    /// The portal groups that serve the target.
    pub portal_groups: PortalGroups,
    /// If set, new logins are redirected.
    pub redirect: Option<Redirect>,
}

impl TargetConfig {
    /// A target in all portal groups.
    #[must_use]
    pub const fn new(name: IscsiName, luns: Vec<LunConfig>, logins: LoginPolicy) -> Self {
        Self { name, alias: None, luns, logins, portal_groups: PortalGroups::All, redirect: None }
    }
}

/// One LUN of a target.
#[derive(Clone, Debug)]
pub struct LunConfig {
    /// LUN, 0 to 16383.
    pub number: u16,
    /// The logical unit. Targets that hold the same `Arc` export the same unit, and share its task set,
    /// reservations and unit attentions.
    pub unit: Arc<UnitConfig>,
    /// The properties, if they have changed since `unit` was made. Ignored if another target already exports it.
    #[doc(hidden)]
    pub properties: Option<Properties>,
}

impl LunConfig {
    /// Exports `unit` as LUN `number`.
    #[must_use]
    pub fn new(number: u16, unit: Arc<UnitConfig>) -> Self {
        Self { number, unit, properties: None }
    }
}

impl Target {
    pub(crate) fn new(setup: TargetConfig, units: LunView) -> Self {
        let TargetConfig { name, alias, logins, portal_groups, redirect, .. } = setup;
        Self { name, alias, logins, portal_groups, redirect, units }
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
