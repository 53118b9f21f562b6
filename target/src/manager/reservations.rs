//! `ctl reservations LUN --clear`: removes a reservation whose holder will not return.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::inventory::Named;
use super::model::{Mode, Outcome, Preview, ReservationsQuery};
use super::refusal::ApiError;
use super::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::telemetry::events::EventKind;

/// Removes a LUN's reservation and all its registrations. Fenced nodes can then write again.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ClearReservations {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// Refuse unless the reservations still have this generation. An owner's heartbeats change it too.
    pub(crate) generation: Option<u32>,
    /// Confirms the change. Without it, the refusal names the registrants.
    #[serde(default)]
    pub(crate) force: bool,
}

/// A LUN whose reservations were cleared.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ReservationsCleared {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// The nodes that were registered.
    pub(crate) registrants: Vec<String>,
}

impl Manager {
    pub(crate) async fn clear_reservations(
        &self,
        request: ClearReservations,
        mode: Mode,
    ) -> Result<Outcome<ReservationsCleared>, ApiError> {
        // The LUN is not locked, because a fence must not wait for a long change such as a conversion.
        let named = self.inventory.named(&request.lun)?;
        let registrants = self.registrants(&named).await?;
        if !request.force {
            return Err(unconfirmed(&named, &registrants));
        }
        let registrants = Vec::from_iter(registrants.into_keys());
        let mut effect = "reservation cleared".to_owned();
        if !registrants.is_empty() {
            effect += &format!(", with the registrations of {}", registrants.join(", "));
        }
        if mode.dry_run {
            return Ok(Preview::of_disks(&self.inventory, [&named], &effect).into());
        }
        let cleared = self.server.clear_reservations(&named.target, named.number, request.generation).await;
        cleared.map_err(|refusal| ApiError::new(hyper::StatusCode::CONFLICT, refusal))?;
        self.server.events().record(EventKind::Configuration, named.address(), "", effect);
        Ok(Outcome::Done(ReservationsCleared { lun: named.name(), registrants }))
    }

    /// The nodes that are registered, and whether each is logged in.
    async fn registrants(&self, named: &Named) -> Result<BTreeMap<String, bool>, ApiError> {
        let found = self.reservations(ReservationsQuery { lun: Some(named.address().to_string()) }).await?;
        let mut registrants = BTreeMap::new();
        for registration in found.luns.into_iter().flat_map(|lun| lun.registrations) {
            let node = registration.node.unwrap_or(registration.initiator);
            *registrants.entry(node).or_default() |= registration.logged_in;
        }
        Ok(registrants)
    }
}

fn unconfirmed(named: &Named, registrants: &BTreeMap<String, bool>) -> ApiError {
    let mut nodes = Vec::new();
    for (node, is_logged_in) in registrants {
        nodes.push(format!("{node} ({})", if *is_logged_in { "logged in" } else { "not logged in" }));
    }
    let registered = match nodes.is_empty() {
        true => "nobody is known to be registered".to_owned(),
        false => format!("it removes the registrations of {}", nodes.join(", ")),
    };
    let cause = format!(
        "clearing LUN {} lets every admitted host write, also a fenced one; {registered}",
        named.name()
    );
    ApiError::conflict(Code::Reserved, cause).or(Remedy::force("if no node still uses the disk, go on"))
}
