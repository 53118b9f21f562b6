//! A LUN as a member of a [`ClaimSet`](super::ClaimSet).

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::access::Part;
use super::set::SetDisk;
use super::task::Attempt;
use super::{ClaimError, Claimed, local};
use crate::cluster::claim::{EvictionProof, KeyKind, Phase};

/// The time allowed for reading the last epoch. Another node's LUN reset can abort the read without a response.
const LOOK_LIMIT: Duration = Duration::from_secs(1);
/// The time allowed for parking a disk of an incomplete set.
const GIVE_BACK_LIMIT: Duration = Duration::from_secs(5);

impl SetDisk for Claimed {
    async fn claim(&self, departure: Option<EvictionProof>, least_epoch: u32) -> Result<u32, ClaimError> {
        self.attempt(Attempt { departure, least_epoch, ..Attempt::default() }).await
    }

    async fn last_epoch(&self) -> Option<u32> {
        if self.shared {
            return None;
        }
        timeout(LOOK_LIMIT, self.read_last_epoch()).await.ok()?
    }

    async fn is_still_held(&self) -> bool {
        let Ok(view) = self.look().await else { return false };
        self.status.borrow().key.is_some_and(|own| view.has(own))
    }

    async fn lost(&self) {
        drop(self.status().wait_for(|status| status.phase == Phase::Lost).await);
    }

    async fn give_back(&self) {
        if self.phase() == Phase::Owned {
            // Parking waits for the predecessor's lease.
            let limit = self.predecessor_end().max(Instant::now()) + GIVE_BACK_LIMIT;
            drop(timeout_at(limit, self.park()).await);
        } else if *self.access.part.borrow() != Part::None {
            self.retract().await;
        }
    }
}

impl Claimed {
    /// The claim's present phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.status.borrow().phase
    }

    /// Takes the epoch from the holder's key where possible, because an exclusive reservation hides the record.
    async fn read_last_epoch(&self) -> Option<u32> {
        let view = self.look().await.ok()?;
        if let Some(holder) = view.holder_key().and_then(|key| view.claim(key))
            && holder.cluster == self.cluster
            && holder.kind != KeyKind::Shared
        {
            return Some(holder.epoch);
        }
        Some(local::record(&self.lun).await?.epoch)
    }
}
