//! The value of `portal=`.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs as _};

use crate::settings::spec::parse_listen;

/// The addresses of `HOST[:PORT]` or `:PORT`.
pub(super) fn resolve(text: &str) -> io::Result<Vec<SocketAddr>> {
    if let Some(port) = text.strip_prefix(':').and_then(|port| port.parse().ok()) {
        return Ok(vec![(Ipv4Addr::UNSPECIFIED, port).into()]);
    }
    parse_listen(text).map(|address| vec![address]).or_else(|_| {
        let found = if text.contains(':') { text.to_socket_addrs() } else { (text, 3260).to_socket_addrs() };
        let mut found: Vec<_> =
            found.map_err(|error| io::Error::new(error.kind(), format!("portal {text}: {error}")))?.collect();
        found.sort();
        found.dedup();
        Ok(found)
    })
}
