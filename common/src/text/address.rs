//! `TargetAddress` (RFC 7143 §13.8) and SendTargets responses (RFC 7143 Appendix C).

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use super::keys::Key;
use super::pairs::Pairs;
use crate::name::{IscsiName, NameError, PortalGroupTag};

/// The default port (RFC 7143 §13.8).
pub const ISCSI_PORT: u16 = 3260;

/// A portal: `host[:port][,portal-group-tag]`, with an IPv6 address in brackets.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TargetAddress {
    /// A DNS name, an IPv4 address, or an IPv6 address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The portal group; absent in a redirection.
    pub portal_group: Option<PortalGroupTag>,
}

/// A malformed target address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("target address {text:?} is not host[:port][,portal-group-tag]")]
pub struct AddressError {
    /// The address as given.
    pub text: String,
}

impl fmt::Display for TargetAddress {
    /// Always includes the port, because some initiators require it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)?;
        } else {
            write!(f, "{}:{}", self.host, self.port)?;
        }
        match self.portal_group {
            Some(PortalGroupTag(tag)) => write!(f, ",{tag}"),
            None => Ok(()),
        }
    }
}

impl FromStr for TargetAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        split(text).and_then(HostPort::into_portal).ok_or_else(|| AddressError { text: text.into() })
    }
}

/// An address as a user writes it, before defaults are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostPort<'a> {
    /// A DNS name, an IPv4 address, or an IPv6 address without brackets.
    pub host: &'a str,
    /// The port, which may be 0.
    pub port: Option<u16>,
    /// The portal group tag, as `discover` and `iscsiadm` print it.
    pub portal_group: Option<PortalGroupTag>,
}

impl<'a> HostPort<'a> {
    /// Parses `host[:port][,tag]`. An IPv6 address needs brackets only if a port or a tag follows.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let text = text.trim();
        match text.parse::<Ipv6Addr>() {
            Ok(_) => Some(Self { host: text, port: None, portal_group: None }),
            Err(_) => split(text),
        }
    }

    /// Converts this to a portal to connect to. The TCP port defaults to 3260. Returns `None` if the port is
    /// 0.
    #[must_use]
    pub fn into_portal(self) -> Option<TargetAddress> {
        let port = self.port.unwrap_or(ISCSI_PORT);
        (port != 0).then(|| TargetAddress { host: self.host.into(), port, portal_group: self.portal_group })
    }

    /// An address to listen on. `None` unless the host is numeric and there is no tag.
    #[must_use]
    pub fn into_socket(self, default_port: u16) -> Option<SocketAddr> {
        let port = self.port.unwrap_or(default_port);
        let plain = self.host.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port));
        // Fall back to parsing a `SocketAddr`, because `IpAddr` does not accept an IPv6 zone.
        let address = plain.or_else(|_| format!("[{}]:{port}", self.host).parse());
        address.ok().filter(|_| self.portal_group.is_none())
    }
}

fn split(text: &str) -> Option<HostPort<'_>> {
    let (address, portal_group) = match text.split_once(',') {
        Some((address, tag)) => (address, Some(PortalGroupTag(tag.parse().ok()?))),
        None => (text, None),
    };
    let (host, port) = match address.strip_prefix('[') {
        Some(rest) => {
            let (host, after) = rest.split_once(']')?;
            let port = if after.is_empty() { None } else { Some(after.strip_prefix(':')?) };
            (host, port)
        }
        None => match address.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (address, None),
        },
    };
    let port = port.map(str::parse).transpose().ok()?;
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | ':' | '_' | '%');
    let is_host = !host.is_empty() && host.len() <= 255 && host.chars().all(plain);
    is_host.then_some(HostPort { host, port, portal_group })
}

/// One target in a SendTargets response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveredTarget {
    /// The target's name.
    pub name: IscsiName,
    /// Its portals. If empty, it is reachable at the queried portal (RFC 7143 Appendix C).
    pub addresses: Vec<TargetAddress>,
}

