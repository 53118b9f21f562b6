//! One attempt to claim a group's LUNs. The library's [`ClaimSet`] carries it out, on real or simulated disks.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use lunkeep_common::scsi::persistent::Key;

use super::report::Held;
use crate::cluster::claim::Failure;
use crate::cluster::claim::driver::{ClaimError, ClaimSet, Refused, SetDisk};
use crate::cluster::keys::{ClaimKey, EvictionProof, Evidence, NodeId};

/// Why the LUNs were not claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// One of the LUNs is reserved under another reservation key.
    Held(Held),
    /// One of the LUNs is held by another cluster that uses the same tag (reservation key prefix).
    Namesake(String),
    /// The target has lost the reservations of one of the LUNs.
    Forgotten,
    /// Another node won the race for the claim.
    Raced,
    /// There is no session. `Group::path` reports when there is one again.
    Unreachable(String),
    /// The target returned an error; its storage may have stalled.
    Failed(String),
    /// The LUN cannot be claimed at all: the target lacks a required feature, or the LUN holds foreign data.
    Unfit(String),
}

/// What an attempt may fence, and the epoch that it must reach.
#[derive(Clone, Debug)]
pub struct ClaimRequest {
    pub(super) cluster: NonZeroU16,
    pub(super) is_shared: bool,
    /// The key that may be preempted on the first LUN.
    pub(super) over: Option<Key>,
    /// The nodes whose keys may be preempted on a later LUN, while this node still has the earlier ones.
    pub(super) replaceable: BTreeSet<NodeId>,
    pub(super) least_epoch: u32,
}

impl ClaimRequest {
    /// Claims all of `disks` or none, and returns the group's epoch. They are taken in the order of the
    /// configuration, as every release does. `identities` has the [`Held::disk`] of each.
    pub async fn run<D: SetDisk>(&self, disks: Vec<D>, identities: &[u32]) -> Result<u32, Refusal> {
        let set = ClaimSet::new(disks).with_least_epoch(self.least_epoch);
        let taken = set.take_from(self.over.map(departure), |holder| self.permit(holder?)).await;
        let epochs = taken.map_err(|refused| self.refusal(refused, identities))?;
        // Other nodes derive the key on the first LUN from the group's epoch. The parked keys show the next
        // attempt all epochs in advance.
        if !self.is_shared && !epochs.are_equal() {
            set.give_back().await;
            return Err(Refusal::Raced);
        }
        Ok(epochs.highest())
    }

    fn permit(&self, holder: Key) -> Option<EvictionProof> {
        let claim = ClaimKey::of(holder)?;
        (claim.cluster == self.cluster && self.replaceable.contains(&claim.node)).then(|| departure(holder))
    }

    fn refusal(&self, Refused { index, error }: Refused, identities: &[u32]) -> Refusal {
        let disk = identities.get(index.unwrap_or(0)).copied().unwrap_or_default();
        match error {
            ClaimError::Failed(Failure::Busy { holder: Some(key) }) => {
                Refusal::Held(Held { key: key.0, disk })
            }
            // Other nodes started sharing the LUN at the same time.
            ClaimError::Failed(Failure::Busy { holder: None }) if self.is_shared => Refusal::Raced,
            ClaimError::Failed(failure @ Failure::Namesake(_)) => Refusal::Namesake(failure.to_string()),
            ClaimError::Failed(Failure::InformationLost) => Refusal::Forgotten,
            // `ClaimError::Phase` means that this node still holds the LUN as a helper for another node.
            ClaimError::Failed(Failure::LostRace { .. }) | ClaimError::Phase(_) => Refusal::Raced,
            ClaimError::Failed(Failure::Command { reason }) => Refusal::Failed(reason),
            ClaimError::Failed(Failure::Sessions { .. }) | ClaimError::Gone | ClaimError::Command(_) => {
                Refusal::Unreachable(error.to_string())
            }
            error => Refusal::Unfit(error.to_string()),
        }
    }
}

fn departure(key: Key) -> EvictionProof {
    EvictionProof::new(key, Evidence::Cluster { reason: "its node no longer runs the group".to_owned() })
}
