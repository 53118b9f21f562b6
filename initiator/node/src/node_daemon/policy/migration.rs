//! What nodes tell each other about a live migration, and what its steps ask of the daemon.
//!
//! ```text
//! source        Offered ───────────────────> Sending ──> HandedOver ──────────────> stops its copy
//! destination      └──> Preparing ──> Ready ──┘              └──> Resuming ──> online ──┘
//! ```
//!
//! The reports only schedule the steps. Safety rests on the handover of the claims, which gives the destination the
//! LUNs as the source left them or not at all, and on the source never resuming once it has begun to hand them over.

use serde::{Deserialize, Serialize};

use crate::cluster::keys::NodeId;

/// One node's part in a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    #[serde(rename = "a")]
    pub attempt: Attempt,
    #[serde(rename = "s")]
    pub step: MigrationStep,
    /// The latest line that the source's agent has printed.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
}

/// Identifies one attempt to migrate a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    #[serde(rename = "f")]
    pub from: u16,
    #[serde(rename = "t")]
    pub to: u16,
    /// The epoch of the source's claim.
    #[serde(rename = "e")]
    pub epoch: u32,
    #[serde(rename = "n")]
    pub number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationStep {
    /// The source waits for the destination to be ready.
    #[serde(rename = "o")]
    Offered,
    /// The source stops the resources that cannot migrate, sends the one that can, and hands the LUNs over.
    #[serde(rename = "s")]
    Sending,
    /// The source has no claim any more, and waits for the destination to resume the resource.
    #[serde(rename = "h")]
    HandedOver,
    /// The destination announces itself on the LUNs, and starts what receives the resource.
    #[serde(rename = "p")]
    Preparing,
    #[serde(rename = "r")]
    Ready,
    /// The destination has the claim.
    #[serde(rename = "u")]
    Resuming,
    /// The destination has given up.
    #[serde(rename = "f")]
    Failed,
}

/// Why the last migration has failed, as far as one node knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationFailure {
    /// See [`DesiredState::stamp`](super::DesiredState::stamp). A later command makes the failure obsolete.
    #[serde(rename = "s")]
    pub stamp: u32,
    #[serde(rename = "x")]
    pub reason: String,
}

/// A step of a migration for the daemon to execute. A `resource` is an index in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationAction {
    /// Let the destination read the LUNs.
    Admit,
    /// Send the resource, and report the result to `Group::sent`.
    Send { resource: usize, attempt: Attempt },
    /// Dismiss the destination, end any sending, and let the resource run on here.
    Cancel { resource: usize },
    /// Hand the LUNs over, and report the result to `Group::handed_over`.
    HandOver { to: NodeId },
    /// Announce this node as the successor, export the LUNs, and call `Group::expecting`. Later, call
    /// `Group::claimed`. Report a failure to `Group::not_received`.
    Expect { from: NodeId },
    /// Prepare for the resource's arrival, then call `Group::receiving` or `Group::failed`.
    Receive { resource: usize, attempt: Attempt },
    /// Resume the resource that has arrived, then call `Group::started` or `Group::failed`.
    Arrive { resource: usize },
}
