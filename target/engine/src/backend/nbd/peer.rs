//! Decides whether an external server can still perform the writes of a connection that has ended.
//!
//! NBD cannot cancel a request, and orders only those that were answered (NBD spec, "Ordering of messages and
//! writes"). Neither the end of the connection nor a new client proves anything: nbdkit and `qemu-nbd` shut the
//! connection down at once, and `qemu-nbd --persistent` then admits its next client. But both close their end of
//! it, and their listening socket, only after its last request.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use socket2::Socket;

use super::url::NbdUrl;
use super::{CONNECT_TIMEOUT, handshake};
use crate::backend::file::HostEnvironment;
use crate::image::Environment as _;
use crate::store::nbd_writes::Peer;

/// How long a server has to reject a second client. `qemu-nbd` leaves it waiting instead.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn boot() -> String {
    HostEnvironment.boot_id().to_string()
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

/// Describes the server behind `socket`, after the handshake. The Unix sockets `before` are older than `socket`.
pub(super) fn observe(url: &NbdUrl, socket: &Socket, before: &[u64]) -> io::Result<Peer> {
    let (own, server) = (socket.local_addr()?.as_socket(), socket.peer_addr()?);
    let tcp = own.zip(server.as_socket());
    let is_local = tcp.is_none_or(|(own, server)| server.ip().is_loopback() || server.ip() == own.ip());
    // The server's end of a Unix connection has the listener's path. That of a TCP connection leaves the table
    // when it is reset, so the listener (state 0A) stands in for it.
    let path = server.as_pathname().map(|path| format!(" {}", path.display()));
    let port = tcp.filter(|_| is_local).map(|(_, server)| format!(":{:04X} ", server.port()));
    let is_server = |line: &str| {
        path.as_ref().is_some_and(|path| line.ends_with(path))
            || port.as_ref().is_some_and(|port| line.contains(port) && line.contains(":0000 0A "))
    };
    let mut sockets = sockets(url, &is_server).unwrap_or_default();
    sockets.retain(|inode| !before.contains(inode));
    let is_exclusive = probe(url, REJECTION_TIMEOUT).is_err_and(|error| is_rejection(&error));
    Ok(Peer { boot: boot(), namespace: namespace(), sockets, is_local, is_exclusive })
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

/// Whether the server has finished with the connection that `peer` describes. If `may_be_cut_off`, a refused
/// connection does not show that it has exited, because a firewall may be refusing. Blocks.
pub(super) fn has_finished(url: &NbdUrl, peer: &Peer, may_be_cut_off: bool) -> bool {
    // A server that exits resets the clients in its backlog. Ask again before it is restarted.
    let probe = || probe(url, CONNECT_TIMEOUT);
    let is_absent = match probe().or_else(|error| if is_rejection(&error) { probe() } else { Err(error) }) {
        // nbdkit's limit filter counts a client until its last request has completed.
        Ok(()) if peer.is_exclusive => return true,
        Err(error) if peer.is_exclusive && is_rejection(&error) => return false,
        probed => {
            probed.is_err_and(|it| matches!(it.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound))
        }
    };
    if peer.boot != boot() {
        return peer.is_local;
    }
    if peer.sockets.is_empty() || peer.namespace != namespace() {
        return is_absent && !may_be_cut_off;
    }
    // Read twice, because a table that changes while it is read may omit a line.
    let is_closed = |open: Vec<u64>| !peer.sockets.iter().any(|inode| open.contains(inode));
    (0..2).all(|_| sockets(url, &|_| true).is_ok_and(is_closed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reboot_ends_only_a_local_server_and_another_namespace_shows_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let url = NbdUrl::parse("nbd+unix:///?socket=absent", folder.path()).unwrap();
        let closed =
            Peer { boot: boot(), namespace: namespace(), sockets: vec![u64::MAX], ..Peer::default() };
        let peers = [
            Peer { boot: "earlier".into(), is_local: true, ..closed.clone() },
            Peer { boot: "earlier".into(), ..closed.clone() },
            Peer { namespace: 1, ..closed.clone() },
            closed,
        ];
        assert_eq!(peers.map(|peer| has_finished(&url, &peer, true)), [true, false, false, true]);
    }
}
