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
use crate::node_daemon::policy::{Held, Refusal};
use crate::tasks;

impl Task {
    pub(super) async fn claim(&mut self, mut over: Option<EvictionProof>) {
        let mut first = None;
        for number in 0..self.units.len() {
            // The node that claims the first LUN owns the whole group. It may therefore preempt the
            // remaining LUNs without evidence that their holder has left the cluster.
            match self.claim_one(number, over.take(), first.is_some()).await {
                Ok(epoch) => first = first.or(Some(epoch)),
                Err(refusal) => {
                    // Park the LUNs that were already claimed, so that other nodes can take them.
                    self.leave().await;
                    return self.report(StorageEvent::Refused(refusal));
                }
            }
        }
        match self.serve() {
            Ok(environment) => {
                self.holds = true;
                self.report(StorageEvent::Claimed {
                    epoch: first.unwrap_or(0),
                    environment,
                    took: self.took(),
                });
            }
            Err(reason) => {
                self.leave().await;
                self.report(StorageEvent::Refused(Refusal::Unfit(reason.to_string())));
            }
        }
    }

    async fn claim_one(
        &mut self,
        number: usize,
        over: Option<EvictionProof>,
        entitled: bool,
    ) -> Result<u32, Refusal> {
        let gone = || Refusal::Unreachable("there is no session".into());
        let unit = self.units.get_mut(number).ok_or_else(gone)?;
        let Some(claimed) = unit.claimed.clone().filter(|_| unit.up) else {
            return Err(Refusal::Unreachable(unit.trouble.clone()));
        };
        unit.suspended = false;
        let disk = unit.disk();
        let ours = |key| ClaimKey::of(key).is_some_and(|key| key.cluster == self.context.cluster.tag);
        let attempt = async {
            let result = match over {
                Some(departure) => claimed.take_over(departure).await,
                None => claimed.acquire().await,
            };
            match result {
                Err(ClaimError::Failed(Failure::Busy { holder: Some(key) })) if entitled && ours(key) => {
                    let reason = "this node holds the group's first LUN".to_owned();
                    claimed.take_over(EvictionProof::new(key, Evidence::Cluster { reason })).await
                }
                result => result,
            }
        };
        match timeout(CLAIM_LIMIT, attempt).await {
            Ok(Ok(epoch)) => Ok(epoch),
            // Other nodes started sharing the LUN at the same time.
            Ok(Err(ClaimError::Failed(Failure::Busy { holder: None }))) if self.shared => Err(Refusal::Raced),
            Ok(Err(error)) => Err(refusal(error, disk)),
            Err(_) => {
                // The claim attempt has timed out and cannot be cancelled, so replace the LUN's session. If
                // the attempt did acquire the reservation, the next attempt reuses that reservation.
                self.open(number, Duration::ZERO);
                Err(Refusal::Unreachable(format!("no claim within {} s", CLAIM_LIMIT.as_secs())))
            }
        }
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

fn refusal(error: ClaimError, disk: u32) -> Refusal {
    match error {
        ClaimError::Failed(Failure::Busy { holder: Some(key) }) => Refusal::Held(Held { key: key.0, disk }),
        ClaimError::Failed(failure @ Failure::Namesake(_)) => Refusal::Namesake(failure.to_string()),
        ClaimError::Failed(Failure::InformationLost) => Refusal::Forgotten,
        // `ClaimError::Phase` means that this node still holds the LUN as a helper for another node. Handle
        // it like a lost race.
        ClaimError::Failed(Failure::LostRace { .. }) | ClaimError::Phase(_) => Refusal::Raced,
        ClaimError::Failed(Failure::Command { reason }) => Refusal::Failed(reason),
        error
        @ (ClaimError::Failed(Failure::Sessions { .. }) | ClaimError::Gone | ClaimError::Command(_)) => {
            Refusal::Unreachable(error.to_string())
        }
        error => Refusal::Unfit(error.to_string()),
    }
}
