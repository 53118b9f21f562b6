//! `ctl gateway`.

use clap::Subcommand;

use super::client::Failure;
use super::{CtlContext, table};
use crate::manager::gateway::status::{DrainGateway, Gateway, Gateways, MoveLun};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the gateways and the LUNs that they own
    List,
    /// Move a LUN to another gateway. The LUN stays there as long as initiators can reach that gateway
    Move {
        /// TARGET/NUMBER, or NUMBER if only one target is served
        lun: String,
        /// The new owner
        gateway: String,
    },
    /// Move all LUNs off a gateway and keep them off. A gateway that is down is removed from the group
    Drain {
        /// Name of the gateway
        gateway: String,
        /// Stop draining: allow LUNs on the gateway again
        #[arg(long)]
        off: bool,
    },
}

pub(super) fn run(context: &CtlContext, command: &Command) -> Result<(), Failure> {
    match command {
        Command::List => context.get("/v1/gateways", show),
        Command::Move { lun, gateway } => {
            context.post("/v1/gateways/move", &MoveLun { lun: lun.clone(), gateway: gateway.clone() }, show)
        }
        Command::Drain { gateway, off } => {
            context.post("/v1/gateways/drain", &DrainGateway { gateway: gateway.clone(), off: *off }, show)
        }
    }
}

fn show(Gateways { gateways }: &Gateways) -> String {
    if gateways.is_empty() {
        return "This server is in no gateway group.".into();
    }
    let list = |items: &[String]| if items.is_empty() { "-".into() } else { items.join(" ") };
    let row = |Gateway { name, portal_group, portals, up, drained, luns }: &Gateway| {
        let state = format!("{}{}", if *up { "up" } else { "down" }, if *drained { ",drained" } else { "" });
        [name.clone(), state, portal_group.to_string(), list(portals), list(luns)]
    };
    table::aligned(["GATEWAY", "STATE", "GROUP", "PORTALS", "LUNS"], gateways.iter().map(row))
}
