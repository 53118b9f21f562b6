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
        self.refuse_live_owner(&named)?;
        let nodes = self.nodes_of(&named).await?;
        if !request.force {
            return Err(unconfirmed(&named, &nodes));
        }
        let registrants = Vec::from_iter(nodes.registered.into_keys());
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

    /// A standby that finds the disk free starts at once, while the owner's service would still be running.
    fn refuse_live_owner(&self, named: &Named) -> Result<(), ApiError> {
        let usage = self.server.usage(&named.target, named.number).unwrap_or_default();
        if !usage.has_live_owner {
            return Ok(());
        }
        let held = usage.summary.unwrap_or_default();
        let cause =
            format!("LUN {} is {held}, which still responds, so its reservation is not stale", named.name());
        Err(ApiError::conflict(Code::Reserved, cause)
            .advise("stop that node's claim")
            .advise("claim the disk on another node with --force, which waits for the owner to stop"))
    }

    async fn nodes_of(&self, named: &Named) -> Result<Nodes, ApiError> {
        let found = self.reservations(ReservationsQuery { lun: Some(named.address().to_string()) }).await?;
        let mut nodes = Nodes::default();
        for lun in found.luns {
            nodes.fenced.extend(lun.fenced);
            for registration in lun.registrations {
                let node = registration.node.unwrap_or(registration.initiator);
                *nodes.registered.entry(node).or_default() |= registration.logged_in;
            }
        }
        Ok(nodes)
    }
}

/// The nodes that clearing a LUN affects.
#[derive(Default)]
struct Nodes {
    /// Each with whether it is logged in.
    registered: BTreeMap<String, bool>,
    fenced: Vec<String>,
}

fn unconfirmed(named: &Named, affected: &Nodes) -> ApiError {
    let mut nodes = Vec::new();
    for (node, is_logged_in) in &affected.registered {
        nodes.push(format!("{node} ({})", if *is_logged_in { "logged in" } else { "not logged in" }));
    }
    let registered = match nodes.is_empty() {
        true => "nobody is known to be registered".to_owned(),
        false => format!("it removes the registrations of {}", nodes.join(", ")),
    };
    let mut cause = format!(
        "clearing LUN {} lets every admitted host write, also a fenced one; {registered}",
        named.name()
    );
    if !affected.fenced.is_empty() {
        cause += &format!("; fenced and still logged in: {}", affected.fenced.join(", "));
    }
    ApiError::conflict(Code::Reserved, cause).or(Remedy::force("if no node still uses the disk, go on"))
}
