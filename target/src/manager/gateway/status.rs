//! Gateway groups in the control interface: who serves which RBD LUN, planned moves and drains.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::device::AccessState;
use crate::gateway::{GatewayLun, LunStatus, MaintenanceError};
use crate::manager::inventory::Inventory;
pub(crate) use crate::manager::model::LunGateway;
use crate::manager::refusal::ApiError;
use crate::settings::spec::LunAddress;
use crate::tasks;
use crate::volume::lun::PreparedLun;
use crate::volume::parallel::parallel_map;

/// This server and the gateways that share a LUN with it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Gateways {
    /// The gateways, sorted by name.
    pub(crate) gateways: Vec<Gateway>,
}

/// A gateway.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Gateway {
    /// The name given with `--gateway`.
    pub(crate) name: String,
    /// Its portal group tag and ALUA target port group.
    pub(crate) portal_group: u16,
    /// The gateway's portal addresses.
    pub(crate) portals: Vec<String>,
    /// Whether the gateway is up for any LUN that it shares with this server.
    pub(crate) up: bool,
    /// Whether the gateway is drained, so that LUNs are not assigned to it.
    pub(crate) drained: bool,
    /// The LUNs that the gateway owns.
    pub(crate) luns: Vec<String>,
}

/// Moves a LUN to another gateway.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MoveLun {
    /// TARGET/NUMBER, or NUMBER if only one target is served.
    pub(crate) lun: String,
    /// Name of the destination gateway.
    pub(crate) gateway: String,
}

/// Moves all LUNs off a gateway.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DrainGateway {
    /// Gateway name.
    pub(crate) gateway: String,
    /// End the drain, so that the gateway may own LUNs again.
    #[serde(default)]
    pub(crate) off: bool,
}

/// The status of the LUN's gateway group. `None` for a file, or an RBD image served without `--gateway`.
pub(crate) fn group_status(lun: &PreparedLun) -> Option<LunStatus> {
    Some(lun.gateway()?.status()).filter(|status| !status.gateways.is_empty())
}

impl LunGateway {
    pub(crate) fn of(lun: &PreparedLun) -> Option<Self> {
        let LunStatus { owner, access, takeovers, .. } = group_status(lun)?;
        let access = match access {
            AccessState::Active => "active",
            AccessState::Standby => "standby",
            AccessState::Unavailable => "unavailable",
        };
        Some(Self { owner, access: access.into(), takeovers, reservations_pending: false })
    }
}

impl Gateways {
    pub(crate) fn of(inventory: &Inventory) -> Self {
        let mut all = BTreeMap::new();
        for (address, lun) in inventory.luns() {
            let Some(status) = group_status(&lun) else { continue };
            for member in status.gateways {
                let gateway = all.entry(member.name.clone()).or_insert_with(|| Gateway {
                    name: member.name,
                    portal_group: member.portal_group,
                    portals: member.portals,
                    up: false,
                    drained: false,
                    luns: Vec::new(),
                });
                gateway.up |= member.up;
                gateway.drained |= member.drained;
                if status.owner.as_ref() == Some(&gateway.name) {
                    gateway.luns.push(address.to_string());
                }
            }
        }
        Self { gateways: all.into_values().collect() }
    }
}

/// Applies `change` to each of `luns`, continuing after errors, and waits until the gateways show it.
pub(crate) async fn change_all(
    inventory: &Inventory,
    luns: Vec<(LunAddress, Arc<PreparedLun>)>,
    change: impl Fn(&GatewayLun) -> Result<(), MaintenanceError> + Send + Sync + 'static,
) -> Result<Gateways, ApiError> {
    let change = move |(address, lun): (LunAddress, Arc<PreparedLun>)| {
        change(lun.gateway()?).err().map(|error| format!("LUN {address}: {error}"))
    };
    let results = tasks::spawn_blocking(move || {
        let results = parallel_map(luns.clone(), change);
        parallel_map(luns, |(_, lun)| lun.gateway().map(GatewayLun::wait_until_shown));
        results
    });
    let results = results.await?;
    match results.into_iter().flatten().collect::<Vec<_>>().as_slice() {
        [] => Ok(Gateways::of(inventory)),
        [only] => Err(ApiError::storage(only)),
        [first, others @ ..] => Err(ApiError::storage(format!("{first} (and {} more)", others.len()))),
    }
}
