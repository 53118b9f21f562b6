//! The control socket's request types and server as earlier releases exported them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot, watch};

use super::status::Status;
use crate::node_daemon::control::{AdminCommand, ControlServer, PendingCommand};
pub use crate::node_daemon::control::{Kept, Reply};
use crate::node_daemon::journal::Journal;
use crate::tasks;

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Question {
    /// Get the current status.
    Status,
    /// Get the current status, and an update after each change.
    Watch,
    /// Get this node's recent events and, with `follow`, new events as they occur.
    Events {
        /// Also send new events.
        follow: bool,
    },
    /// An operator's command.
    Order(Order),
}

/// An operator's command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Order {
    /// Move a group to a node, where it stays as long as that node can run it.
    Move {
        /// The group.
        group: String,
        /// The node.
        node: String,
    },
    /// Stop a group.
    Stop {
        /// The group.
        group: String,
    },
    /// Return a group to its configured placement, and clear its failures.
    Start {
        /// The group.
        group: String,
    },
    /// Move all groups off a node, and start none there.
    Drain {
        /// The node.
        node: String,
    },
    /// Allow a drained node to run groups again.
    Undrain {
        /// The node.
        node: String,
    },
}

/// A command whose client is waiting for the response.
#[derive(Debug)]
pub struct Asked {
    /// The command.
    pub order: Order,
    pending: PendingCommand,
}

impl Asked {
    /// Accepts the command unless its client has disconnected. Returns the channel on which to report whether
    /// the command was stored.
    #[must_use]
    pub fn accept(self) -> Option<oneshot::Sender<Result<(), String>>> {
        self.pending.accept()
    }

    /// Rejects the command.
    pub fn refuse(self, reason: String) {
        self.pending.refuse(reason);
    }
}

/// The server of the control socket.
#[derive(Clone)]
pub struct Control {
    /// The current status.
    pub status: watch::Receiver<Status>,
    /// The events.
    pub journal: Arc<Journal>,
    /// Receives the commands.
    pub orders: mpsc::Sender<Asked>,
}

impl Control {
    /// Serves clients.
    pub async fn serve(self, listener: UnixListener) {
        let Self { status: mut released, journal, orders } = self;
        let (converted, status) = watch::channel(released.borrow_and_update().clone().into());
        tasks::spawn(async move {
            while released.changed().await.is_ok() {
                converted.send_replace(released.borrow_and_update().clone().into());
            }
        });
        let (commands, mut received) = mpsc::channel::<PendingCommand>(1);
        tasks::spawn(async move {
            while let Some(pending) = received.recv().await {
                let order = match pending.command.clone() {
                    AdminCommand::Move { group, node } => Order::Move { group, node },
                    AdminCommand::Stop { group } => Order::Stop { group },
                    AdminCommand::Start { group } => Order::Start { group },
                    AdminCommand::Drain { node } => Order::Drain { node },
                    AdminCommand::Undrain { node } => Order::Undrain { node },
                    AdminCommand::Unblock { .. } => {
                        pending.refuse("this node does not support `unblock`".into());
                        continue;
                    }
                };
                drop(orders.send(Asked { order, pending }).await);
            }
        });
        ControlServer { status, journal, commands, reloads: mpsc::channel(1).0 }.serve(listener).await;
    }
}
