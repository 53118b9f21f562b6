//! NBD URLs, as in `doc/uri.md` of the NetworkBlockDevice project.

use std::fmt;
use std::io;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use socket2::{Domain, SockAddr, Socket, TcpKeepalive, Type};

const DEFAULT_PORT: u16 = 10809;
/// Maximum length of an export name: the limit for all strings (NBD spec, "Values").
const NAME_LEN_MAX: usize = 4096;
/// Limit on following symbolic links, as in Linux (path_resolution(7)).
const LINKS_MAX: usize = 40;
const SEND_BUFFER_LEN: usize = 1 << 20;
/// A host that has restarted answers the next keepalive probe with a reset.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A connection fails if the host acknowledges nothing for this long, or accepts none of the data that is
/// waiting (TCP_USER_TIMEOUT in tcp(7)). Long, because only the operator can resume the LUN.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// An export of an NBD server. `Display` gives its canonical URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NbdUrl {
    server: Address,
    pub(super) export: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    /// An IPv6 address keeps its brackets.
    Tcp(String, u16),
    Unix(PathBuf),
}

impl NbdUrl {
    /// Whether `text` has one of the NBD schemes, supported or not.
    pub fn has_scheme(text: &str) -> bool {
        let scheme = text.split_once("://").and_then(|(scheme, _)| scheme.split('+').next());
        matches!(scheme, Some("nbd" | "nbds"))
    }

    /// Parses `text`. A relative socket path starts at `directory`.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, &'static str> {
        const USAGE: &str = "write nbd://HOST[:PORT]/EXPORT or nbd+unix:///EXPORT?socket=PATH";
        let decode = |text| percent_decode_str(text).decode_utf8().map(String::from).map_err(|_| USAGE);
        let (scheme, rest) = text.split_once("://").ok_or(USAGE)?;
        let (rest, query) = rest.split_once('?').map_or((rest, None), |(rest, query)| (rest, Some(query)));
        let (authority, export) = rest.split_once('/').unwrap_or((rest, ""));
        let server = match (scheme, query) {
            _ if scheme.starts_with("nbds") => return Err("NBD over TLS is not supported"),
            ("nbd", None) => tcp_address(authority).ok_or(USAGE)?,
            ("nbd+unix", Some(query)) if authority.is_empty() && !query.contains('&') => {
                let socket = query.strip_prefix("socket=").filter(|path| !path.is_empty()).ok_or(USAGE)?;
                let socket = std::path::absolute(directory.join(decode(socket)?));
                Address::Unix(socket.ok().filter(|path| path.to_str().is_some()).ok_or(USAGE)?)
            }
            _ => return Err(USAGE),
        };
        let export = decode(export)?;
        if export.len() > NAME_LEN_MAX {
            return Err("the name of an NBD export has at most 4096 bytes");
        }
        Ok(Self { server, export })
    }

    /// The same export, with the symbolic links and `..` in the socket's path resolved. The socket need not
    /// exist. Blocks.
    pub fn resolved(mut self) -> Self {
        if let Address::Unix(path) = &mut self.server {
            let follow = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
            let last = std::iter::successors(Some(path.clone()), follow).take(LINKS_MAX).last();
            let resolve = |path: PathBuf| Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
            *path = last.and_then(resolve).unwrap_or_else(|| path.clone());
        }
        self
    }

    /// Makes the socket path relative to `directory`, if the socket is inside that directory.
    pub fn relative_to(mut self, directory: &Path) -> Self {
        if let Address::Unix(path) = &mut self.server
            && let Ok(relative) = path.strip_prefix(directory)
        {
            *path = relative.into();
        }
        self
    }

    /// The path of the server's Unix socket.
    pub(super) fn socket(&self) -> Option<&Path> {
        match &self.server {
            Address::Unix(path) => Some(path),
            Address::Tcp(..) => None,
        }
    }

    pub(super) fn connect(&self, timeout: Duration) -> io::Result<Socket> {
        match &self.server {
            Address::Unix(path) => connect_unix(path, timeout),
            Address::Tcp(host, port) => {
                let mut failure = io::Error::other("the host has no address");
                for address in format!("{host}:{port}").to_socket_addrs()? {
                    match TcpStream::connect_timeout(&address, timeout) {
                        Ok(stream) => return configure_tcp(stream.into()),
                        Err(error) => failure = error,
                    }
                }
                Err(failure)
            }
        }
    }
}

fn configure_tcp(socket: Socket) -> io::Result<Socket> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL),
    )?;
    socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
    Ok(socket)
}

pub(crate) fn connect_unix(path: &Path, timeout: Duration) -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // With the default buffer of about 200 KiB, a long write must wait for the server many times. The kernel
    // caps the size at `wmem_max` (socket(7)).
    socket.set_send_buffer_size(SEND_BUFFER_LEN)?;
    // For `peer::server_of`.
    socket.set_passcred(true)?;
    // The write timeout also limits how long `connect` blocks while the server's listen backlog is full.
    socket.set_write_timeout(Some(timeout))?;
    socket.connect(&SockAddr::unix(path)?).map(|()| socket)
}

fn tcp_address(authority: &str) -> Option<Address> {
    let (host, port) = match authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, DEFAULT_PORT),
    };
    let is_valid = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)),
    };
    is_valid.then(|| Address::Tcp(host.to_ascii_lowercase(), port))
}

impl fmt::Display for NbdUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let export = utf8_percent_encode(&self.export, ESCAPED);
        match &self.server {
            Address::Tcp(host, port) => write!(f, "nbd://{host}:{port}/{export}"),
            Address::Unix(path) => {
                let path = path.to_string_lossy();
                write!(f, "nbd+unix:///{export}?socket={}", utf8_percent_encode(&path, ESCAPED))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str) -> Result<String, &'static str> {
        NbdUrl::parse(text, Path::new("/lab")).map(|url| url.to_string())
    }

    #[test]
    fn urls_are_normalized_to_canonical_form() {
        for (text, expected) in [
            ("nbd://Host", "nbd://host:10809/"),
            ("nbd://host:99/a%20b", "nbd://host:99/a%20b"),
            ("nbd://[::1]//disk", "nbd://[::1]:10809//disk"),
            ("nbd://[::1]:7/%64", "nbd://[::1]:7/d"),
            ("nbd+unix://?socket=./s", "nbd+unix:///?socket=/lab/s"),
            ("nbd+unix:///vm?socket=/run/a%26b", "nbd+unix:///vm?socket=/run/a%26b"),
        ] {
            assert_eq!(canonical(text).as_deref(), Ok(expected));
            assert_eq!(canonical(expected).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn malformed_urls_are_refused() {
        for text in [
            "nbd:///disk",
            "nbd://host:port",
            "nbd://user@host",
            "nbd://::1",
            "nbd://host?socket=s",
            "nbd+unix:///disk",
            "nbd+unix://host/?socket=s",
            "nbd+unix:///?socket=s&tls-verify-peer=0",
            "nbd+vsock://2",
            "nbds://host",
        ] {
            assert!(NbdUrl::has_scheme(text) && canonical(text).is_err(), "{text}");
        }
    }
}
