//! Claims a group's LUNs, and fences nodes from shared ones.

use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use tokio::time::{sleep, timeout};

use super::{StorageEvent, Task};
use crate::cluster::claim::Failure;
use crate::cluster::claim::driver::{ClaimError, Claimed, Step};
use crate::cluster::keys::{ClaimKey, EvictionProof, Evidence, NodeId};
use crate::cluster::redirect::Refusal as Interrupted;
use crate::limits::{CLAIM_LIMIT, CLAIM_PAUSE, CONTINUE_TRIES, PARK_LIMIT};
use crate::node_daemon::policy::{ClaimRequest, Refusal};
use crate::tasks;

impl Task {
    pub(super) async fn claim(&mut self, request: &ClaimRequest) {
        match self.claim_and_serve(request).await {
            Ok(claimed) => {
                self.holds = true;
                self.report(claimed);
            }
            Err(refusal) => {
                // An attempt that was interrupted cannot be cancelled, so this replaces its session.
                self.leave().await;
                self.report(StorageEvent::Refused(refusal));
            }
        }
    }

    async fn claim_and_serve(&mut self, request: &ClaimRequest) -> Result<StorageEvent, Refusal> {
        let mut disks = Vec::new();
        let mut identities = Vec::new();
        for unit in &self.units {
            let Some(claimed) = unit.claimed.clone().filter(|_| unit.up) else {
                return Err(Refusal::Unreachable(unit.trouble.clone()));
            };
            disks.push(claimed);
            identities.push(unit.disk());
        }
        let limit = CLAIM_LIMIT.saturating_mul(u32::try_from(disks.len()).unwrap_or(u32::MAX));
        let Ok(result) = timeout(limit, request.run(disks.clone(), &identities)).await else {
            for number in 0..self.units.len() {
                self.open(number, Duration::ZERO);
            }
            return Err(Refusal::Unreachable(format!("no claim within {} s", limit.as_secs())));
        };
        let epoch = result?;
        self.serve().map_err(|reason| Refusal::Unfit(reason.to_string()))?;
        let fenced_timeout = disks.iter().filter_map(Claimed::predecessor_timeout).max().unwrap_or_default();
        // A claim's lease lasts for nine tenths of its timeout.
        let fenced_lease = fenced_timeout * 9 / 10;
        Ok(self.claimed_event(epoch, fenced_lease))
    }

    pub(super) fn claimed_event(&self, epoch: u32, fenced_lease: Duration) -> StorageEvent {
        StorageEvent::Claimed { epoch, fenced_lease, environment: self.environment(), took: self.took() }
    }

    /// Formats the total latency of each claim step, such as `fence 1200 us`.
    fn took(&self) -> String {
        let mut steps: Vec<Step> = Vec::new();
        for step in self.units.iter().filter_map(|unit| unit.claimed.as_ref()).flat_map(Claimed::steps) {
            match steps.iter_mut().find(|known| known.what == step.what) {
                Some(known) => known.took += step.took,
                None => steps.push(step),
            }
        }
        let steps = steps.iter().map(|Step { what, took }| format!("{what} {} us", took.as_micros()));
        steps.collect::<Vec<_>>().join(", ")
    }

    /// Fences `node` from the shared LUNs by reporting each of its reservation keys to the LUN's lock
    /// manager.
    pub(super) async fn fence(&mut self, node: NodeId, evidence: &Evidence) {
        for unit in &self.units {
            let (Some(claimed), Some(locks)) = (&unit.claimed, &unit.locks) else { continue };
            let Ok(Ok(keys)) = timeout(PARK_LIMIT, claimed.keys()).await else {
                // The daemon retries as soon as it gets the event, and without a session that fails at once.
                let reports = self.reports.clone();
                let event = (self.group, StorageEvent::NotFenced(node));
                tasks::spawn(async move {
                    sleep(CLAIM_PAUSE).await;
                    drop(reports.send(event));
                });
                return;
            };
            let of_node = |key: &Key| {
                ClaimKey::of(*key)
                    .is_some_and(|known| known.node == node && known.cluster == self.context.cluster.tag)
            };
            for key in keys.into_iter().filter(of_node) {
                locks.departed(EvictionProof::new(key, evidence.clone()));
            }
        }
    }
}

/// Takes over a LUN by preempting the reservation key `over`. Fails with `Taken` if another node has claimed
/// the LUN in the meantime.
pub(super) async fn continue_claim(claimed: &Claimed, over: Key, reason: &str) -> Result<u32, Interrupted> {
    let mut last = Interrupted::Unreachable(String::new());
    for _ in 0..CONTINUE_TRIES {
        let departure = EvictionProof::new(over, Evidence::Cluster { reason: reason.to_owned() }).directly();
        let error = match claimed.take_over(departure).await {
            Ok(epoch) => return Ok(epoch),
            Err(error) => error,
        };
        let holder = match &error {
            ClaimError::Failed(Failure::Busy { holder } | Failure::LostRace { now: holder }) => *holder,
            ClaimError::Failed(Failure::Namesake(namesake)) => Some(namesake.key),
            _ => return Err(Interrupted::Unreachable(error.to_string())),
        };
        last = Interrupted::of(over, holder, error.to_string());
        if let Interrupted::Taken(_) = last {
            break;
        }
        // Retry, because the holder was in the middle of releasing (parking) its claim.
    }
    Err(last)
}
