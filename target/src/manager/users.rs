//! Finds who would be affected if the content of LUNs were replaced or deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::inventory::Named;
use super::refusal::ApiError;
use super::state::Manager;
use crate::device::ChangeRefusal;
use crate::server::ChangeError;
use crate::tasks;

/// Which disks to look at: give `lun`, or else `snapshot`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct UsersQuery {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: Option<String>,
    /// The LUNs of `target` that have this snapshot.
    pub(crate) snapshot: Option<String>,
    /// The target of `snapshot`; optional if there is only one.
    pub(crate) target: Option<String>,
}

/// Who has access to some disks.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Users {
    /// The number of disks.
    pub(crate) disks: usize,
    /// Every target that exports one of them.
    pub(crate) targets: Vec<String>,
    /// Every node that is logged in and sees one of them.
    pub(crate) hosts: Vec<String>,
    /// Whether one of them is reserved, or was written by a host that is still logged in. A change then needs
    /// `force`.
    pub(crate) in_use: bool,
}

impl Manager {
    pub(crate) async fn users(self: Arc<Self>, request: UsersQuery) -> Result<Users, ApiError> {
        let disks = match request {
            UsersQuery { lun: Some(lun), snapshot: None, target: None } => vec![self.inventory.named(&lun)?],
            UsersQuery { lun: None, snapshot: Some(name), target } => {
                let (manager, target) = (self.clone(), self.inventory.target(target.as_deref())?);
                tasks::spawn_blocking(move || manager.luns_with_snapshot(target, &name)).await?
            }
            _ => return Err(ApiError::malformed("specify either `lun`, or `snapshot` and its `target`")),
        };
        let units = BTreeSet::from_iter(disks.iter().map(|named| named.lun.naa));
        let exports = self.inventory.luns().into_iter().filter(|(_, lun)| units.contains(&lun.naa));
        let exports = Vec::from_iter(exports.map(|(address, _)| address));
        let ports = &self.server.events().ports;
        let hosts = self.server.sessions().into_iter().filter_map(|session| {
            let port = session.target?;
            let sees =
                exports.iter().any(|lun| lun.target == port.name && session.luns.contains(&lun.number));
            sees.then(|| ports.name(&session.initiator, &port).node)
        });
        let is_in_use = |named: &Named| {
            let refusal = self.server.may_replace_content(&named.target, named.number, false);
            matches!(
                refusal,
                Err(ChangeError::InUse { .. } | ChangeError::Unit { refusal: ChangeRefusal::Reserved, .. })
            )
        };
        Ok(Users {
            disks: disks.len(),
            targets: BTreeSet::from_iter(exports.iter().map(|lun| lun.target.to_string()))
                .into_iter()
                .collect(),
            hosts: BTreeSet::from_iter(hosts).into_iter().collect(),
            in_use: disks.iter().any(is_in_use),
        })
    }
}
