//! This node's claim on one or more LUNs.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::info;

use super::disk::Backend;
use super::error::require_runtime;
use super::lifecycle::Lifecycle;
use super::monitor::{Monitor, set_once};
use super::open_set::OpenSet;
use super::{Disk, Error, ErrorKind, Options, Owner, Status};
use crate::block::{Answer, BlockDevice as _, Cause, Io, IoError, Outcome};
use crate::cluster::claim::driver::{ClaimError, Claimed, Successors};
use crate::cluster::claim::{Lease, NodeId, Phase};
use crate::cluster::keys::same_claim;

/// One or more LUNs that this node owns. It dereferences to the first of its [`disks`](Self::disks).
///
/// The target enforces the claim: once another node has taken over, no write from this node reaches the disk.
/// Requests wait while the claim is being revalidated, for example after a reconnection, and fail once it is
/// [lost](Self::lost). The loss of one LUN ends the claim for all, and a lost claim cannot be resumed.
///
/// Clones share the claim. End it with [`park`](Self::park). Dropping it only logs out, and leaves the LUNs
/// reserved as a crash would.
#[derive(Clone, Debug)]
pub struct Claim {
    disks: Vec<Disk>,
    held: Arc<Held>,
    epoch: u32,
}

/// State shared by all clones of a `Claim` and of its disks.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) set: OpenSet,
    /// Why the claim ended. Set once.
    end: watch::Sender<Option<Cause>>,
    lifecycle: Arc<Lifecycle>,
    /// The [`Monitor`]'s task. Dropping this field aborts the task, so that the session can close.
    _monitor: JoinSet<()>,
}

impl Claim {
    /// Claims the LUN exclusively with the default [`Options`], or fails with [`ErrorKind::Busy`].
    pub async fn acquire(url: &str) -> Result<Self, Error> {
        Options::new(url).acquire().await
    }

    /// Awaits `attempt`, a future that claims the LUNs and returns the epoch, and builds the `Claim`. Closes
    /// `set` if the attempt fails.
    pub(super) async fn establish(
        set: &OpenSet,
        path_timeout: Duration,
        attempt: impl Future<Output = Result<u32, Error>>,
    ) -> Result<Self, Error> {
        let events = set.disks().iter().map(Claimed::claim_events).collect();
        let epoch = match attempt.await {
            Ok(epoch) => epoch,
            Err(error) => {
                set.close().await;
                return Err(error);
            }
        };
        let end = watch::Sender::new(None);
        info!(disk = set.name(), epoch, "claimed the disk");
        let lifecycle = Arc::new(Lifecycle::default());
        let monitor = Monitor {
            set: set.observer(),
            events,
            path_timeout,
            lifecycle: lifecycle.clone(),
            end: end.clone(),
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(monitor.run());
        let held = Arc::new(Held { set: set.clone(), end, lifecycle, _monitor: tasks });
        let disks = (0..set.disks().len()).map(|index| Disk::new(Backend::Claim(held.clone(), index)));
        Ok(Self { disks: disks.collect(), held, epoch })
    }

    /// The disks, in the order in which they were given to [`Options::new`] and [`Options::disk`].
    #[must_use]
    pub fn disks(&self) -> &[Disk] {
        &self.disks
    }

    /// The current status and its changes.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.held.set.status()
    }

    /// How long no successor can start. Check it before acting as the owner without the disks, for example
    /// before answering from memory. [`Standby::run`](super::Standby::run) does so by itself.
    ///
    /// The lease lasts for 90% of [`Options::standby_timeout`] from the last time that every target confirmed
    /// the claim, but ends early if this node parks it. So call this each time, and do not keep the result. One that
    /// has run out becomes valid again if the claim survives the outage.
    #[must_use]
    pub fn lease(&self) -> Lease {
        *self.lease_changes().borrow()
    }

    pub(super) fn lease_changes(&self) -> watch::Receiver<Lease> {
        self.held.set.lease()
    }

