//! Passes the steps of a live migration to a group's storage and resources.

use std::path::Path;

use tokio::net::UnixListener;

use crate::cluster::keys::NodeId;
use crate::node_daemon::policy::{Attempt, MigrationAction};
use crate::node_daemon::runner::{Order, ResourceRunner, Route};
use crate::node_daemon::storage::{Command, Storage, StorageContext, tunnel_socket};

/// `slot` is the ID of the group's slot.
pub(super) fn execute(
    step: MigrationAction,
    context: &StorageContext,
    slot: usize,
    runner: &mut ResourceRunner,
    storage: &Storage,
) {
    match step {
        MigrationAction::Admit => storage.send(Command::Admit),
        MigrationAction::Send { resource, attempt } => {
            let route = route(attempt, context, slot);
            if let Some(to) = NodeId::new(attempt.to).filter(|_| runner.needs_tunnel()) {
                // Without the socket, QEMU fails to connect, and so the migration fails.
                match listen(&route.socket) {
                    Ok(listener) => storage.send(Command::Tunnel(listener, to)),
                    Err(error) => tracing::warn!("{}: {error}", route.socket.display()),
                }
            }
            runner.order(resource, Order::Send(route));
        }
        MigrationAction::Cancel { resource } => {
            runner.order(resource, Order::Cancel);
            storage.send(Command::Dismiss);
        }
        MigrationAction::HandOver { to } => storage.send(Command::HandOver(to)),
        MigrationAction::Expect { from } => {
            storage.send(Command::Expect(from));
            runner.prepare();
        }
        MigrationAction::Receive { resource, attempt } => {
            runner.start(resource, Some(route(attempt, context, slot)))
        }
        MigrationAction::Arrive { resource } => runner.order(resource, Order::Arrive),
    }
}

fn route(attempt: Attempt, context: &StorageContext, slot: usize) -> Route {
    let name = |node| NodeId::new(node).map(|node| context.cluster.name_of(node)).unwrap_or_default();
    let socket = tunnel_socket(&context.sockets, slot, attempt.from == context.node.number());
    Route { attempt, source: name(attempt.from), target: name(attempt.to), socket }
}

/// The socket's directory is private to this daemon, so what is there is left from an earlier migration.
fn listen(socket: &Path) -> std::io::Result<UnixListener> {
    drop(std::fs::remove_file(socket));
    UnixListener::bind(socket)
}
