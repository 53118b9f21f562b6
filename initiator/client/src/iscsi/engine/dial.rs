//! A TCP connection to a portal.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::text::TargetAddress;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::config::Config;
use super::error::{Error, require_runtime};
use crate::limits::NEXT_ADDRESS_AFTER;

/// Connects to the first of the portal's addresses that responds. The login timeout covers all attempts.
pub(super) async fn dial(config: &Config, portal: &TargetAddress) -> Result<TcpStream, Error> {
    require_runtime()?;
    let limit = config.login_limit;
    let start = Instant::now();
    // The two steps time out separately, because a silent resolver and a silent host have different remedies.
    let addresses = timeout(limit, lookup_host((portal.host.as_str(), portal.port)))
        .await
        .unwrap_or_else(|_| Err(no_answer(limit)))
        .map_err(|source| Error::Resolve { portal: portal.clone(), source: Arc::new(source) })?;
    timeout(limit.saturating_sub(start.elapsed()), connect(config, addresses.collect()))
        .await
        .unwrap_or_else(|_| Err(no_answer(limit)))
        .map_err(|source| Error::Connect { portal: portal.clone(), source: Arc::new(source) })
}

fn no_answer(limit: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {:.1} s", limit.as_secs_f64()))
}

async fn connect(config: &Config, addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let stream = first_of(addresses).await?;
    // Disable Nagle's algorithm, so that small commands do not wait for earlier data to be acknowledged.
    stream.set_nodelay(true)?;
    if let Some(limit) = config.unacknowledged_limit {
        socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(limit))?;
    }
    Ok(stream)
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

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use lunkeep_common::name::Isid;
    use socket2::{Domain, Socket, Type};
    use tokio::net::TcpListener;

    use super::*;
    use crate::iscsi::engine::Identity;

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

    async fn failure(address: SocketAddr, login_limit: Duration) -> String {
        let identity = Identity { name: "iqn.2026-11.org.example:a".parse().unwrap(), isid: Isid([0x80; 6]) };
        let config = Config { login_limit, ..Config::new(identity).unwrap() };
        dial(&config, &address.to_string().parse().unwrap()).await.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn unanswered_connection_suggests_a_firewall_and_names_the_port() {
        let silent = silent();
        let address = silent.2;
        let error = failure(address, Duration::from_millis(100)).await;
        let expected = format!(
            "cannot connect to {address}: no answer within 0.1 s; the host is down, or a firewall or a missing \
             route blocks TCP port {}.",
            address.port()
        );
        assert!(error.starts_with(&expected), "{error}");
    }

    #[tokio::test]
    async fn refused_connection_says_that_nothing_listens() {
        let bound = tokio::net::TcpSocket::new_v4().unwrap();
        bound.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let error = failure(bound.local_addr().unwrap(), Duration::from_secs(60)).await;
        assert!(error.contains("nothing listens there") && error.contains("`ss -ltn`"), "{error}");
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
        let stream = timeout(Duration::from_secs(60), first_of(vec![closed, silent, address])).await;
        assert_eq!(
            stream.expect("blocked on the unresponsive address").unwrap().peer_addr().unwrap(),
            address
        );
        assert_eq!(first_of(vec![closed]).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(first_of(vec![]).await.unwrap_err().kind(), io::ErrorKind::AddrNotAvailable);
    }
}
