//! Listening sockets, and the file descriptors that their connections may use.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};

/// The listen backlog. All nodes of a cluster may reconnect at once.
const BACKLOG: i32 = 1024;

/// File descriptors at the top of the limit that are reserved for state files, images and the control socket.
const HEADROOM: u64 = 32;

/// Maximum number of [`CLOSE_PAUSE`] intervals to wait for an evicted connection to free its descriptor.
const CLOSE_STEPS: usize = 200;
const CLOSE_PAUSE: Duration = Duration::from_millis(1);

/// Listens on an address. IPv6 sockets are IPv6-only, so that both families can listen on the same port.
///
/// # Errors
/// Returns the operating system's error, such as "address in use".
pub(crate) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound_socket(address)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Fails if the server could not listen on `address` now.
pub fn check_address(address: SocketAddr) -> io::Result<()> {
    bound_socket(address).map(drop)
}

/// Whether this host lacks the IP address of `address` for now.
pub fn is_address_missing(mut address: SocketAddr) -> bool {
    address.set_port(0);
    UdpSocket::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

fn bound_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    // Let a restarted server bind without waiting for the previous run's connections to time out.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    // A dead card or a late link must not take the other portals with it. With IP_FREEBIND, the socket gets
    // connections as soon as the address appears (ip(7)).
    if is_address_missing(address) {
        if address.is_ipv6() { socket.set_freebind_v6(true) } else { socket.set_freebind_v4(true) }?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// If `stream` has a descriptor in the reserved [`HEADROOM`], calls `displace` to evict a connection and
/// moves `stream` to the freed descriptor. If that fails, closes `stream` and returns `None`.
///
/// The kernel assigns the lowest free descriptor (open(2)), so a high one means that all below it are in use.
pub(crate) async fn admit(stream: TcpStream, displace: impl FnOnce() -> bool) -> Option<TcpStream> {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let is_low = |fd: RawFd| u64::from(fd.unsigned_abs()) < limit - HEADROOM.min(limit / 8);
    if is_low(stream.as_raw_fd()) {
        return Some(stream);
    }
    let stream = stream.into_std().ok().filter(|_| displace())?;
    for _ in 0..CLOSE_STEPS {
        tokio::time::sleep(CLOSE_PAUSE).await;
        if let Some(moved) = stream.try_clone().ok().filter(|moved| is_low(moved.as_raw_fd())) {
            return TcpStream::from_std(moved).ok();
        }
    }
    None
}
