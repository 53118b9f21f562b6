//! The state that a node publishes to the others.

use std::collections::BTreeMap;

use lunkeep_common::scsi::persistent::Key;
use serde::{Deserialize, Serialize};

use super::desired_state::{DesiredState, Place};
use super::migration::{Attempt, Migration, MigrationFailure, MigrationStep};
use super::resources::ResourceState;
use crate::cluster::keys::ClaimKey;

/// A node's state. It is sent in UDP datagrams, so its keys are short.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    #[serde(rename = "s")]
    pub standing: Standing,
    /// Checksum of the settings that must match on all nodes.
    #[serde(rename = "c")]
    pub config: u32,
    /// Whether the node keeps the resources of each group in a cgroup.
    #[serde(rename = "k", default, skip_serializing_if = "std::ops::Not::not")]
    pub cgroups: bool,
    /// The node's state for each group, by group name. Covers the groups that are allowed on the node, and
    /// any other group for which the node offers a leftover claim for preemption (`Share::disowns`).
    #[serde(rename = "g")]
    pub groups: BTreeMap<String, Share>,
    /// The node's copy of the state that all nodes replicate, such as operators' commands.
    #[serde(rename = "w")]
    pub wishes: DesiredState,
    /// For each coordinator, why the node cannot use it. `None` until the node has run all its checks once.
    #[serde(rename = "q", default, skip_serializing_if = "Option::is_none")]
    pub coordinators: Option<Vec<Option<String>>>,
    /// For each coordinator, the checksum of its disk's identity, once the node has read it.
    #[serde(rename = "i", default, skip_serializing_if = "Vec::is_empty")]
    pub coordinator_disks: Vec<Option<u32>>,
}

impl Report {
    pub fn bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// The report without error texts, and without what a very large cluster can do without.
    pub(crate) fn in_short(&self) -> Self {
        let mut short = self.clone();
        short.wishes.shorten();
        for share in short.groups.values_mut() {
            share.trouble = None;
            share.migration.iter_mut().for_each(|migration| migration.progress = None);
            share.migration_failure = None;
            share.obstacle.iter_mut().for_each(String::clear);
        }
        short.coordinators.iter_mut().flatten().flatten().for_each(String::clear);
        short
    }

    /// Whether the node neither had `group` nor was about to start it, because it was leaving or knew that the
    /// group is stopped.
    pub(super) fn stays_away(&self, group: &str) -> bool {
        self.groups.get(group).is_none_or(|share| share.phase == Phase::Away)
            && (self.standing == Standing::Leaving || self.wishes.place(group) == Place::Nowhere)
    }

    /// Decodes a report; `None` if this version cannot.
    pub fn of(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

/// Whether a node accepts groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    #[default]
    #[serde(rename = "r")]
    Ready,
    /// The node is shutting down, and its groups move or stop.
    #[serde(rename = "l")]
    Leaving,
}

/// The state of one resource group on one node, as that node reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    #[serde(rename = "p")]
    pub phase: Phase,
    #[serde(rename = "f")]
    pub fitness: Eligibility,
    /// Epoch of the claim, while it is held.
    #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u32>,
    /// The existing claim on a LUN that prevents the node from claiming the group.
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub wants: Option<Held>,
    /// A claim that the node no longer uses and that other nodes may preempt. It is set when another node
    /// reports, in its `wants` field, that it is waiting for this claim.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub disowns: Option<Held>,
    /// The state of each resource, while the claim is held.
    #[serde(rename = "r", default, skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<ResourceState>,
    /// The helper node that forwards this node's I/O, if I/O is redirected.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub through: Option<u16>,
    /// The last error.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// The checksums of the group's LUNs in the node's configuration.
    #[serde(rename = "l", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) luns: Vec<u32>,
    /// Why the node's checks expect a takeover to fail. It does not affect placement, so that a wrong check
    /// cannot prevent one.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub(crate) obstacle: Option<String>,
    /// The node's part in a live migration of the group.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    #[serde(rename = "n", default, skip_serializing_if = "Option::is_none")]
    pub migration_failure: Option<MigrationFailure>,
}

/// The `trouble` text that a node reports while its claim is suspended. Other nodes match this exact text, so
/// it must not change.
pub(super) const PAUSED: &str = "I/O is paused until the target responds";

impl Share {
    /// How far the node is in `attempt`, if it takes part in that.
    pub(super) fn step_in(&self, attempt: Attempt) -> Option<MigrationStep> {
        self.migration
            .as_ref()
            .filter(|migration| migration.attempt == attempt)
            .map(|migration| migration.step)
    }

    /// Whether the node may have a copy of a migrating resource without having claimed the LUNs.
    pub(super) fn is_receiving(&self) -> bool {
        match self.migration.as_ref().map(|migration| migration.step) {
            Some(MigrationStep::Preparing | MigrationStep::Ready) => true,
            Some(MigrationStep::Failed) => self.phase == Phase::Stopping,
            _ => false,
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.trouble.as_deref() == Some(PAUSED)
    }
}

/// Identifies a claim by its reservation key and disk. The key alone is ambiguous: each disk has its own
/// sequence of epochs, so a node can have the same key on several disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    #[serde(rename = "k")]
    pub key: u64,
    /// Checksum of the disk's identity.
    #[serde(rename = "d")]
    pub disk: u32,
}

impl Held {
    /// Decodes the reservation key; `None` if it is not in the format of a `ClaimKey`.
    pub fn claim(&self) -> Option<ClaimKey> {
        ClaimKey::of(Key(self.key))
    }
}

/// The phase of a group on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The group is not on this node.
    #[default]
    #[serde(rename = "-")]
    Away,
    /// The node is trying to claim the group's LUNs.
    #[serde(rename = "c")]
    Claiming,
    /// Claimed; resources are starting.
    #[serde(rename = "s")]
    Starting,
    /// All resources are running.
    #[serde(rename = "o")]
    Online,
    /// Resources are stopping, or could not be stopped.
    #[serde(rename = "d")]
    Stopping,
}

impl Phase {
    /// Whether the node has the claim, as far as it knows.
    pub const fn holds(self) -> bool {
        matches!(self, Self::Starting | Self::Online | Self::Stopping)
    }

    /// The label that status output shows for this value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Away => "away",
            Self::Claiming => "claiming",
            Self::Starting => "starting",
            Self::Online => "online",
            Self::Stopping => "stopping",
        }
    }
}

/// Whether a node could run a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Eligibility {
    #[default]
    #[serde(rename = "y")]
    Able,
    /// The node cannot reach the LUN.
    #[serde(rename = "p")]
    NoPath,
    /// The group has failed on the node, and is temporarily banned from it.
    #[serde(rename = "f")]
    Failed,
}

impl Eligibility {
    /// The label that status output shows for this value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Able => "able",
            Self::NoPath => "no path",
            Self::Failed => "failed",
        }
    }
}
