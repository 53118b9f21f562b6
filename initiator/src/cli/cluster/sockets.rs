//! Finds the control sockets of the node daemons on this machine.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use super::super::failure::{Exit, Failure};
use super::super::node::{default_folder, state_directory};
use crate::node_daemon::daemon::control_socket;
use crate::node_daemon::settings;

/// The configuration file and the state directory in `lunkeep-node.service`.
const SERVICE_CONFIG: &str = "/etc/lunkeep/cluster.toml";
const SERVICE_STATE: &str = "/var/lib/lunkeep-node";

/// The sockets of the running daemons of the cluster that `config` describes. Fails if there is none.
pub(super) fn of_cluster(config: &Path) -> Result<Vec<PathBuf>, Failure> {
    let cluster = settings::read(config)?;
    let nodes = cluster.nodes.keys().filter_map(|node| state_directory(&cluster, *node));
    let is_service = config.canonicalize().ok() == Path::new(SERVICE_CONFIG).canonicalize().ok();
    let folders = nodes.chain(is_service.then(|| SERVICE_STATE.into()));
    let sockets: Vec<_> = folders
        .map(|folder| control_socket(&folder))
        .filter(|socket| UnixStream::connect(socket).is_ok())
        .collect();
    if sockets.is_empty() {
        let message = format!(
            "no node daemon of {} answers on this machine; start one, or use --socket PATH if it has its own --state",
            cluster.name
        );
        return Err(Failure { exit: Exit::Unreachable, message });
    }
    Ok(sockets)
}

/// The only socket under the default state directory, `DIR/CLUSTER/NODE/control.sock`, or else the service's.
pub(super) fn only() -> Result<PathBuf, Failure> {
    let below = |folder: &Path| -> Vec<PathBuf> {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    };
    let service = Some(control_socket(Path::new(SERVICE_STATE))).filter(|socket| socket.exists());
    let Some(folder) = default_folder() else {
        return service.ok_or_else(|| Failure::usage("give --config FILE or --socket PATH"));
    };
    let nodes = below(&folder).iter().flat_map(|cluster| below(cluster)).collect::<Vec<_>>();
    let mut sockets: Vec<_> =
        nodes.iter().map(|node| control_socket(node)).filter(|socket| socket.exists()).collect();
    sockets.sort();
    match &sockets[..] {
        [socket] => Ok(socket.clone()),
        [] => service.ok_or_else(|| Failure {
            exit: Exit::Unreachable,
            message: format!(
                "no node daemon socket found under {}; use --socket PATH or --config FILE",
                folder.display()
            ),
        }),
        several => {
            let list: Vec<_> =
                several.iter().map(|socket| format!("--socket {}", socket.display())).collect();
            Err(Failure::usage(format!("several node daemons run here; choose one: {}", list.join(", "))))
        }
    }
}
