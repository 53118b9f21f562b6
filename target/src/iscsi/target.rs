//! An iSCSI target: its name, access rules and logical units.

use std::net::IpAddr;
use std::sync::Arc;

use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::IscsiName;

use super::config::{AccessList, PortalGroups, Redirect, TargetConfig};
use super::sources::Sources;
use super::view::mapped;
use crate::lun::config::UnitConfig;
use crate::lun::unit::LunView;

/// A target and its logical units. It is replaced as a whole when it changes.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) name: IscsiName,
    pub(crate) alias: Option<String>,
    pub(crate) authentication: Authentication,
    pub(crate) access: AccessList,
    pub(crate) sources: Sources,
    pub(crate) portal_groups: PortalGroups,
    pub(crate) redirect: Option<Redirect>,
    pub(crate) units: LunView,
}

impl Target {
    pub(crate) fn new(config: TargetConfig, units: LunView) -> Self {
        let TargetConfig { name, alias, authentication, access, portal_groups, redirect, .. } = config;
        Self {
            name,
            alias,
            authentication,
            access,
            sources: Sources::default(),
            portal_groups,
            redirect,
            units,
        }
    }

    /// Whether an initiator may log in.
    pub(crate) fn admits(&self, initiator: &IscsiName) -> bool {
        match &self.access {
            AccessList::Everyone => true,
            AccessList::Only(known) => known.contains_key(initiator),
        }
    }

    /// Whether an initiator may log in from `peer`.
    pub(crate) fn admits_from(&self, initiator: &IscsiName, peer: IpAddr) -> bool {
        self.admits(initiator) && self.sources.admits(peer)
    }

    /// The LUN under which the target exports the unit with this configuration.
    pub(crate) fn number_of(&self, unit: &Arc<UnitConfig>) -> Option<u16> {
        let mut luns = self.units.iter();
        luns.find(|(_, other)| Arc::ptr_eq(&other.config, unit)).map(|(number, _)| *number)
    }

    /// The LUNs that an initiator sees.
    pub(crate) fn view(&self, initiator: &IscsiName) -> LunView {
        match &self.access {
            AccessList::Everyone => self.units.clone(),
            AccessList::Only(known) => match known.get(initiator) {
                None => LunView::new(),
                Some(map) => mapped(&self.units, map.as_ref()),
            },
        }
    }
}
