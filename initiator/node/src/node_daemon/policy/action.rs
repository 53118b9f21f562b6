//! What a group's state machine asks of its caller.

use lunkeep_common::scsi::persistent::Key;

use super::MigrationAction;
use crate::cluster::keys::NodeId;

/// An action for the caller to execute. A `resource` is an index in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Run `Group::claim_request`, which preempts `over`, the key of a node that has stopped using the LUNs.
    /// Report the result to `Group::claimed` or `Group::refused`.
    Claim { over: Option<Key> },
    /// Start a resource, then call `Group::started` or `Group::failed`.
    Start { resource: usize },
    /// Stop a resource, even if it is still starting, and report the result to `Group::stopped`.
    Stop { resource: usize },
    /// Kill every process of the group and stop its resources, then call `Group::killed`. The caller need not
    /// report the results of earlier actions. With `again`, the claim is kept and the resources restart.
    Kill { again: bool },
    /// Park the LUNs that are still claimed, then call `Group::released`.
    Release,
    /// Redirect I/O through a node that reaches the LUNs, then call `Group::redirected` or
    /// `Group::not_redirected`.
    Redirect { helper: NodeId },
    /// Stop forwarding I/O for another node, then call `Group::lent`.
    Recall,
    /// Fence a node from the shared LUNs, and free its locks.
    Fence { node: NodeId },
    /// Take a step of a live migration.
    Migrate(MigrationAction),
}
