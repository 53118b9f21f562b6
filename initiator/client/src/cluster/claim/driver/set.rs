//! Claims one or more disks as one, for the library, the command line and the node daemon alike.
//!
//! * All nodes take the disks in the same order, so they cannot deadlock.
//! * Holding one disk gives no right to the next, because a node may have been paused and replaced since. A
//!   standby takes each disk on that disk's own evidence, and every other claim uses [`Turn::take_over`].
//! * A node that cannot complete the set parks what it has taken.
//! * All disks get the same epoch, which is above the last one of each. The epoch therefore keeps increasing when
//!   disks are added to the set or removed from it.
//!
//! This module has no clock and does no I/O of its own, so the cluster simulation runs it on simulated disks.
//! `tests/model/src/several.rs` is the model.

use futures_util::future::{join_all, try_join_all};
use lunkeep_common::scsi::persistent::Key;
use tokio::sync::watch;

use super::{ClaimError, Claimed};
use crate::cluster::claim::{EvictionProof, Failure};

/// What a [`ClaimSet`] needs of each disk.
pub trait SetDisk: Sync {
    /// Claims the disk with at least `least_epoch`, and returns the epoch. Only the key in `departure` may be
    /// fenced.
    fn claim(
        &self,
        departure: Option<EvictionProof>,
        least_epoch: u32,
    ) -> impl Future<Output = Result<u32, ClaimError>> + Send;

    /// The epoch of the disk's latest claim, or `None` if this node cannot read it without a claim.
    fn last_epoch(&self) -> impl Future<Output = Option<u32>> + Send;

    /// Asks the target whether this node still has the disk.
    fn is_still_held(&self) -> impl Future<Output = bool> + Send;

    /// Completes when this node has noticed that its claim is lost.
    fn lost(&self) -> impl Future<Output = ()> + Send;

    /// Parks the disk if this node holds it, or else withdraws as its successor. A disk that cannot be parked is left
    /// as by a crash.
    fn give_back(&self) -> impl Future<Output = ()> + Send;
}

/// Disks that are claimed together.
#[derive(Clone, Debug)]
pub struct ClaimSet<D = Claimed> {
    /// In the caller's order. Never empty.
    disks: Vec<D>,
    /// Indices into `disks`, in the order in which every node takes them.
    order: Vec<usize>,
    least_epoch: u32,
}

/// One disk's part in taking a set.
#[derive(Debug)]
pub struct Turn<'a, D = Claimed> {
    set: &'a ClaimSet<D>,
    /// The number of disks that are taken before this one.
    rank: usize,
    /// The epochs of the disks that are taken so far.
    taken: watch::Receiver<Vec<u32>>,
}

/// The epochs that the disks of a set were granted, in the order in which they were taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Epochs(Vec<u32>);

impl Epochs {
    /// The epoch of the set. Each disk's epoch increases with every claim, so their maximum does too.
    pub fn highest(&self) -> u32 {
        self.0.iter().copied().max().unwrap_or_default()
    }

    /// Whether all disks have the same epoch. They do unless a disk's last epoch could not be seen beforehand.
    pub fn are_equal(&self) -> bool {
        self.0.iter().all(|&epoch| epoch == self.highest())
    }
}

/// Why [`ClaimSet::take_from`] has failed.
#[derive(Clone, Debug)]
pub struct Refused {
    /// The position in [`ClaimSet::disks`] of the disk that could not be claimed. `None` if a disk was lost again.
    pub index: Option<usize>,
    /// The cause.
    pub error: ClaimError,
}

impl From<ClaimError> for Refused {
    fn from(error: ClaimError) -> Self {
        Self { index: None, error }
    }
}

impl<D: SetDisk> ClaimSet<D> {
    /// A set that is taken in the order of `disks`, which must be the same on all nodes and not empty.
    pub fn new(disks: Vec<D>) -> Self {
        Self { order: (0..disks.len()).collect(), disks, least_epoch: 0 }
    }

    /// Takes the disks in the order of the keys that `key_of` gives their positions.
    pub(crate) fn ordered_by<K: Ord>(mut self, key_of: impl Fn(usize) -> K) -> Self {
        self.order.sort_by_key(|&index| key_of(index));
        self
    }

    /// Claims the disks with at least this epoch, for a caller that remembers the epochs of other disks.
    #[must_use]
    pub const fn with_least_epoch(mut self, epoch: u32) -> Self {
        self.least_epoch = epoch;
        self
    }

    /// The same set with other handles to its disks.
    pub(crate) fn map(&self, handle: impl Fn(&D) -> D) -> Self {
        Self {
            disks: self.disks.iter().map(handle).collect(),
            order: self.order.clone(),
            least_epoch: self.least_epoch,
        }
    }

    /// The disks, in the order in which they were given.
    pub fn disks(&self) -> &[D] {
        &self.disks
    }

    /// The disk that was given first.
    pub fn first(&self) -> &D {
        &self.disks[0]
    }

    /// Takes all disks or none. `take` claims one disk, and is called when the disks before it are held.
    ///
    /// # Errors
    /// The first error of `take`, or [`Failure::LostRace`] if a disk is lost before the last is taken.
    pub async fn take<'a, E, F>(&'a self, take: impl Fn(Turn<'a, D>) -> F) -> Result<Epochs, E>
    where
        E: From<ClaimError>,
        F: Future<Output = Result<u32, E>>,
    {
        let take = &take;
        let in_turn = |turn: Turn<'a, D>| async move {
            turn.begins().await;
            take(turn).await
        };
        let result = self.round(in_turn).await;
        if result.is_err() {
            self.give_back().await;
        }
        result
    }

