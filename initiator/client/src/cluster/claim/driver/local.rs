//! Recognises claims that this node made from initiator ports other than the current session's.
//!
//! A restarted claim normally gets the same initiator port, and so inherits the earlier registration. The
//! port differs if the earlier claim chose its ISID with `--slot`, used another URL, ran concurrently with
//! another claim, or is still logging out. File locks in the state directory show whether the earlier claim
//! is still running or is abandoned. A running claim is never fenced.

use lunkeep_common::name::{InitiatorPort, IscsiName, Isid};
use lunkeep_common::scsi::persistent::{AnyTransportId, Key, TransportId};

use super::access::Part;
use super::metadata::Metadata;
use super::task::{Attempt, Message};
use super::{ClaimError, Claimed, registrations};
use crate::block::Lun;
use crate::cluster::claim::{
    Answer, ClaimKey, ClaimRecord, DEFAULT_CLUSTER, EvictionProof, Evidence, Failure, KeyKind, NodeId,
    RecordSite, Registrations, View,
};
use crate::iscsi::engine::retry::until_processed;
use crate::iscsi::engine::state::{ClaimGuard, Slot};

/// This node's identity and state directory, used to find reservation keys left by its own claims that are no
/// longer running.
#[derive(Debug)]
pub(super) struct LocalNode {
    guard: ClaimGuard,
    name: IscsiName,
    number: NodeId,
}

impl LocalNode {
    pub(super) fn new(slot: &Slot, name: IscsiName, number: NodeId) -> Self {
        Self { guard: slot.claim_guard(), name, number }
    }

    fn has_abandoned(&self, port: Option<&InitiatorPort>) -> bool {
        port.is_some_and(|port| port.name == self.name && self.guard.state.is_abandoned(port.isid))
    }
}

impl Claimed {
    /// Returns a handle that does not hold the `ClaimGuard`, which marks this claim as running. Once only
    /// such handles remain, a new claim on this node may treat this claim as abandoned and fence it.
    pub(crate) fn observer(&self) -> Self {
        Self { local: None, ..self.clone() }
    }

    /// Claims the LUN, and fences this node's abandoned claims on it.
    pub(super) async fn attempt(&self, attempt: Attempt) -> Result<u32, ClaimError> {
        self.access.change(&[Part::Over], Part::None);
        let mut result = self.call(|reply| Message::Claim(attempt.clone(), reply)).await;
        if let Err(ClaimError::Failed(Failure::Busy { holder: Some(holder) })) = result
            && self.is_own(holder)
            && self.abandoned_keys().await.contains(&holder)
        {
            let attempt = Attempt { departure: Some(departure(holder)), ..attempt };
            result = self.call(|reply| Message::Claim(attempt, reply)).await;
        }
        if self.shared && result.is_ok() {
            for key in self.abandoned_keys().await {
                // Ignore errors. If our own claim is lost in the meantime, an event reports it.
                drop(self.fence(departure(key)).await);
            }
        }
        result
    }

    /// Whether `key` has this node's cluster tag and node number, and is not marked as given up (parked).
    fn is_own(&self, key: Key) -> bool {
        ClaimKey::of(key).zip(self.local.as_ref()).is_some_and(|(claim, local)| {
            claim.cluster == self.cluster && claim.node == local.number && claim.kind != KeyKind::Parked
        })
    }

    /// Returns the registered keys of this node's claims that are no longer running. The keys are read before
    /// testing the file locks that mark claims as running, so a claim that starts meanwhile is never
    /// included.
    async fn abandoned_keys(&self) -> Vec<Key> {
        let Some(local) = &self.local else { return Vec::new() };
        let claims = claim_registrations(&self.lun).await;
        let own = claims.iter().filter(|(key, _)| self.is_own(*key));
        let (abandoned, running): (Vec<_>, Vec<_>) =
            own.partition(|(_, port)| local.has_abandoned(port.as_ref()));
        // Skip keys that a running claim also uses, because PREEMPT removes every registration with the key.
        let keys = abandoned.into_iter().map(|(key, _)| *key);
        keys.filter(|key| running.iter().all(|(other, _)| other != key)).collect()
    }
}

fn departure(key: Key) -> EvictionProof {
    EvictionProof::new(key, Evidence::Cluster { reason: "this node's earlier claim has ended".into() })
}

/// The registrations whose keys look like those of claims. Empty if the target does not report them.
async fn claim_registrations(lun: &Lun) -> Vec<(Key, Option<InitiatorPort>)> {
    let Ok(read) = until_processed(|| registrations::read(lun)).await else { return Vec::new() };
    let view = View::of(&read);
    let Registrations::Each(status) = read else { return Vec::new() };
    let claims = status.registrants.into_iter().filter(|one| view.claim(one.key).is_some());
    let with_port = claims.map(|one| match one.transport_id {
        AnyTransportId::Iscsi(TransportId::Port(port)) => (one.key, Some(port)),
        _ => (one.key, None),
    });
    with_port.collect()
}

/// Returns the ISID of each port in `ports` that is registered on the LUN with a claim key.
///
/// A key registered with `pr register` can look like a claim key by chance. A key therefore counts only if
/// its cluster tag is the default tag, or the tag stored in the LUN's claim record.
pub async fn registered_by_claims(lun: &Lun, ports: &[InitiatorPort]) -> Vec<Isid> {
    let mut found = Vec::new();
    for (key, port) in claim_registrations(lun).await {
        if let (Some(claim), Some(port)) = (ClaimKey::of(key), port.filter(|port| ports.contains(port)))
            && (claim.cluster == DEFAULT_CLUSTER
                || recorded_claim(lun).await.is_some_and(|last| last.cluster == claim.cluster))
        {
            found.push(port.isid);
        }
    }
    found
}

async fn recorded_claim(lun: &Lun) -> Option<ClaimKey> {
    ClaimKey::of(record(lun).await?.key)
}

/// The LUN's claim record, if it has one that can be read without a claim.
pub(super) async fn record(lun: &Lun) -> Option<ClaimRecord> {
    let metadata = Metadata::new(lun.clone());
    let read = until_processed(|| metadata.read_record(RecordSite::Outside { check_last_mib: true }));
    let Ok(Answer::Block(block)) = read.await else { return None };
    ClaimRecord::decode(&block).ok()?
}
