//! Checks before a node starts: its state directory, the node number stored there, and its addresses.

mod resources;

use std::fmt;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

pub(super) use self::resources::guest_problem;
pub use self::resources::{Findings, check_resources};
use super::checks::missing_addresses;
use super::daemon::{control_socket, initiator_folder, membership_memory};
use super::desired_state;
use super::error::{EndError, ListenError};
use super::networks;
use super::settings::ClusterSettings;
use crate::cluster::keys::NodeId;
use crate::cluster::membership::driver;
use crate::cluster::membership::driver::addresses::{bind_udp, is_any_assigned, listen_tcp};
use crate::iscsi::engine::state::StateFolder;
use crate::nbd::Socket;

/// Something that [`check`] has found, and that need not keep the node from starting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// The port of this address is in use.
    InUse(SocketAddr),
    /// The host cannot use this address of the node now.
    Missing { node: String, address: SocketAddr },
    /// The host has none of the node's addresses.
    Elsewhere { node: String },
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InUse(address) => {
                write!(f, "{address} is in use, by this node if it is running or by another program")
            }
            Self::Missing { node, address } => f.write_str(&networks::missing_address(node, *address)),
            Self::Elsewhere { node } => write!(
                f,
                "this host has none of the addresses of {node}, so {node} would not start here; run the check \
                 on its own host to include its ports and state directory"
            ),
        }
    }
}

/// Checks that `node` can start, without changing anything. If `elsewhere` is true, the node may run on another
/// machine. Otherwise this host must have at least one of its addresses.
///
/// Fails with [`EndError::Local`] if a later start may succeed, and with [`EndError::Wrong`] otherwise.
pub fn check(
    cluster: &ClusterSettings,
    node: NodeId,
    folder: &Path,
    elsewhere: bool,
) -> Result<Vec<Note>, EndError> {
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
    let name = cluster.name_of(node);
    let is_here = is_any_assigned(cluster.addresses(node))
        .map_err(|error| EndError::Local(format!("cannot look up the addresses of this host: {error}")))?;
    if !is_here && elsewhere {
        return Ok(vec![Note::Elsewhere { node: name }]);
    }
    if !is_here {
        return Err(wrong_host(cluster, node));
    }
    let mut notes = Vec::new();
    for address in missing_addresses(cluster, node) {
        notes.push(Note::Missing { node: name.clone(), address });
    }
    if UnixStream::connect(control_socket(folder)).is_ok() {
        // Skip the ports, because the node's own daemon is running and has bound them.
        return Ok(notes);
    }
    for &address in cluster.addresses(node) {
        let mut bound = bind_udp(address).map(drop);
        if bound.is_ok() && cluster.relays(node) {
            bound = listen_tcp(address).map(drop);
        }
        match bound {
            Err(error) if error.kind() == ErrorKind::AddrInUse => notes.push(Note::InUse(address)),
            Err(error) => return Err(EndError::Local(format!("{address}: {error}"))),
            Ok(()) => {}
        }
    }
    writable(folder)?;
    if let Some(address) = cluster.metrics(node) {
        match listen_tcp(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => notes.push(Note::InUse(address)),
            Err(error) => return Err(EndError::local(ListenError::Metrics(address, error))),
            Ok(_) => {}
        }
    }
    Ok(notes)
}

/// The refusal to run `node` on a host that has none of its addresses. It is not permanent, because the host
/// may still be bringing its networks up.
fn wrong_host(cluster: &ClusterSettings, node: NodeId) -> EndError {
    let name = cluster.name_of(node);
    let addresses: Vec<_> = cluster.addresses(node).iter().map(ToString::to_string).collect();
    let local = cluster.nodes.values().find(|other| is_any_assigned(&other.addresses).unwrap_or(false));
    let remedy = match local {
        Some(other) => {
            format!("it has an address of {0}, so use `--name {0}` if it is that node", other.name)
        }
        None => "bring one of its networks up, or select the right node with `--name`".to_owned(),
    };
    EndError::Local(format!(
        "this host has none of the addresses of {name} ({}); {remedy}",
        addresses.join(", ")
    ))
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
