//! The addresses at which initiators reach a portal. A wildcard portal expands to the host's addresses.

use std::net::{IpAddr, SocketAddr};

use super::spec::announce_text;
use crate::server::config::Announce;

/// The `HOST:PORT`s under which a portal bound to `bound` is reached, the most useful first, at least one.
/// `interfaces` are the addresses of the host.
#[must_use]
pub fn reachable(bound: SocketAddr, announce: Option<&Announce>, interfaces: &[IpAddr]) -> Vec<String> {
    if let Some(Announce { host, port }) = announce {
        return vec![announce_text(&Announce { host: host.clone(), port: port.or(Some(bound.port())) })];
    }
    let shown = |ip: IpAddr| SocketAddr::new(ip, bound.port()).to_string();
    if !bound.ip().is_unspecified() {
        return vec![shown(bound.ip())];
    }
    // Skip link-local addresses, which are unusable without the name of the initiator's interface.
    let usable = |ip: &&IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_link_local() && bound.is_ipv4(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local() && bound.is_ipv6(),
    };
    let mut found: Vec<IpAddr> = interfaces.iter().filter(usable).copied().collect();
    found.sort_by_key(IpAddr::is_loopback);
    found.dedup();
    if found.is_empty() {
        found.push(bound.ip());
    }
    found.into_iter().map(shown).collect()
}

/// The addresses of the host's interfaces that are up; empty if they cannot be listed.
#[must_use]
pub fn of_host() -> Vec<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.iter().filter(|interface| interface.is_oper_up()).map(if_addrs::Interface::ip).collect()
}

/// Whether the host has IPv6 at all.
#[must_use]
pub fn has_ipv6() -> bool {
    std::net::UdpSocket::bind("[::1]:0").is_ok() || std::net::UdpSocket::bind("[::]:0").is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interfaces() -> Vec<IpAddr> {
        ["127.0.0.1", "192.168.1.10", "169.254.3.4", "::1", "fe80::1", "fd00::10"]
            .map(|ip| ip.parse().unwrap())
            .into()
    }

    fn at(bound: &str, announce: Option<&str>) -> Vec<String> {
        let announce = announce.map(|text| crate::settings::spec::parse_announce(text).unwrap());
        reachable(bound.parse().unwrap(), announce.as_ref(), &interfaces())
    }

    #[test]
    fn wildcard_portal_expands_to_host_addresses_with_loopback_last() {
        assert_eq!(at("0.0.0.0:3260", None), ["192.168.1.10:3260", "127.0.0.1:3260"]);
        assert_eq!(at("[::]:3261", None), ["[fd00::10]:3261", "[::1]:3261"]);
        assert_eq!(reachable("0.0.0.0:1".parse().unwrap(), None, &[]), ["0.0.0.0:1"]);
    }

    #[test]
    fn non_wildcard_portal_lists_only_its_bound_address() {
        assert_eq!(at("127.0.0.1:40001", None), ["127.0.0.1:40001"]);
        assert_eq!(at("[::1]:40001", None), ["[::1]:40001"]);
    }

    #[test]
    fn announced_address_overrides_bound_address() {
        assert_eq!(at("127.0.0.1:40001", Some("storage.example")), ["storage.example:40001"]);
        assert_eq!(at("0.0.0.0:40001", Some("10.0.2.2:3260")), ["10.0.2.2:3260"]);
    }
}
