//! The event types of the node's event log.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kind of an event; docs/reference/output.md lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The node begins to claim the group's LUNs.
    Claiming,
    Claimed,
    /// The duration of each step of the claim.
    ClaimTook,
    /// The claim failed.
    Refused,
    /// Another node has taken the LUNs, or the target has lost their reservations.
    Lost,
    /// The target has lost unflushed writes that could not be replayed, so the group restarts.
    WritesLost,
    /// I/O is paused until the target confirms the claim.
    Suspended,
    Resumed,
    /// I/O has switched to a helper node, or back to the direct path.
    Redirected,
    /// A resource is starting.
    Starting,
    Started,
    /// A resource has exited, or could not be started or stopped.
    Failed,
    /// All resources are running.
    Online,
    /// A live migration from or to this node begins.
    Migrating,
    /// The resource and the LUNs have gone to the other node.
    Migrated,
    /// A live migration has failed or was called off.
    NotMigrated,
    /// Resources are being stopped.
    Leaving,
    /// All processes of the group were killed.
    Killed,
    /// The node has released the LUNs.
    Released,
    /// The group is banned from this node.
    GivenUp,
    /// A node could not stop a resource, so no other node starts the group.
    Blocked,
    Unblocked,
    /// A resource printed a line of output.
    Output,
    NodeStarted,
    NodeLeaves,
    /// Another node's heartbeats have stopped.
    Silent,
    /// The node has quorum in a new membership view.
    View,
    /// The node has lost quorum.
    NoView,
    /// An operator's command.
    Wish,
    /// Another node has a different configuration, or sends unreadable reports.
    Differs,
}

impl EventKind {
    /// The `event` in JSON. Where that is another kind, this one is the `subtype`.
    pub(crate) const fn general(self) -> Self {
        match self {
            Self::WritesLost => Self::Lost,
            Self::Blocked => Self::Failed,
            Self::Unblocked => Self::Released,
            other => other,
        }
    }
}

/// Shows the name that the kind has in JSON.
impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// An event of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupEvent {
    pub(crate) kind: EventKind,
    /// Index of the resource concerned.
    pub(crate) resource: Option<usize>,
    pub(crate) detail: String,
}