/// A decoded SendTargets response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The targets, without duplicates.
    pub targets: Vec<DiscoveredTarget>,
    /// The malformed entries that were skipped.
    pub unreadable: Vec<UnreadableEntry>,
}

/// A malformed entry in a SendTargets response. The other entries remain valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnreadableEntry {
    /// An invalid TargetName.
    #[error("TargetName: {0}")]
    Name(#[from] NameError),
    /// An invalid TargetAddress.
    #[error("TargetAddress: {0}")]
    Address(#[from] AddressError),
    /// A key other than TargetName and TargetAddress.
    #[error("key {0} is not allowed in a SendTargets response")]
    Key(String),
}

/// A protocol error by the target that makes a SendTargets response unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ListingError {
    /// A TargetAddress without a TargetName before it.
    #[error("TargetAddress={value} precedes any TargetName")]
    NoTarget {
        /// The address.
        value: String,
    },
    /// The key SendTargets, with which a target refuses the request.
    #[error("key {key} is not allowed in a SendTargets response")]
    Key {
        /// The key.
        key: String,
    },
}

/// Encodes a SendTargets response.
#[must_use]
pub fn encode_listing(targets: &[DiscoveredTarget]) -> Pairs {
    let mut pairs = Pairs::new();
    for target in targets {
        // Keep the spelling of a nonstandard name, which the initiator may compare case-sensitively.
        let name = &target.name;
        pairs.push(Key::TargetName, if name.is_standard() { name.as_str() } else { name.as_given() });
        for address in &target.addresses {
            pairs.push(Key::TargetAddress, address.to_string());
        }
    }
    pairs
}

/// Decodes a SendTargets response. Duplicate targets are merged, and a target whose addresses are all
/// malformed is omitted.
///
/// # Errors
/// Fails on a refusal, or on a TargetAddress before the first TargetName.
pub fn decode_listing(pairs: &Pairs) -> Result<Listing, ListingError> {
    let Listing { mut targets, mut unreadable } = Listing::default();
    let mut indexes: HashMap<IscsiName, usize> = HashMap::new();
    // Index of the target that the following addresses belong to; `Some(None)` if its name was invalid.
    let mut current: Option<Option<usize>> = None;
    let mut has_bad_address: HashSet<IscsiName> = HashSet::new();
    for pair in pairs {
        match Key::from_name(&pair.name) {
            Some(Key::TargetName) => match IscsiName::foreign(&pair.value) {
                Ok(name) => {
                    let index = *indexes.entry(name.clone()).or_insert(targets.len());
                    current = Some(Some(index));
                    if index == targets.len() {
                        targets.push(DiscoveredTarget { name, addresses: Vec::new() });
                    }
                }
                Err(error) => {
                    current = Some(None);
                    unreadable.push(error.into());
                }
            },
            Some(Key::TargetAddress) => {
                let index = current.ok_or_else(|| ListingError::NoTarget { value: pair.value.clone() })?;
                let Some(target) = index.and_then(|index| targets.get_mut(index)) else { continue };
                match pair.value.parse::<TargetAddress>() {
                    Ok(address) => target.addresses.push(address),
                    Err(error) => {
                        has_bad_address.insert(target.name.clone());
                        unreadable.push(error.into());
                    }
                }
            }
            // This is the answer of a target that refuses the request.
            Some(Key::SendTargets) => return Err(ListingError::Key { key: pair.name.clone() }),
            _ => unreadable.push(UnreadableEntry::Key(pair.name.clone())),
        }
    }
    // Drop targets whose addresses were all malformed, because an empty address list would mean "reachable at
    // the queried portal".
    targets.retain(|target| !target.addresses.is_empty() || !has_bad_address.contains(&target.name));
    Ok(Listing { targets, unreadable })
}

#[cfg(test)]
pub(super) mod tests;
