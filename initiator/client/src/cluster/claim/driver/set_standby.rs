//! Waits for a set of LUNs, and takes it over when its owner's heartbeats have stopped on all of them.
//!
//! An owner that has lost one target stops its heartbeats on the other disks too. So does an owner whose target is
//! restarting, and that must only be a pause. A standby therefore fences a silent key only while it sees for itself
//! that no later disk has a live owner.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::set::{ClaimSet, Turn, lost_race};
use super::standby::Role;
use super::{ClaimError, Claimed, StandbyEvent};
use crate::cluster::claim::{Failure, Phase};

/// The interval at which a standby for several disks checks their sessions.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A standby's role for one disk of a set.
struct InSet<'a> {
    turn: Turn<'a>,
    /// For each rank: whether the last poll of that disk was answered, and showed no live owner.
    unattended: &'a [AtomicBool],
}

impl Role for InSet<'_> {
    async fn begins(&self) {
        self.turn.begins().await;
    }

    fn observed(&self, is_unattended: bool) {
        self.unattended[self.turn.rank()].store(is_unattended, Ordering::Relaxed);
    }

    fn may_fence(&self) -> bool {
        self.unattended[self.turn.rank() + 1..].iter().all(|later| later.load(Ordering::Relaxed))
    }

    async fn least_epoch(&self) -> u32 {
        self.turn.least_epoch().await
    }
}

impl ClaimSet {
    /// Waits until this node has all disks and they are [ready](Self::ready), and returns the epoch. The
    /// heartbeats on all disks are watched at the same time, so a takeover waits only once. `report` gets
    /// the index of the disk that an event is about.
    ///
    /// # Errors
    /// As [`Claimed::stand_by`].
    pub async fn stand_by(
        &self,
        timeout: Duration,
        report: impl Fn(usize, StandbyEvent),
    ) -> Result<u32, ClaimError> {
        loop {
            // A node that cannot reach every target must not keep a disk from one that can.
            let result = tokio::select! {
                result = self.stand_by_once(timeout, &report) => result,
                () = self.disconnected(), if self.disks().len() > 1 => Err(lost_race()),
            };
            match result {
                Ok(epoch) => return Ok(epoch),
                Err(
                    ClaimError::Failed(Failure::LostRace { .. }) | ClaimError::Phase(_) | ClaimError::Lost(_),
                ) => {
                    self.start_over().await?;
                }
                Err(error) => {
                    self.give_back().await;
                    return Err(error);
                }
            }
        }
    }

    /// Waits until the leases of all previous owners have ended; see [`Claimed::ready`].
    ///
    /// # Errors
    /// [`Failure::LostRace`] if a disk is lost first.
    pub async fn ready(&self) -> Result<(), ClaimError> {
        try_join_all(self.disks().iter().map(Claimed::ready)).await.map_err(|_| lost_race())?;
        Ok(())
    }

    async fn stand_by_once(
        &self,
        timeout: Duration,
        report: &impl Fn(usize, StandbyEvent),
    ) -> Result<u32, ClaimError> {
        let unattended: Vec<_> = self.disks().iter().map(|_| AtomicBool::new(false)).collect();
        let unattended = unattended.as_slice();
        let epochs = self
            .round(|turn| async move {
                let disk = turn.disk();
                let index = turn.index();
                disk.stand_by_as(&InSet { turn, unattended }, timeout, |event| report(index, event)).await
            })
            .await?;
        self.ready().await?;
        Ok(epochs.highest())
    }

    /// Waits until this node holds no disk and can reach all. An interrupted attempt may yet win its disk.
    async fn start_over(&self) -> Result<(), ClaimError> {
        loop {
            self.give_back().await;
            sleep(CHECK_INTERVAL).await;
            if self.disks().iter().any(|disk| disk.status().has_changed().is_err()) {
                return Err(ClaimError::Gone);
            }
            let is_idle = self.disks().iter().all(|disk| matches!(disk.phase(), Phase::Idle | Phase::Lost));
            if is_idle && self.is_connected() {
                return Ok(());
            }
        }
    }

    async fn disconnected(&self) {
        while self.is_connected() {
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn is_connected(&self) -> bool {
        self.disks().iter().all(|disk| disk.lun().session().is_some())
    }
}
