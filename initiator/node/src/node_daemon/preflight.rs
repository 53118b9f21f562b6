//! Checks before a node starts: its state directory, the node number stored there, and its addresses.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::daemon::{EndError, control_socket, initiator_folder, membership_memory};
use super::desired_state;
use super::settings::{ClusterSettings, PathLost};
use crate::cluster::keys::NodeId;
use crate::cluster::membership::driver;
use crate::iscsi::engine::state::StateFolder;
use crate::nbd::Socket;

/// Checks that `node` can start, without changing anything, and returns its addresses whose port is already
/// in use. If `elsewhere` is true, the node may run on another machine, so its addresses need not exist here.
///
/// Fails with [`EndError::Local`] if a later start may succeed, and with [`EndError::Wrong`] otherwise.
pub fn check(
    cluster: &ClusterSettings,
    node: NodeId,
    folder: &Path,
    elsewhere: bool,
) -> Result<Vec<SocketAddr>, EndError> {
    if let Some(file) = folder.ancestors().find(|above| above.exists()).filter(|above| !above.is_dir()) {
        return Err(EndError::Wrong(format!(
            "{}: cannot create the node's state directory: this is a file",
            file.display()
        )));
    }
    Socket::fits(&control_socket(folder))?;
    driver::look(&membership_memory(folder), node)?;
    StateFolder::find(&initiator_folder(folder))?;
    // Refuse to start if a blocked group is missing from the configuration. If the group was renamed, it
    // would start under its new name while the resource that failed to stop is still active.
    if let Some((group, blocker)) = desired_state::read(folder)?.orphaned_block(cluster) {
        return Err(EndError::Wrong(format!(
            "group {group} is blocked on {} by a failed stop, but is not in the configuration; restore the group, \
             and rename or remove it after the block has ended",
            cluster.name_of(blocker)
        )));
    }
    if UnixStream::connect(control_socket(folder)).is_ok() {
        // Skip the address checks, because the node's own daemon is running and has bound the addresses.
        return Ok(Vec::new());
    }
    let mut in_use = Vec::new();
    let helps = cluster
        .groups
        .iter()
        .any(|group| group.path_lost == PathLost::Redirect && group.nodes.contains(&node));
    for address in cluster.nodes.get(&node).into_iter().flat_map(|node| &node.addresses) {
        let bound = UdpSocket::bind(address)
            .and_then(|_| if helps { TcpListener::bind(address).map(drop) } else { Ok(()) });
        match bound {
            Err(error) if error.kind() == ErrorKind::AddrInUse => in_use.push(*address),
            // The node runs on another machine, so skip the remaining address and state directory checks.
            Err(error) if elsewhere && error.kind() == ErrorKind::AddrNotAvailable => return Ok(in_use),
            Err(error) => return Err(EndError::Local(explained(*address, &error))),
            Ok(()) => {}
        }
    }
    writable(folder)?;
    Ok(in_use)
}

/// Like [`check`], but for the `metrics` address. Returns the address if its port is in use.
pub fn check_metrics(address: SocketAddr, elsewhere: bool) -> Result<Option<SocketAddr>, EndError> {
    match TcpListener::bind(address) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(Some(address)),
        Err(error) if elsewhere && error.kind() == ErrorKind::AddrNotAvailable => Ok(None),
        Err(error) => Err(EndError::Local(super::metrics::unavailable(address, &error))),
        Ok(_) => Ok(None),
    }
}

/// Checks that the directory is writable or can be created.
fn writable(folder: &Path) -> Result<(), EndError> {
    // Find the nearest existing ancestor. The last ancestor of a relative path is empty, so use `.` instead.
    let above = folder.ancestors().filter(|above| *above != Path::new("")).chain([Path::new(".")]);
    let mut asked = above.map(|above| (above, access(above, Access::WRITE_OK | Access::EXEC_OK)));
    match asked.find(|(_, answer)| *answer != Err(Errno::NOENT)) {
        Some((above, Err(error))) => {
            let here = above.display();
            let message = format!("{here}: the node's state directory cannot be written: {error}");
            // Treat only EACCES as permanent. Other errors may go away, for example after a remount.
            Err(EndError::of(&message, error == Errno::ACCESS))
        }
        _ => Ok(()),
    }
}

fn explained(address: SocketAddr, error: &std::io::Error) -> String {
    match error.kind() {
        ErrorKind::AddrNotAvailable => {
            format!(
                "{address}: this node's configured address does not exist on this host; select the right node with `--name`"
            )
        }
        _ => format!("{address}: {error}"),
    }
}

#[cfg(test)]
mod tests;