    /// A number that increases with every exclusive claim of the LUNs, for use as a fencing token. It is
    /// random for a shared claim.
    #[must_use]
    pub const fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Completes when the claim has ended, even if no I/O is in progress. Cancel safe.
    ///
    /// The error is [`ErrorKind::ClaimLost`] if this node was fenced, or could not confirm its claim within
    /// [`Options::path_timeout`], or missed a [report](Self::report_healthy). It is [`ErrorKind::Closed`] after `park`, `hand_over`, `release` or `close`. Drop or
    /// [`close`](Disk::close) the claim before claiming the LUN again.
    pub async fn lost(&self) -> Error {
        match self.held.ended().await {
            cause @ Cause::ClaimLost(_) => Error::new(ErrorKind::ClaimLost, cause),
            cause => Error::new(ErrorKind::Closed, cause),
        }
    }

    /// Completes when the service should finish: [`Standby::run`](super::Standby::run) is shutting down, or the
    /// claim has ended. Cancel safe.
    ///
    /// A service that has called this or [`is_stopping`](Self::is_stopping) keeps the claim at shutdown until it
    /// returns, for at most [`Options::stop_timeout`].
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.held.lifecycle.heed_stop();
        // The future has no reference to the sessions, so it does not keep a dropped claim alive.
        let lifecycle = self.held.lifecycle.clone();
        let mut end = self.held.end.subscribe();
        async move {
            tokio::select! {
                () = lifecycle.stop_requested() => {}
                _ = end.wait_for(Option::is_some) => {}
            }
        }
    }

    /// Whether [`stopping`](Self::stopping) would complete now.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.held.lifecycle.heed_stop();
        self.held.lifecycle.is_stop_requested() || self.has_ended()
    }

    /// Reports that the service works, and promises the next report within `next_within`.
    ///
    /// If that report does not come, the claim is [lost](Self::lost) and its heartbeats stop, so that a standby
    /// replaces a deadlocked service. The time begins again after an outage of the target, and does not count at
    /// shutdown. A service that never reports is not watched.
    pub fn report_healthy(&self, next_within: Duration) {
        self.held.lifecycle.report_healthy(next_within);
    }

    pub(super) fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.held.lifecycle
    }

    /// Whether the claim has ended, or its monitor is about to end it.
    pub(super) fn has_ended(&self) -> bool {
        self.held.end.borrow().is_some() || self.held.lifecycle.is_given_up()
    }

    /// The disks' name in the log.
    pub(super) fn name(&self) -> &str {
        self.held.set.name()
    }

    /// Flushes, gives up the claim and logs out. The LUNs stay reserved for the cluster, and any node of the
    /// cluster can claim them immediately.
    ///
    /// If the flush fails, this node keeps the claim, so that the caller can write the lost data again.
    pub async fn park(&self) -> Result<(), Error> {
        self.leave("parked", self.held.set.park()).await
    }

    /// Waits until another node has asked to [succeed](Options::succeed) this one, lets it read the disks, and
    /// returns its node number. Any other initiator can then read them too, until the claim ends. Cancel safe.
    pub async fn successor(&self) -> Result<u16, Error> {
        let mut successors = Successors::new(&self.held.set);
        self.unless_lost(async { Ok(successors.admitted().await.number()) }).await
    }

    /// Like [`park`](Self::park), but leaves the LUNs to the [`successor`](Self::successor) with this node number. No
    /// standby comes between the two. Stop acting as the owner first, because the successor starts at once.
    ///
    /// Fails with [`ErrorKind::Unreachable`] if the successor has not claimed the LUNs within five seconds. They
    /// are then parked.
    pub async fn hand_over(&self, node: u16) -> Result<(), Error> {
        let successor = NodeId::new(node)
            .ok_or_else(|| Error::invalid(format!("node number {node} is above {}", NodeId::MAX)))?;
        let mut is_taken = false;
        self.leave("handed over", async {
            self.held.set.hand_over(successor).await?;
            is_taken = self.held.set.see_taken().await;
            Ok(())
        })
        .await?;
        if is_taken {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Unreachable,
            format!("node {node} has not claimed the LUN, so it was parked"),
        ))
    }

    /// Flushes, removes the reservation and all registrations, and logs out. Any initiator can use the LUN
    /// afterwards.
    ///
    /// Not available for a shared claim. If the flush fails, this node keeps the claim.
    pub async fn release(&self) -> Result<(), Error> {
        let releases = join_all(self.held.set.disks().iter().map(Claimed::release));
        self.leave("released", async { releases.await.into_iter().collect() }).await
    }

    /// Returns the other nodes that have a reservation key registered on the LUN, including crashed nodes.
    /// Under a shared claim, these are the nodes that can write.
    pub async fn peers(&self) -> Result<Vec<Owner>, Error> {
        let mut peers: Vec<Owner> = Vec::new();
        for disk in self.held.set.disks() {
            let keys = self.unless_lost(disk.keys()).await?;
            let own = disk.status().borrow().key;
            for key in keys {
                if Some(key) != own && !peers.iter().any(|peer| same_claim(peer.0, key)) {
                    peers.push(Owner(key));
                }
            }
        }
        Ok(peers)
    }

    /// Removes one of the [`peers`](Self::peers) from a shared claim. When this returns, none of that peer's
    /// writes can reach the disk any more.
    pub async fn fence(&self, peer: Owner) -> Result<(), Error> {
        let fences = self.held.set.disks().iter().map(|disk| disk.fence(peer.departure()));
        self.unless_lost(try_join_all(fences)).await.map(drop)
    }

    /// Returns the lower-level API of the first disk, which provides [locks](crate::cluster::lock::driver) and
    /// events.
    #[must_use]
    pub fn claimed(&self) -> &Claimed {
        self.held.set.first()
    }

    /// Flushes, and gives up the claim with `leave`. `done` is the log's word for that.
    async fn leave(
        &self,
        done: &str,
        leave: impl Future<Output = Result<(), ClaimError>>,
    ) -> Result<(), Error> {
        require_runtime()?;
        // Complete every flush, because one that is dropped could take a report of lost writes with it.
        join_all(self.disks.iter().map(Disk::flush)).await.into_iter().collect::<Result<(), _>>()?;
        let left = self.unless_lost(leave).await;
        if left.is_ok() {
            info!(disk = self.name(), "{done} the disk");
        }
        // A claim that has given up only some of its disks cannot go on either.
        if left.is_ok() || self.held.set.disks().iter().any(|disk| disk.phase() == Phase::Idle) {
            self.close().await;
        }
        left
    }

    /// Awaits an operation on the claim, but fails once the claim is lost. The operation by itself would wait
    /// indefinitely for an unreachable target.
    async fn unless_lost<T>(
        &self,
        operation: impl Future<Output = Result<T, ClaimError>>,
    ) -> Result<T, Error> {
        require_runtime()?;
        if self.has_ended() {
            return Err(self.lost().await);
        }
        tokio::select! {
            biased;
            cause @ Cause::ClaimLost(_) = self.held.ended() => Err(Error::new(ErrorKind::ClaimLost, cause)),
            result = operation => Ok(result?),
        }
    }
}

impl Deref for Claim {
    type Target = Disk;

    fn deref(&self) -> &Disk {
        &self.disks[0]
    }
}

impl Held {
    pub(super) fn submit(&self, index: usize, io: Io) -> Answer {
        let Some(cause) = self.end.borrow().clone() else { return self.set.disks()[index].submit(io) };
        Box::pin(std::future::ready(Err(IoError { request: io.name(), outcome: Outcome::NotDone, cause })))
    }

    pub(super) fn give_up(&self, reason: String) {
        self.lifecycle.give_up(reason);
    }

    pub(super) async fn close(&self) {
        set_once(&self.end, Cause::Closed);
        self.set.close().await;
    }

    async fn ended(&self) -> Cause {
        let mut end = self.end.subscribe();
        end.wait_for(Option::is_some).await.ok().and_then(|cause| cause.clone()).unwrap_or(Cause::Closed)
    }
}
