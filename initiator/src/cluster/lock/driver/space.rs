//! What a lock manager needs of a LUN: the seam to [`Claimed`].

use std::future::Future;
use std::pin::Pin;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;

use crate::block::{Cause, IoError, Outcome};
use crate::cluster::claim::Phase;
use crate::cluster::claim::driver::{ClaimError, Claimed};
use crate::cluster::keys::Departure;
use crate::cluster::lock::{Answer, Area};

/// How a command ends: with what it brings, or as [`Answer::ShutOut`], [`Answer::Failed`] or [`Answer::Unknown`].
pub type Asked<'a> = Pin<Box<dyn Future<Output = Answer> + Send + 'a>>;

/// The blocks for locks of a unit that the node shares with others.
pub trait LockSpace: Send + Sync + 'static {
    /// The key that the node is registered with; `None` when it shares nothing. It has another one in each of its lives.
    fn key(&self) -> Option<Key>;

    /// The blocks; `None` when there are too few.
    fn area(&self) -> Option<Area>;

    /// Reads so many of them: [`Answer::Data`].
    fn read(&self, block: u64, blocks: u32) -> Asked<'_>;

    /// COMPARE AND WRITE of one of them, on stable storage when it is answered: [`Answer::Good`], [`Answer::Miscompare`].
    fn compare_and_write(&self, block: u64, expected: Vec<u8>, new: Vec<u8>) -> Asked<'_>;

    /// The keys that are registered now: [`Answer::Keys`].
    fn keys(&self) -> Asked<'_>;

    /// Shuts a node out: [`Answer::Good`] when nothing of it can change the unit any more.
    fn fence(&self, departure: Departure) -> Asked<'_>;

    /// Ends when the node shares the unit no more.
    fn ended(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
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

    fn read(&self, block: u64, blocks: u32) -> Asked<'_> {
        Box::pin(async move {
            let read = self.locks().read(block, blocks.into()).await;
            read.map_or_else(|error| requested(&error), |data| Answer::Data(data.to_vec()))
        })
    }

    fn compare_and_write(&self, block: u64, expected: Vec<u8>, new: Vec<u8>) -> Asked<'_> {
        Box::pin(async move {
            let written =
                self.locks().compare_and_write(block, Bytes::from(expected), Bytes::from(new)).await;
            written.map_or_else(|error| requested(&error), |()| Answer::Good)
        })
    }

    fn keys(&self) -> Asked<'_> {
        Box::pin(async move { Self::keys(self).await.map_or_else(|error| claimed(&error), Answer::Keys) })
    }

    fn fence(&self, departure: Departure) -> Asked<'_> {
        Box::pin(async move {
            let fenced = Self::fence(self, departure).await;
            fenced.map_or_else(|error| claimed(&error), |()| Answer::Good)
        })
    }

    fn ended(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let mut status = self.status();
        Box::pin(async move {
            // An error is the end of the claim's task.
            drop(status.wait_for(|status| matches!(status.phase, Phase::Idle | Phase::Lost)).await);
        })
    }
}

/// What the failure of a request means to the machine.
fn requested(error: &IoError) -> Answer {
    match (&error.cause, error.outcome) {
        (Cause::Miscompare { .. }, _) => Answer::Miscompare,
        (Cause::ReservationConflict | Cause::ClaimLost(_) | Cause::Closed, _) => Answer::ShutOut,
        (_, Outcome::Unknown) => Answer::Unknown,
        (_, Outcome::NotDone) => Answer::Failed(error.to_string()),
    }
}

fn claimed(error: &ClaimError) -> Answer {
    match error {
        ClaimError::Lost(_) | ClaimError::Gone | ClaimError::Phase(_) => Answer::ShutOut,
        error => Answer::Failed(error.to_string()),
    }
}
