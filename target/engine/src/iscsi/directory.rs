//! Answers SendTargets with the targets that an initiator may see, and their addresses (RFC 7143 appendix C).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use lunkeep_common::name::{IscsiName, PortalGroupTag};
use lunkeep_common::text::address::{DiscoveredTarget, TargetAddress};

use super::advice;
use super::refused_logins::RefusedLogin;
use super::shared::{BoundPortal, Shared};
use crate::session::{Directory, SendTargets};
use crate::topology::access::Caller;
use crate::topology::target::Target;

/// Answers SendTargets requests for one connection.
#[derive(Debug)]
pub(super) struct ConnectionDirectory {
    pub(super) shared: Arc<Shared>,
    pub(super) initiator: IscsiName,
    /// The target of a normal session.
    pub(super) own: Option<IscsiName>,
    /// The connection's local address.
    pub(super) local: SocketAddr,
    pub(super) caller: Caller,
}

impl Directory for ConnectionDirectory {
    fn send_targets(&self, which: SendTargets<'_>) -> Vec<DiscoveredTarget> {
        // Recheck the source address, because a discovery session stays open when a reload changes the
        // allowed networks.
        if self.own.is_none() && !self.shared.admits_discovery(self.caller.address) {
            return Vec::new();
        }
        let wanted = |target: &&Arc<Target>| match which {
            SendTargets::All => true,
            SendTargets::Named(name) => target.name == *name,
            SendTargets::Own => self.own.as_ref() == Some(&target.name),
        };
        let (visible, hidden): (Vec<_>, Vec<_>) = (self.shared.topology().targets.values())
            .filter(wanted)
            .cloned()
            .partition(|target| target.logins.access.admit(&self.initiator, self.caller).is_some());
        // An initiator that finds nothing never tries a login, whose refusal would be logged.
        if let ([], [target, ..]) = (&visible[..], &hidden[..]) {
            self.report_nothing_found(target);
        }
        visible
            .iter()
            .map(|target| DiscoveredTarget { name: target.name.clone(), addresses: self.addresses(target) })
            .collect()
    }
}

impl ConnectionDirectory {
    /// Reports that no target admits the initiator, and how to admit it to `hidden`.
    fn report_nothing_found(&self, hidden: &Target) {
        let initiator = &self.initiator;
        let peer = self.caller.address;
        let advice = advice::to_admit(&self.shared, Some(&hidden.name), initiator, self.caller);
        if let Some(left_out) = self.shared.failures.admit(Instant::now()) {
            let error = format!("discovery found no target that admits {initiator}{advice}");
            tracing::warn!(%peer, left_out, %error, "no targets listed");
        }
        let reason = "its discovery found no target that admits it".into();
        let login =
            RefusedLogin { initiator: initiator.clone(), address: peer, target: None, reason, advice };
        self.shared.refused_logins.report(login, &self.shared.events);
    }

    /// The portals at which a login to the target succeeds: those of this server, then those of other
    /// gateways.
    fn addresses(&self, target: &Target) -> Vec<TargetAddress> {
        let portals = self.shared.portals();
        let own = portals.iter().filter(|portal| target.portal_groups.contains(portal.config.group));
        let mut addresses: Vec<_> = own.filter_map(|portal| self.address(portal)).collect();
        addresses.dedup();
        let units = target.units.values();
        let remote: BTreeSet<_> =
            units.flat_map(|unit| unit.config.reservations.ownership.remote_portals()).collect();
        for address in remote.iter().filter_map(|(group, portal)| remote_address(*group, portal)) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// The address that SendTargets reports for a portal. For a wildcard portal this is the connection's
    /// local address, or `None` if their address families differ.
    fn address(&self, portal: &BoundPortal) -> Option<TargetAddress> {
        let portal_group = Some(portal.config.group);
        let port = portal.bound.port();
        if let Some(announce) = &portal.config.announce {
            return Some(TargetAddress {
                port: announce.port.unwrap_or(port),
                host: announce.host.clone(),
                portal_group,
            });
        }
        let ip = if portal.bound.ip().is_unspecified() {
            self.local.ip().to_canonical()
        } else {
            portal.bound.ip()
        };
        (ip.is_ipv4() == portal.bound.is_ipv4()).then(|| TargetAddress {
            host: ip.to_string(),
            port,
            portal_group,
        })
    }
}

/// The address to report for another gateway's portal. Wildcard addresses are omitted, since an initiator
/// would connect to its own host.
fn remote_address(group: PortalGroupTag, portal: &str) -> Option<TargetAddress> {
    let address = TargetAddress { portal_group: Some(group), ..portal.parse().ok()? };
    (!address.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())).then_some(address)
}
