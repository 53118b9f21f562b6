//! Decides whether an external server can still perform the writes of a connection that has ended.
//!
//! NBD cannot cancel a request, and orders only those that were answered (NBD spec, "Ordering of messages and
//! writes"). Neither the end of the connection nor a new client proves anything: nbdkit and `qemu-nbd` shut the
//! connection down at once, and `qemu-nbd --persistent` then admits its next client. But both close their end of
//! it, and their listening socket, only after its last request.
//!
//! That holds only for these programs. A forwarder such as `ssh -L` closes its end while the server behind it
//! goes on, so any other process counts as a server on another host.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use lunkeep_host::peer::{self, Process};
use lunkeep_host::{Answer, boot};
use socket2::Socket;

use super::url::NbdUrl;
use super::{CONNECT_TIMEOUT, handshake};
use crate::store::nbd_writes::Peer;

/// How long a server has to reject a second client. `qemu-nbd` leaves it waiting instead.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of a listening socket in `/proc/net/tcp`, after its empty remote address.
const LISTENING: &str = ":0000 0A ";

/// Whether `process` is nbdkit, or one of QEMU's programs, which share their NBD server.
fn is_known_server(process: &Process) -> bool {
    process.name == "nbdkit" || process.name.starts_with("qemu-")
}

fn namespace() -> u64 {
    std::fs::metadata("/proc/thread-self/ns/net").map_or(0, |namespace| namespace.ino())
}

/// The inodes of the sockets of `url`'s kind whose line in `/proc/net` is selected (proc_net(5)).
pub(super) fn sockets(url: &NbdUrl, is_selected: &dyn Fn(&str) -> bool) -> io::Result<Vec<u64>> {
    let read = |name| std::fs::read(format!("/proc/thread-self/net/{name}"));
    let (table, column) = match url.socket() {
        Some(_) => (read("unix")?, 6),
        None if std::fs::exists("/proc/thread-self/net/tcp6")? => ([read("tcp")?, read("tcp6")?].concat(), 9),
        None => (read("tcp")?, 9),
    };
    let inode = |line: &str| line.split_whitespace().nth(column)?.parse().ok().filter(|inode| *inode != 0);
    Ok(String::from_utf8_lossy(&table).lines().filter(|line| is_selected(line)).filter_map(inode).collect())
}

/// The process that serves `socket`, if it is a known server on this host. The server's greeting must be
/// waiting to be read.
pub(super) fn server_of(url: &NbdUrl, socket: &Socket) -> Option<Process> {
    let Some((own, server)) = socket.local_addr().ok()?.as_socket().zip(socket.peer_addr().ok()?.as_socket())
    else {
        return peer::sender(socket).filter(is_known_server);
    };
    if !server.ip().is_loopback() && server.ip() != own.ip() {
        return None;
    }
    let accepted = sockets(url, &|line| is_connection(line, server, own)).unwrap_or_default();
    peer::holder(*accepted.first()?, is_known_server)
}

/// Whether `line` of `/proc/net/tcp` has the ports of a connection from `local` to `remote`.
fn is_connection(line: &str, local: SocketAddr, remote: SocketAddr) -> bool {
    let ports = line.split_whitespace().skip(1).take(2).map(|address| address.rsplit(':').next());
    ports.map(|port| u16::from_str_radix(port?, 16).ok()).eq([Some(local.port()), Some(remote.port())])
}

/// Describes the server behind `socket`, after the handshake. It `is_local` if [`server_of`] has found it. The
/// Unix sockets `before` are older than `socket`.
pub(super) fn observe(url: &NbdUrl, socket: &Socket, is_local: bool, before: &[u64]) -> io::Result<Peer> {
    let server = socket.peer_addr()?;
    // The server's end of a Unix connection has the listener's path. That of a TCP connection leaves the table
    // when it is reset, so the listener stands in for it.
    let path = server.as_pathname().map(|path| format!(" {}", path.display()));
    let port = server.as_socket().map(|server| format!(":{:04X} ", server.port()));
    let is_server = |line: &str| {
        path.as_ref().is_some_and(|path| line.ends_with(path))
            || port.as_ref().is_some_and(|port| line.contains(port) && line.contains(LISTENING))
    };
    let mut sockets = if is_local { sockets(url, &is_server).unwrap_or_default() } else { Vec::new() };
    sockets.retain(|inode| !before.contains(inode));
    let is_exclusive = probe(url, REJECTION_TIMEOUT).is_err_and(|error| is_rejection(&error));
    let boot = boot::current().unwrap_or_default().to_string();
    Ok(Peer { boot, namespace: namespace(), sockets, is_local, is_exclusive })
}

/// Succeeds if the server accepts another client.
fn probe(url: &NbdUrl, timeout: Duration) -> io::Result<()> {
    let socket = url.connect(timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    handshake::greet_and_abort(&mut &socket)
}

fn is_rejection(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset)
}

/// Whether the server has finished with the connection that `peer` describes. Blocks.
pub(super) fn has_finished(url: &NbdUrl, peer: &Peer) -> Answer {
    if peer.is_exclusive {
        // A server that exits resets the clients in its backlog, so one rejection proves nothing.
        let mut probed = probe(url, CONNECT_TIMEOUT);
        if probed.as_ref().is_err_and(is_rejection) {
            probed = probe(url, CONNECT_TIMEOUT);
        }
        match probed {
            // nbdkit's limit filter counts a client until its last request has completed.
            Ok(()) => return Answer::Yes,
            Err(error) if is_rejection(&error) => return Answer::No,
            // A firewall or a forwarder may refuse the connection while the server goes on.
            Err(_) => {}
        }
    }
    match boot::has_rebooted_since(&peer.boot) {
        Answer::Yes if peer.is_local => return Answer::Yes,
        Answer::No if !peer.sockets.is_empty() && peer.namespace == namespace() => {}
        _ => return Answer::Unknown,
    }
    // Read twice, because a table that changes while it is read may omit a line.
    for _ in 0..2 {
        let Ok(open) = sockets(url, &|_| true) else { return Answer::Unknown };
        if peer.sockets.iter().any(|inode| open.contains(inode)) {
            return Answer::No;
        }
    }
    Answer::Yes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reboot_ends_only_a_local_server_and_another_namespace_shows_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let url = NbdUrl::parse("nbd+unix:///?socket=absent", folder.path()).unwrap();
        let boot = boot::current().unwrap();
        let earlier = uuid::Uuid::from_u128(boot.as_u128() ^ 1).to_string();
        let closed = Peer {
            boot: boot.to_string(),
            namespace: namespace(),
            sockets: vec![u64::MAX],
            ..Peer::default()
        };
        for (peer, expected) in [
            (Peer { boot: earlier.clone(), is_local: true, ..closed.clone() }, Answer::Yes),
            (Peer { boot: earlier, ..closed.clone() }, Answer::Unknown),
            (Peer { namespace: 1, ..closed.clone() }, Answer::Unknown),
            (Peer { sockets: Vec::new(), ..closed.clone() }, Answer::Unknown),
            (closed, Answer::Yes),
        ] {
            assert_eq!(has_finished(&url, &peer), expected);
        }
    }
}
