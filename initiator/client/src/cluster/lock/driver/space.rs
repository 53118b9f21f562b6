//! The interface between the lock manager and a LUN, and its implementation for [`Claimed`].

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;

use crate::block::{Cause, IoError, Outcome};
use crate::cluster::claim::Phase;
use crate::cluster::claim::driver::{ClaimError, Claimed};
use crate::cluster::keys::EvictionProof;
use crate::cluster::lock::{Answer, Area};

/// A pending command. It resolves to the command's result, or to [`Answer::ShutOut`], [`Answer::Failed`] or
/// [`Answer::Unknown`].
pub type PendingAnswer<'a> = Pin<Box<dyn Future<Output = Answer> + Send + 'a>>;

/// Access to the lock area of a shared LUN.
pub trait LockSpace: Send + Sync + 'static {
    /// The node's registered key, which differs in each incarnation. `None` without an active shared claim.
    fn key(&self) -> Option<Key>;

    /// The lock area, or `None` if it is too small.
    fn area(&self) -> Option<Area>;

    /// Reads blocks of the area. Returns [`Answer::Data`].
    fn read(&self, block: u64, blocks: u32) -> PendingAnswer<'_>;

    /// Runs COMPARE AND WRITE on one block, durably. Returns [`Answer::Good`] or [`Answer::Miscompare`].
    fn compare_and_write(&self, block: u64, expected: Vec<u8>, new: Vec<u8>) -> PendingAnswer<'_>;

    /// Reads the currently registered keys. Returns [`Answer::Keys`].
    fn keys(&self) -> PendingAnswer<'_>;

    /// Fences a node. Returns [`Answer::Good`] once none of its commands can change the LUN.
    fn fence(&self, departure: EvictionProof) -> PendingAnswer<'_>;

    /// Resolves when the node's claim ends.
    fn ended(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// How long a fenced node may go on acting as a holder. Its locks are freed only after this time.
    fn lease_timeout(&self) -> Duration {
        Duration::ZERO
    }
}

impl LockSpace for Claimed {
    fn key(&self) -> Option<Key> {
        let status = *self.status().borrow();
        status.key.filter(|_| matches!(status.phase, Phase::Owned | Phase::Verifying))
    }

    fn area(&self) -> Option<Area> {
        let locks = self.locks();
        Area::new(locks.blocks(), locks.block_len())
    }

    fn read(&self, block: u64, blocks: u32) -> PendingAnswer<'_> {
        Box::pin(async move {
            let read = self.locks().read(block, blocks.into()).await;
            read.map_or_else(|error| from_io_error(&error), |data| Answer::Data(data.to_vec()))
        })
    }

    fn compare_and_write(&self, block: u64, expected: Vec<u8>, new: Vec<u8>) -> PendingAnswer<'_> {
        Box::pin(async move {
            let written =
                self.locks().compare_and_write(block, Bytes::from(expected), Bytes::from(new)).await;
            written.map_or_else(|error| from_io_error(&error), |()| Answer::Good)
        })
    }

    fn keys(&self) -> PendingAnswer<'_> {
        Box::pin(
            async move { Self::keys(self).await.map_or_else(|error| from_claim_error(&error), Answer::Keys) },
        )
    }

    fn fence(&self, departure: EvictionProof) -> PendingAnswer<'_> {
        Box::pin(async move {
            let fenced = Self::fence(self, departure).await;
            fenced.map_or_else(|error| from_claim_error(&error), |()| Answer::Good)
        })
    }

    fn ended(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let mut status = self.status();
        Box::pin(async move {
            // An error means that the claim's task has exited, which also ends the claim.
            drop(status.wait_for(|status| matches!(status.phase, Phase::Idle | Phase::Lost)).await);
        })
    }

    fn lease_timeout(&self) -> Duration {
        Self::lease_timeout(self)
    }
}

/// Maps an I/O error to the state machine's input.
fn from_io_error(error: &IoError) -> Answer {
    match (&error.cause, error.outcome) {
        (Cause::Miscompare { .. }, _) => Answer::Miscompare,
        (Cause::ReservationConflict | Cause::ClaimLost(_) | Cause::Closed, _) => Answer::ShutOut,
        (_, Outcome::Unknown) => Answer::Unknown,
        (_, Outcome::NotDone) => Answer::Failed(error.to_string()),
    }
}

fn from_claim_error(error: &ClaimError) -> Answer {
    match error {
        ClaimError::Lost(_) | ClaimError::Gone | ClaimError::Phase(_) => Answer::ShutOut,
        error => Answer::Failed(error.to_string()),
    }
}
