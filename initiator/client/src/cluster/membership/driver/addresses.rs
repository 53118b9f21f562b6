//! A node's own addresses, which may come and go while it runs.
//!
//! Sockets are bound with `IP_FREEBIND`, which allows an address that "does not (yet) exist" (ip(7)). Such a
//! socket works whenever the host has the address, so nothing is ever bound again. A successful bind then says
//! nothing about the host, so [`Presence`] answers that question separately.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use socket2::{Domain, Socket, Type};

/// The length of a listener's queue, as in the standard library.
const BACKLOG: i32 = 128;

/// The IPv6 addresses in the network namespace of the calling thread.
const IPV6_TABLE: &str = "/proc/thread-self/net/if_inet6";

/// Flags in that table, from `linux/if_addr.h`.
const IFA_F_OPTIMISTIC: u32 = 0x04;
const IFA_F_DADFAILED: u32 = 0x08;
const IFA_F_TENTATIVE: u32 = 0x40;

/// Binds a non-blocking UDP socket, whether or not the host has `address` now.
///
/// # Errors
/// Fails if the port is in use or privileged, or if the host lacks the address family.
pub fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = unbound(address, Type::DGRAM)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Opens a non-blocking TCP listener, whether or not the host has `address` now.
///
/// # Errors
/// As for [`bind_udp`].
pub fn listen_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = unbound(address, Type::STREAM)?;
    // The connections of an earlier process may still be in TIME-WAIT.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn unbound(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_nonblocking(true)?;
    match address {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
    }
    Ok(socket)
}

/// Whether this host has an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// The address is not assigned to this host, or IPv6 has found it on another host too.
    Absent,
    /// The address is assigned, but receives nothing until IPv6 has ruled out a duplicate (RFC 4862 §5.4).
    Tentative,
    /// The host receives what is sent to the address.
    Usable,
}

impl Presence {
    /// Asks the kernel about `address`, and sends nothing.
    ///
    /// # Errors
    /// Fails if the kernel cannot be asked, for example for lack of file descriptors.
    pub fn of(address: IpAddr) -> io::Result<Self> {
        match address.to_canonical() {
            address if address.is_unspecified() => Ok(Self::Usable),
            IpAddr::V4(address) => Self::of_ipv4(address),
            IpAddr::V6(address) => match std::fs::read_to_string(IPV6_TABLE) {
                Ok(table) => Ok(Self::in_ipv6_table(&table, address)),
                // The kernel runs without IPv6.
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::Absent),
                Err(error) => Err(error),
            },
        }
    }

    /// The interfaces' addresses would not do, because a host also has whole ranges such as 127.0.0.0/8.
    fn of_ipv4(address: Ipv4Addr) -> io::Result<Self> {
        let socket = match UdpSocket::bind((address, 0)) {
            Ok(socket) => socket,
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => return Ok(Self::Absent),
            Err(error) => return Err(error),
        };
        // Hosts with floating addresses often set `ip_nonlocal_bind`, under which every bind succeeds. The
        // kernel still finds no route from an address that it does not have.
        match socket.connect(socket.local_addr()?) {
            Ok(()) => Ok(Self::Usable),
            Err(error) if matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::InvalidInput) => {
                Ok(Self::Absent)
            }
            Err(error) => Err(error),
        }
    }

    /// Each line of `table` has an address, its interface, prefix length, scope and flags, in hexadecimal.
    fn in_ipv6_table(table: &str, address: Ipv6Addr) -> Self {
        let wanted = format!("{:032x}", address.to_bits());
        let mut best = Self::Absent;
        for line in table.lines().filter(|line| line.starts_with(&wanted)) {
            let flags = line.split_whitespace().nth(4).unwrap_or_default();
            let flags = u32::from_str_radix(flags, 16).unwrap_or_default();
            if flags & IFA_F_DADFAILED != 0 {
                continue;
            }
            let must_wait = flags & IFA_F_TENTATIVE != 0 && flags & IFA_F_OPTIMISTIC == 0;
            best = best.max(if must_wait { Self::Tentative } else { Self::Usable });
        }
        best
    }
}

/// Whether any of a node's `addresses` is assigned to this host. If none is, the host is probably not that
/// node, and must not vote or log in as it.
///
/// # Errors
/// As for [`Presence::of`].
pub fn is_any_assigned(addresses: &[SocketAddr]) -> io::Result<bool> {
    for address in addresses {
        if Presence::of(address.ip())? != Presence::Absent {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_an_ipv6_address_decide_its_presence() {
        let table = "20010db8000000000000000000000001 03 40 00 80       v0\n\
                     20010db8000000000000000000000002 03 40 00 c0       v0\n\
                     20010db8000000000000000000000003 03 40 00 c8       v0\n\
                     20010db8000000000000000000000004 03 40 00 c4       v0\n";
        for (address, expected) in [
            ("2001:db8::1", Presence::Usable),
            ("2001:db8::2", Presence::Tentative),
            ("2001:db8::3", Presence::Absent),
            ("2001:db8::4", Presence::Usable),
            ("2001:db8::5", Presence::Absent),
        ] {
            assert_eq!(Presence::in_ipv6_table(table, address.parse().unwrap()), expected, "{address}");
        }
    }
}
