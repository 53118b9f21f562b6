//! Access by source address: the networks from which initiators may log in.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};

/// Bits before the IPv4 address in an IPv4-mapped IPv6 address (RFC 4291 §2.5.5.2).
const MAPPED_PREFIX: u8 = 96;

/// A network in CIDR notation, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network(IpNet);

impl Network {
    /// Returns the network's prefix length if the network contains `peer`.
    pub(super) fn prefix_matching(self, peer: IpAddr) -> Option<u8> {
        self.0.contains(&peer.to_canonical()).then(|| self.0.prefix_len())
    }

    pub(super) fn contains(self, other: Self) -> bool {
        self.0.contains(&other.0)
    }
}

/// Text that is no [`Network`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a numeric address or network, such as 192.0.2.7, 192.0.2.0/24 or 2001:db8::/64")]
pub struct InvalidNetwork(String);

impl FromStr for Network {
    type Err = InvalidNetwork;

    fn from_str(text: &str) -> Result<Self, InvalidNetwork> {
        // `ipnet` accepts leading zeros, which other programs read as octal, so validate the address first.
        let parsed = match text.split_once('/') {
            None => text.parse::<IpAddr>().ok().map(IpNet::from),
            Some((address, _)) => address.parse::<IpAddr>().ok().and_then(|_| text.parse().ok()),
        };
        let network = parsed.ok_or_else(|| InvalidNetwork(text.into()))?;
        let mapped = match network {
            IpNet::V4(_) => None,
            IpNet::V6(net) => net.addr().to_ipv4_mapped().zip(net.prefix_len().checked_sub(MAPPED_PREFIX)),
        };
        let unmapped = mapped.and_then(|(address, prefix)| Ipv4Net::new(address, prefix).ok());
        Ok(Self(unmapped.map_or(network, IpNet::V4).trunc()))
    }
}

impl std::fmt::Display for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The networks from which logins are accepted. An empty list accepts any address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sources(pub Vec<Network>);

impl Sources {
    pub fn is_any(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn admits(&self, peer: IpAddr) -> bool {
        self.is_any() || self.0.iter().any(|network| network.prefix_matching(peer).is_some())
    }

    /// Whether `other` admits every address that these networks admit.
    pub fn is_within(&self, other: &Self) -> bool {
        let is_covered = |own: &Network| other.0.iter().any(|wide| wide.contains(*own));
        other.is_any() || !self.is_any() && self.0.iter().all(is_covered)
    }

    pub fn to_strings(&self) -> Vec<String> {
        self.0.iter().map(ToString::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ipv4_mapped_networks_and_peers_match_as_ipv4() {
        for (network, peer, admitted) in [
            ("192.0.2.0/24", "192.0.2.255", true),
            ("192.0.2.0/24", "192.0.3.0", false),
            ("192.0.2.9/24", "192.0.2.1", true),
            ("192.0.2.7", "192.0.2.7", true),
            ("192.0.2.7", "192.0.2.6", false),
            ("192.0.2.0/24", "::ffff:192.0.2.1", true),
            ("192.0.2.0/24", "::ffff:192.0.3.1", false),
            ("::ffff:192.0.2.0/120", "192.0.2.1", true),
            ("::ffff:192.0.2.0/120", "192.0.3.1", false),
            ("::ffff:192.0.2.1", "::ffff:192.0.2.1", true),
            ("2001:db8::/64", "2001:db8::1", true),
            ("2001:db8::/64", "2001:db8:0:1::1", false),
            ("::/0", "::ffff:192.0.2.1", false),
            ("0.0.0.0/0", "::1", false),
        ] {
            let sources = Sources(vec![network.parse().unwrap()]);
            assert_eq!(sources.admits(peer.parse().unwrap()), admitted, "{network} {peer}");
        }
    }

    #[test]
    fn malformed_networks_are_refused() {
        for text in ["", "ALL", "lab", "192.0.2/24", "192.0.2.0/", "192.0.2.0/33", "::/129", "010.0.0.0/8"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn network_round_trips_through_text(address: IpAddr, prefix in 0u8..=128) {
            let prefix = if address.is_ipv4() { prefix % 33 } else { prefix };
            let network: Network = format!("{address}/{prefix}").parse().unwrap();
            prop_assert_eq!(network.to_string().parse(), Ok(network));
        }
    }
}