    /// Takes all disks or none, with one attempt at each. On the first disk, only the key in `departure` is
    /// fenced. The owner may have another key on each later disk, so `permit` decides for the holder that is
    /// found there. It gets `None` for a shared disk.
    ///
    /// # Errors
    /// The reason why a disk could not be claimed or kept.
    #[expect(clippy::result_large_err, reason = "it is returned once for each attempt to claim")]
    pub async fn take_from(
        &self,
        departure: Option<EvictionProof>,
        permit: impl Fn(Option<Key>) -> Option<EvictionProof>,
    ) -> Result<Epochs, Refused> {
        let departure = &departure;
        let permit = &permit;
        self.take(|turn| async move {
            let result = turn.take_from(departure, permit).await;
            result.map_err(|error| Refused { index: Some(turn.index()), error })
        })
        .await
    }

    /// Parks the disks of an incomplete set.
    pub async fn give_back(&self) {
        join_all(self.disks.iter().map(D::give_back)).await;
    }

    /// Runs `take` for all disks at once. Each must wait for its turn before it claims anything.
    pub(super) async fn round<'a, E, F>(&'a self, take: impl Fn(Turn<'a, D>) -> F) -> Result<Epochs, E>
    where
        E: From<ClaimError>,
        F: Future<Output = Result<u32, E>>,
    {
        let taken = &watch::Sender::new(Vec::new());
        let count = self.disks.len();
        let mut takes = Vec::new();
        for rank in 0..count {
            let attempt = take(Turn { set: self, rank, taken: taken.subscribe() });
            takes.push(async move {
                let epoch = attempt.await?;
                taken.send_modify(|taken| taken.push(epoch));
                // A later disk can keep this node waiting for long, and that is pointless once this one is lost.
                let mut progress = taken.subscribe();
                tokio::select! {
                    biased;
                    _ = progress.wait_for(|taken| taken.len() == count) => Ok(()),
                    () = self.at_rank(rank).lost() => Err(E::from(lost_race())),
                }
            });
        }
        try_join_all(takes).await?;
        self.confirm(count - 1).await?;
        Ok(Epochs(taken.borrow().clone()))
    }

    /// Asks the targets whether this node still has the first `count` disks that it has taken.
    async fn confirm(&self, count: usize) -> Result<(), ClaimError> {
        for rank in 0..count {
            if !self.at_rank(rank).is_still_held().await {
                return Err(lost_race());
            }
        }
        Ok(())
    }

    fn at_rank(&self, rank: usize) -> &D {
        &self.disks[self.order[rank]]
    }
}

impl<'a, D: SetDisk> Turn<'a, D> {
    /// The disk to claim.
    pub fn disk(&self) -> &'a D {
        self.set.at_rank(self.rank)
    }

    /// The disk's position in [`ClaimSet::disks`].
    pub fn index(&self) -> usize {
        self.set.order[self.rank]
    }

    /// Claims the disk if it is free or parked.
    ///
    /// # Errors
    /// As [`Claimed::acquire`].
    pub async fn acquire(&self) -> Result<u32, ClaimError> {
        self.disk().claim(None, self.least_epoch().await).await
    }

    /// Fences a key that was read from the disk during this turn. If this node still has the earlier disks
    /// after that read, the key cannot belong to a node that has replaced it.
    ///
    /// # Errors
    /// As [`Claimed::take_over`], and [`Failure::LostRace`] if an earlier disk is lost.
    pub async fn take_over(&self, departure: EvictionProof) -> Result<u32, ClaimError> {
        self.set.confirm(self.rank).await?;
        self.disk().claim(Some(departure), self.least_epoch().await).await
    }

    async fn take_from(
        &self,
        departure: &Option<EvictionProof>,
        permit: impl Fn(Option<Key>) -> Option<EvictionProof>,
    ) -> Result<u32, ClaimError> {
        if self.rank == 0 {
            return match departure {
                Some(departure) => self.take_over(departure.clone()).await,
                None => self.acquire().await,
            };
        }
        let result = self.acquire().await;
        if let Err(ClaimError::Failed(Failure::Busy { holder })) = result
            && let Some(departure) = permit(holder)
        {
            return self.take_over(departure).await;
        }
        result
    }

    pub(super) const fn rank(&self) -> usize {
        self.rank
    }

    /// Completes when the disks before this one are taken.
    pub(super) async fn begins(&self) {
        drop(self.taken.clone().wait_for(|taken| taken.len() >= self.rank).await);
    }

    /// The epoch that makes this disk's equal to the others'. The first disk looks ahead, and the rest follow it.
    pub(super) async fn least_epoch(&self) -> u32 {
        if let Some(&epoch) = self.taken.borrow().last() {
            return epoch;
        }
        let later = (1..self.set.disks.len()).map(|rank| self.set.at_rank(rank).last_epoch());
        let last = join_all(later).await.into_iter().flatten().max();
        last.map_or(0, |last| last.saturating_add(1)).max(self.set.least_epoch)
    }
}

pub(super) fn lost_race() -> ClaimError {
    Failure::LostRace { now: None }.into()
}
