//! Listening sockets, and the file descriptors that their connections may use.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};

/// Connections that the kernel holds for us between two accepts: all nodes of a cluster may come back at once.
const BACKLOG: i32 = 1024;

/// The highest descriptor numbers, which no connection keeps. They stay available for state files, images and the control socket.
const HEADROOM: u64 = 32;

/// How many steps of [`CLOSE_PAUSE`] a new connection waits for the descriptor of a displaced one.
const CLOSE_STEPS: usize = 200;
const CLOSE_PAUSE: Duration = Duration::from_millis(1);

/// Binds an address. IPv6 sockets take IPv6 only, so that both families can listen on one port side by side.
///
/// # Errors
/// What the host reports, such as an address in use.
pub(crate) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    // A restart must not wait for connections of the last run to time out.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Keeps `stream` out of the [`HEADROOM`], if necessary in the place of a connection that `displace` ends. `None`: it was closed.
///
/// The kernel hands out the lowest free number (open(2)), so a high one means that all below it are taken.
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
