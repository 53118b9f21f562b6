//! A TCP connection to a portal.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use lunkeep_common::text::TargetAddress;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::config::Config;
use super::error::{Error, require_runtime};
use crate::limits::NEXT_ADDRESS_AFTER;

/// Connects to the first of the portal's addresses that responds. The login timeout covers all attempts.
pub(super) async fn dial(config: &Config, portal: &TargetAddress) -> Result<TcpStream, Error> {
    require_runtime()?;
    let limit = config.login_limit;
    let slow = |_| Error::Slow { portal: portal.clone(), what: "accept a connection", limit };
    timeout(limit, connect(config, portal)).await.map_err(slow)?
}

async fn connect(config: &Config, portal: &TargetAddress) -> Result<TcpStream, Error> {
    let resolve = |source| Error::Resolve { portal: portal.clone(), source: Arc::new(source) };
    let addresses = lookup_host((portal.host.as_str(), portal.port)).await.map_err(resolve)?;
    let connected = async {
        let stream = first_of(addresses.collect()).await?;
        // Disable Nagle's algorithm, so that small commands do not wait for earlier data to be acknowledged.
        stream.set_nodelay(true)?;
        if let Some(limit) = config.unacknowledged_limit {
            socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(limit))?;
        }
        Ok(stream)
    };
    connected.await.map_err(|source| broken(portal, source))
}

/// Connects to the first address that responds. An unresponsive one delays the next only briefly (RFC 8305
/// §5).
async fn first_of(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let (mut addresses, mut trying) = (addresses.into_iter(), JoinSet::new());
    let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
    loop {
        if let Some(address) = addresses.next() {
            trying.spawn(TcpStream::connect(address));
        }
        tokio::select! {
            tried = trying.join_next() => match tried {
                Some(Ok(Ok(stream))) => return Ok(stream),
                Some(Ok(Err(error))) => last = error,
                Some(Err(error)) => last = io::Error::other(error),
                None => return Err(last),
            },
            () = sleep(NEXT_ADDRESS_AFTER), if addresses.len() > 0 => {}
        }
    }
}

fn broken(portal: &TargetAddress, source: io::Error) -> Error {
    Error::Connect { portal: portal.clone(), source: Arc::new(source) }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use socket2::{Domain, Socket, Type};
    use tokio::net::TcpListener;

    use super::*;

    /// A listener with a full backlog, which ignores new connections, and the sockets that fill it.
    fn silent() -> (Socket, Vec<Socket>, SocketAddr) {
        let new = || Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let listener = new();
        listener.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();
        listener.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let queued = (0..4).map(|_| {
            let socket = new();
            socket.set_nonblocking(true).unwrap();
            drop(socket.connect(&address));
            socket
        });
        (listener, queued.collect(), address.as_socket().unwrap())
    }

    #[tokio::test]
    async fn dead_addresses_are_skipped() {
        let (_listener, _queued, silent) = silent();
        let good = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        // A socket that is bound and does not listen refuses connections, and keeps others from its port.
        let bound = tokio::net::TcpSocket::new_v4().unwrap();
        bound.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let closed = bound.local_addr().unwrap();
        let address = good.local_addr().unwrap();
        let stream =
            timeout(std::time::Duration::from_secs(60), first_of(vec![closed, silent, address])).await;
        assert_eq!(
            stream.expect("blocked on the unresponsive address").unwrap().peer_addr().unwrap(),
            address
        );
        assert_eq!(first_of(vec![closed]).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(first_of(vec![]).await.unwrap_err().kind(), io::ErrorKind::AddrNotAvailable);
    }
}
