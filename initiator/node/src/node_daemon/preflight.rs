//! Checks before a node starts: its state directory, the node number stored there, and its addresses.

mod resources;

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

pub use self::resources::{Findings, check_resources};
use super::daemon::{control_socket, initiator_folder, membership_memory};
use super::desired_state;
use super::error::{EndError, ListenError};
use super::settings::ClusterSettings;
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
    for address in cluster.addresses(node) {
        let bound = UdpSocket::bind(address)
            .and_then(|_| if cluster.relays(node) { TcpListener::bind(address).map(drop) } else { Ok(()) });
        match bound {
            Err(error) if error.kind() == ErrorKind::AddrInUse => in_use.push(*address),
            // The node runs on another machine, so skip the remaining address and state directory checks.
            Err(error) if elsewhere && error.kind() == ErrorKind::AddrNotAvailable => return Ok(in_use),
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
                return Err(EndError::Local(format!(
                    "{address}: this node's configured address does not exist on this host; select the right node with `--name`"
                )));
            }
            Err(error) => return Err(EndError::Local(format!("{address}: {error}"))),
            Ok(()) => {}
        }
    }
    writable(folder)?;
    if let Some(address) = cluster.metrics(node) {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => in_use.push(address),
            Err(error) if elsewhere && error.kind() == ErrorKind::AddrNotAvailable => {}
            Err(error) => return Err(EndError::local(ListenError::Metrics(address, error))),
            Ok(_) => {}
        }
    }
    Ok(in_use)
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

#[cfg(test)]
mod tests;
