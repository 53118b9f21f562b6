//! Keeps initiators without multipath on the gateway that owns their LUNs.
//!
//! Their logins are redirected to the owner. After a move their sessions are dropped, so that they log in
//! again and repeat their commands. Until then commands get BUSY instead of a standby port's NOT READY, which
//! such initiators report as an I/O error.
//!
//! A login does not show whether its initiator uses multipath, so the configuration names these initiators.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};

use lunkeep_common::login::target_side::LoginRefusal;
use lunkeep_common::name::{IscsiName, PortalGroupTag};
use lunkeep_common::scsi::{Asc, Status};
use lunkeep_common::text::address::TargetAddress;
use tokio::sync::Notify;

use super::trace::Route;
use crate::device::Completion;
use crate::lun::unit::{LunView, Unit};

/// An initiator name, or the beginning of one followed by `*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamePattern {
    Name(IscsiName),
    Prefix(String),
}

/// Text that is no [`NamePattern`].
#[derive(Debug, thiserror::Error)]
pub enum InvalidPattern {
    #[error("{0:?} may have `*` only at its end")]
    Wildcard(String),
    #[error(transparent)]
    Name(#[from] lunkeep_common::name::NameError),
}

impl FromStr for NamePattern {
    type Err = InvalidPattern;

    fn from_str(text: &str) -> Result<Self, InvalidPattern> {
        let stem = text.strip_suffix('*');
        match stem {
            _ if stem.unwrap_or(text).contains('*') => Err(InvalidPattern::Wildcard(text.into())),
            Some(prefix) => Ok(Self::Prefix(prefix.to_lowercase())),
            None => Ok(Self::Name(IscsiName::foreign(text)?)),
        }
    }
}

impl std::fmt::Display for NamePattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name.as_given()),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
        }
    }
}

impl NamePattern {
    pub(super) fn matches(&self, initiator: &IscsiName) -> bool {
        match self {
            Self::Name(name) => name == initiator,
            Self::Prefix(prefix) => initiator.as_str().to_lowercase().starts_with(prefix),
        }
    }
}

/// Which gateway owns a LUN, or all LUNs of a session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Location {
    Here,
    At(TargetAddress),
    /// No owner is known, as during a takeover.
    Unknown,
    /// The LUNs have different owners, so no redirection would reach all of them.
    Split,
}

fn locate_unit(unit: &Unit, own: PortalGroupTag, route: Route) -> Location {
    match unit.config.reservations.ownership.owner_portals(own) {
        None => Location::Here,
        Some(portals) if portals.is_empty() => Location::Unknown,
        Some(portals) => {
            nearest(&portals, route.initiator.ip(), route.target).map_or(Location::Split, Location::At)
        }
    }
}

/// Finds the gateway that owns a session's LUNs. If this gateway owns none of them, returns the first known
/// owner. The session's remaining LUNs move to that gateway once no initiator uses them through their current
/// owners.
pub(super) fn locate(units: &LunView, own: PortalGroupTag, route: Route) -> Location {
    let all: Vec<_> = units.values().map(|unit| locate_unit(unit, own, route)).collect();
    if all.contains(&Location::Here) || all.is_empty() {
        return if all.iter().all(|it| *it == Location::Here) { Location::Here } else { Location::Split };
    }
    all.into_iter().find(|it| *it != Location::Unknown).unwrap_or(Location::Unknown)
}

/// The portal whose IP address shares the longest prefix with the initiator's address. Falls back to a portal
/// given by host name.
fn nearest(portals: &[String], peer: IpAddr, local: SocketAddr) -> Option<TargetAddress> {
    let peer = peer.to_canonical();
    let rank = |portal: &TargetAddress| {
        let Ok(ip) = portal.host.parse::<IpAddr>() else { return Some(0) };
        let leads_back = ip == local.ip().to_canonical() && portal.port == local.port();
        match (ip, peer) {
            _ if leads_back || ip.is_unspecified() || ip.is_loopback() && !peer.is_loopback() => None,
            (IpAddr::V4(ip), IpAddr::V4(peer)) => Some((ip.to_bits() ^ peer.to_bits()).leading_zeros() + 1),
            (IpAddr::V6(ip), IpAddr::V6(peer)) => Some((ip.to_bits() ^ peer.to_bits()).leading_zeros() + 1),
            _ => None,
        }
    };
    let ranked =
        portals.iter().rev().filter_map(|text| text.parse().ok().and_then(|it| Some((rank(&it)?, it))));
    ranked.max_by_key(|(rank, _)| *rank).map(|(_, portal)| TargetAddress { portal_group: None, ..portal })
}

/// Accepts, redirects or refuses the login of a single-path initiator, depending on which gateway owns
/// `units`.
pub(super) fn admit(units: &LunView, own: PortalGroupTag, route: Route) -> Result<(), LoginRefusal> {
    match locate(units, own, route) {
        Location::Here | Location::Split => Ok(()),
        Location::At(portal) => Err(LoginRefusal::MovedTemporarily(portal)),
        Location::Unknown => Err(LoginRefusal::ServiceUnavailable),
    }
}

/// The state of a session whose initiator has no multipath, and so must reconnect when its LUNs move to
/// another gateway.
#[derive(Debug, Default)]
pub(super) struct Follower {
    pub(super) answers_busy: AtomicBool,
    pub(super) refused: Notify,
}

impl Follower {
    /// While `answers_busy` is set, replaces an ALUA NOT READY response (standby, unavailable or
    /// transitioning) with BUSY. Safe to call with the logical unit locked.
    pub(super) fn filter(&self, completion: Completion) -> Completion {
        const NOT_OWNER: [Asc; 3] = [
            Asc::ASYMMETRIC_ACCESS_STATE_TRANSITION,
            Asc::TARGET_PORT_IN_STANDBY_STATE,
            Asc::TARGET_PORT_IN_UNAVAILABLE_STATE,
        ];
        let is_refusal = completion.sense.as_ref().is_some_and(|sense| NOT_OWNER.contains(&sense.asc));
        if !is_refusal || !self.answers_busy.load(Ordering::Relaxed) {
            return completion;
        }
        self.refused.notify_one();
        Completion::without_data(Status::Busy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_picks_portal_with_longest_common_address_prefix() {
        let portals = ["127.0.0.1:3260", "0.0.0.0:3260", "192.0.2.2:3260", "198.51.100.2:3260", "gw-b:3260"]
            .map(String::from);
        for (peer, local, host) in [
            ("198.51.100.9", "198.51.100.1:3260", "198.51.100.2"),
            ("::ffff:192.0.2.9", "192.0.2.1:3260", "192.0.2.2"),
            ("2001:db8::9", "[2001:db8::1]:3260", "gw-b"),
            ("127.0.0.1", "127.0.0.1:3260", "192.0.2.2"),
        ] {
            assert_eq!(nearest(&portals, peer.parse().unwrap(), local.parse().unwrap()).unwrap().host, host);
        }
    }

    #[test]
    fn initiator_name_pattern_allows_only_a_trailing_wildcard() {
        let name = "iqn.2008-11.org.linux-kvm:web".parse().unwrap();
        for (pattern, expected) in [
            ("*", true),
            ("IQN.2008-11.org.linux-kvm*", true),
            ("iqn.2008-11.org.linux-kvm", false),
            ("eui.*", false),
        ] {
            assert_eq!(pattern.parse::<NamePattern>().unwrap().matches(&name), expected, "{pattern}");
        }
        assert!("iqn.*:web".parse::<NamePattern>().is_err());
    }
}
