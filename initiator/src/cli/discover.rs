//! `discover`: lists the targets of a portal.

use clap::Args;
use lunkeep_common::text::{DiscoveredTarget, TargetAddress};
use serde::Serialize;

use super::argument::RedactingParser;
use super::connection::ConnectionArguments;
use super::failure::Failure;
use super::{output, url};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// host[:port]; put an IPv6 address in brackets. Also iscsi://[user[%password]@]host[:port].
    #[arg(value_name = "PORTAL", value_parser = RedactingParser(url::discovery))]
    url: url::Url,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, Serialize)]
struct Target<'a> {
    name: &'a str,
    portals: Vec<Portal<'a>>,
}

#[derive(Debug, Serialize)]
struct Portal<'a> {
    address: String,
    host: &'a str,
    port: u16,
    portal_group: Option<u16>,
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    let node = arguments.connection.node(&arguments.url)?;
    let found = node.initiator.discover(&arguments.url.portal).await?;
    if arguments.connection.json {
        output::json(&found.iter().map(document).collect::<Vec<_>>());
        return Ok(());
    }
    if found.is_empty() {
        let name = node.name.as_given();
        output::note(format_args!("{} offers no target to {name}", arguments.url.portal));
    }
    for target in &found {
        for portal in document(target).portals {
            let group = portal.portal_group.map_or_else(String::new, |group| format!(",{group}"));
            output::line(format_args!("{}{group} {}", portal.address, target.name.as_given()));
        }
    }
    Ok(())
}

fn document(target: &DiscoveredTarget) -> Target<'_> {
    let portal =
        |address: &'_ TargetAddress| TargetAddress { portal_group: None, ..address.clone() }.to_string();
    Target {
        name: target.name.as_given(),
        portals: target
            .addresses
            .iter()
            .map(|address| Portal {
                address: portal(address),
                host: &address.host,
                port: address.port,
                portal_group: address.portal_group.map(|group| group.0),
            })
            .collect(),
    }
}
