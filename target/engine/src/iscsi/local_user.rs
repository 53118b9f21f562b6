//! Finds out which user of this host owns the other end of a loopback connection.
//!
//! TCP has no credentials, but the kernel records the user of each socket. A socket that was closed belongs to no
//! process and is reported as root's, so only one that still has an inode counts.

use std::io;
use std::net::{IpAddr, SocketAddr};

use bytes::BufMut as _;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};
use rustix::process::geteuid;

use crate::tasks;
use crate::topology::access::Caller;

/// The type of a request for one socket, and of its answer (sock_diag(7)).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
/// The length of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_LEN: u32 = 16 + 56;
/// Offsets in an answer, which is `nlmsghdr` and `inet_diag_msg`.
const TYPE_AT: usize = 4;
const REMOTE_PORT_AT: usize = 22;
const USER_AT: usize = 80;
const INODE_AT: usize = 84;

/// Describes the connection from `peer` to `portal` for the access rules.
pub(super) async fn caller(peer: SocketAddr, portal: SocketAddr) -> Caller {
    let mut user = None;
    if peer.ip().to_canonical().is_loopback() {
        user = match ask_kernel(peer, portal) {
            Ok(user) => user,
            // Small kernels and some sandboxes lack sock_diag. The table takes long if there are many sockets.
            Err(_) => tasks::spawn_blocking(move || search_table(peer, portal)).await.ok().flatten(),
        };
    }
    Caller {
        address: peer.ip(),
        is_own_user: user.is_some_and(|user| user == 0 || user == geteuid().as_raw()),
    }
}

/// The user of the open socket that is connected from `peer` to `portal`. Does not block.
fn ask_kernel(peer: SocketAddr, portal: SocketAddr) -> io::Result<Option<u32>> {
    let family = if peer.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut request = Vec::new();
    request.put_u32_ne(REQUEST_LEN);
    request.put_u16_ne(SOCK_DIAG_BY_FAMILY);
    request.put_u16_ne(NLM_F_REQUEST);
    // The sequence number and the sender.
    request.put_u64(0);
    let family = u8::try_from(family).map_err(io::Error::other)?;
    let protocol = u8::try_from(libc::IPPROTO_TCP).map_err(io::Error::other)?;
    request.put_slice(&[family, protocol, 0, 0]);
    // Any state.
    request.put_u32(u32::MAX);
    request.put_u16(peer.port());
    request.put_u16(portal.port());
    request.put_slice(&padded(peer.ip()));
    request.put_slice(&padded(portal.ip()));
    // Any interface, and no cookie.
    request.put_u32(0);
    request.put_u64(u64::MAX);

    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    send(&socket, &request, SendFlags::empty())?;
    // The kernel has queued its answer before `send` returns.
    let mut answer = [0; 512];
    recv(&socket, &mut answer, RecvFlags::DONTWAIT)?;
    if u16::from_ne_bytes([answer[TYPE_AT], answer[TYPE_AT + 1]]) != SOCK_DIAG_BY_FAMILY {
        // ENOENT means that there is no such socket, or that the kernel cannot look for one.
        return Err(Errno::NOENT.into());
    }
    let number = |at: usize| u32::from_ne_bytes([answer[at], answer[at + 1], answer[at + 2], answer[at + 3]]);
    // If the connection is gone, the kernel answers with a socket that listens on the same port.
    let is_connected = answer[REMOTE_PORT_AT..][..2] == portal.port().to_be_bytes();
    Ok((is_connected && number(INODE_AT) != 0).then(|| number(USER_AT)))
}

fn padded(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V6(address) => address.octets(),
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
    }
}

/// As [`ask_kernel`], from `/proc/net`. An IPv6 socket can have an IPv4 connection. Blocks.
fn search_table(peer: SocketAddr, portal: SocketAddr) -> Option<u32> {
    let is_same = |one: SocketAddr, other: SocketAddr| {
        one.port() == other.port() && one.ip().to_canonical() == other.ip().to_canonical()
    };
    let sockets = [procfs::net::tcp, procfs::net::tcp6].into_iter().filter_map(|read| read().ok()).flatten();
    let mut open = sockets.filter(|socket| socket.inode != 0);
    let found =
        open.find(|socket| is_same(socket.local_address, peer) && is_same(socket.remote_address, portal));
    found.map(|socket| socket.uid)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn connection_has_a_user_only_while_its_socket_is_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let portal = listener.local_addr().unwrap();
        let client = TcpStream::connect(portal).unwrap();
        let (_server, peer) = listener.accept().unwrap();
        assert!(caller(peer, portal).await.is_own_user);
        assert_eq!(search_table(peer, portal), Some(geteuid().as_raw()));
        drop(client);
        // A child that another test is forking has the socket until it has started its program.
        for _ in 0..500 {
            if !caller(peer, portal).await.is_own_user && search_table(peer, portal).is_none() {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        panic!("a closed socket still counts as the server's user's");
    }
}
