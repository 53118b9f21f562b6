//! Loopback ports that stay the target's own while it is stopped.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// Sockets that are bound but never listen, so they refuse connections while the server is not there.
///
/// Linux gives no bound port to a socket that asks for a free one. It lets a socket bind the port by its number
/// only if both have `SO_REUSEADDR` (socket(7)), so that option opens the ports for the server's start.
#[derive(Debug, Default)]
pub(super) struct Ports {
    sockets: Vec<TcpSocket>,
    addresses: Vec<SocketAddr>,
}

impl Ports {
    /// Takes `count` free ports of 127.0.0.1. This needs no tokio runtime.
    pub(super) fn reserve(count: u16) -> io::Result<Self> {
        let mut ports = Self::default();
        for _ in 0..count {
            let socket = TcpSocket::new_v4()?;
            socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
            ports.addresses.push(socket.local_addr()?);
            ports.sockets.push(socket);
        }
        Ok(ports)
    }

    pub(super) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Calls `bind`, during which other sockets can bind the ports.
    pub(super) fn lend<T>(&self, bind: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.set_shared(true)?;
        let bound = bind();
        self.set_shared(false)?;
        bound
    }

    fn set_shared(&self, is_shared: bool) -> io::Result<()> {
        for socket in &self.sockets {
            socket.set_reuseaddr(is_shared)?;
        }
        Ok(())
    }
}
