//! Explains a connection that passes small packets and loses large ones.
//!
//! If both hosts send jumbo frames and a switch between them does not carry those, the login works and the first
//! large transfer hangs. A target that dies at that moment looks the same, so the message only suggests a check.

use std::net::IpAddr;

use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use tokio::net::TcpStream;

use crate::iscsi::session::LargeTransfer;

/// The length of the IP and ICMP headers, which the size of a `ping` does not include.
const PING_HEADERS_IPV4: u32 = 28;
const PING_HEADERS_IPV6: u32 = 48;
/// The longest IP packet. The MTU of loopback is larger.
const PACKET_LEN_MAX: u32 = 65_535;

/// A session's first read or write that is larger than a standard Ethernet frame, and that got no answer.
#[derive(Debug, thiserror::Error)]
#[error(
    "the login and small requests worked, but {transfer} got no answer. If this repeats, the network may \
     drop large packets: `ping -M do -s {} {}` must get answers, or else the MTU of the hosts or a switch is wrong",
    route.ping_size,
    route.peer
)]
pub struct Stall {
    pub(super) transfer: LargeTransfer,
    pub(super) route: Route,
}

/// Where a connection leads, and the size of a `ping` that is as large as its largest packets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    peer: IpAddr,
    ping_size: u32,
}

impl Route {
    /// Call this while the connection is open, because the kernel forgets the route of one that has failed.
    pub(super) fn of(stream: &TcpStream) -> Option<Self> {
        let peer = stream.peer_addr().ok()?.ip();
        let ping_size = match peer {
            IpAddr::V4(_) => ip_mtu(stream).ok()?.min(PACKET_LEN_MAX).checked_sub(PING_HEADERS_IPV4)?,
            IpAddr::V6(_) => ipv6_mtu(stream).ok()?.min(PACKET_LEN_MAX).checked_sub(PING_HEADERS_IPV6)?,
        };
        Some(Self { peer, ping_size })
    }
}
