//! This node's claim on a LUN, and the task that detects when the claim is lost or given up.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::disk::Backend;
use super::{Disk, Error, ErrorKind, Options, Owner};
use crate::block::{Answer, BlockDevice as _, Cause, Io, IoError, Outcome};
use crate::cluster::claim::driver::{ClaimError, Claimed};
use crate::cluster::claim::{Event, Phase};

/// A LUN that this node owns. It dereferences to a [`Disk`].
///
/// The target enforces the claim: once another node has taken over, no write from this node reaches the disk.
/// Requests wait while the claim is being revalidated, for example after a reconnection, and fail once it is
/// [lost](Self::lost). A lost claim cannot be resumed.
///
/// Clones share the claim. End it with [`park`](Self::park). Dropping it only logs out, and leaves the LUN
/// reserved as a crash would.
#[derive(Clone, Debug)]
pub struct Claim {
    disk: Disk,
    held: Arc<Held>,
    epoch: u32,
}

/// State shared by all clones of a `Claim` and of its `Disk`.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) claimed: Claimed,
    /// Why the claim ended. Set once.
    end: watch::Sender<Option<Cause>>,
    /// The `monitor` task. Dropping this field aborts the task, so that the session can close.
    _monitor: JoinSet<()>,
}

impl Claim {
    /// Claims the LUN exclusively with the default [`Options`], or fails with [`ErrorKind::Busy`].
    pub async fn acquire(url: &str) -> Result<Self, Error> {
        Options::new(url).acquire().await
    }

    /// Awaits `attempt`, a future that claims the LUN and returns the epoch, and builds the `Claim`. Closes
    /// the session of `claimed` if the attempt fails.
    pub(super) async fn establish(
        claimed: &Claimed,
        path_timeout: Duration,
        attempt: impl Future<Output = Result<u32, Error>>,
    ) -> Result<Self, Error> {
        let events = claimed.claim_events();
        let epoch = match attempt.await {
            Ok(epoch) => epoch,
            Err(error) => {
                claimed.close().await;
                return Err(error);
            }
        };
        let end = watch::Sender::new(None);
        let mut tasks = JoinSet::new();
        tasks.spawn(monitor(claimed.observer(), events, path_timeout, end.clone()));
        let held = Arc::new(Held { claimed: claimed.clone(), end, _monitor: tasks });
        Ok(Self { disk: Disk::new(Backend::Claim(held.clone())), held, epoch })
    }

    /// A number that increases with every exclusive claim of the LUN, for use as a fencing token. It is
    /// random for a shared claim.
    #[must_use]
    pub const fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Completes when the claim has ended, even if no I/O is in progress. Cancel safe.
    ///
    /// The error is [`ErrorKind::ClaimLost`] if this node was fenced, or could not confirm its claim within
    /// [`Options::path_timeout`]. It is [`ErrorKind::Closed`] after `park`, `release` or `close`. Drop or
    /// [`close`](Disk::close) the claim before claiming the LUN again.
    pub async fn lost(&self) -> Error {
        match self.held.ended().await {
            cause @ Cause::ClaimLost(_) => Error::new(ErrorKind::ClaimLost, cause),
            cause => Error::new(ErrorKind::Closed, cause),
        }
    }

    /// Flushes, gives up the claim and logs out. The LUN stays reserved for the cluster, and any node of the
    /// cluster can claim it immediately.
    ///
    /// If the flush fails, this node keeps the claim, so that the caller can write the lost data again.
    pub async fn park(&self) -> Result<(), Error> {
        self.leave(self.held.claimed.park()).await
    }

    /// Flushes, removes the reservation and all registrations, and logs out. Any initiator can use the LUN
    /// afterwards.
    ///
    /// Not available for a shared claim. If the flush fails, this node keeps the claim.
    pub async fn release(&self) -> Result<(), Error> {
        self.leave(self.held.claimed.release()).await
    }

    /// Returns the other nodes that have a reservation key registered on the LUN, including crashed nodes.
    /// Under a shared claim, these are the nodes that can write.
    pub async fn peers(&self) -> Result<Vec<Owner>, Error> {
        let keys = self.unless_lost(self.held.claimed.keys()).await?;
        let own = self.held.claimed.status().borrow().key;
        Ok(keys.into_iter().filter(|&key| Some(key) != own).map(Owner).collect())
    }

    /// Removes one of the [`peers`](Self::peers) from a shared claim. When this returns, none of that peer's
    /// writes can reach the disk any more.
    pub async fn fence(&self, peer: Owner) -> Result<(), Error> {
        self.unless_lost(self.held.claimed.fence(peer.departure())).await
    }

    /// Returns the lower-level API of this claim, which provides [locks](crate::cluster::lock::driver),
    /// events, and transfer of the LUN to another node.
    #[must_use]
    pub fn claimed(&self) -> &Claimed {
        &self.held.claimed
    }

    async fn leave(&self, leave: impl Future<Output = Result<(), ClaimError>>) -> Result<(), Error> {
        self.flush().await?;
        self.unless_lost(leave).await?;
        self.close().await;
        Ok(())
    }

    /// Awaits an operation on the claim, but fails once the claim is lost. The operation by itself would wait
    /// indefinitely for an unreachable target.
    async fn unless_lost<T>(
        &self,
        operation: impl Future<Output = Result<T, ClaimError>>,
    ) -> Result<T, Error> {
        if self.held.end.borrow().is_some() {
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
        &self.disk
    }
}

impl Held {
    pub(super) fn submit(&self, io: Io) -> Answer {
        let Some(cause) = self.end.borrow().clone() else { return self.claimed.submit(io) };
        Box::pin(std::future::ready(Err(IoError { request: io.name(), outcome: Outcome::NotDone, cause })))
    }

    pub(super) async fn close(&self) {
        set_once(&self.end, Cause::Closed);
        self.claimed.close().await;
    }

    async fn ended(&self) -> Cause {
        let mut end = self.end.subscribe();
        end.wait_for(Option::is_some).await.ok().and_then(|cause| cause.clone()).unwrap_or(Cause::Closed)
    }
}

fn set_once(end: &watch::Sender<Option<Cause>>, cause: Cause) {
    end.send_modify(|end| {
        end.get_or_insert(cause);
    });
}

/// Waits until this node loses or gives up its claim on the LUN, and sends the cause to `end`. After a loss,
/// also closes the session, so that heartbeats cannot resume once the application has stopped its service.
async fn monitor(
    claimed: Claimed,
    events: broadcast::Receiver<Event>,
    path_timeout: Duration,
    end: watch::Sender<Option<Cause>>,
) {
    let Some(reason) = loss(&claimed, events, path_timeout).await else {
        return set_once(&end, Cause::Closed);
    };
    let cause = Cause::ClaimLost(reason);
    set_once(&end, cause.clone());
    claimed.lun().fail(cause).await;
    claimed.close().await;
}

/// Waits for this node's claim on the LUN to end. Returns the reason if the claim was lost, or `None` if the
/// node gave it up with `park` or `release`.
async fn loss(claimed: &Claimed, mut events: broadcast::Receiver<Event>, limit: Duration) -> Option<String> {
    const NO_SESSION: &str = "the session cannot be re-established";
    let mut status = claimed.status();
    loop {
        let phase = status.borrow_and_update().phase;
        let changed = match phase {
            Phase::Idle => return None,
            Phase::Lost => break,
            Phase::Owned => Ok(status.changed().await),
            _ => timeout(limit, status.changed()).await,
        };
        match changed {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Some(NO_SESSION.into()),
            Err(_) => {
                return Some(format!(
                    "it could not be confirmed for {limit:?}; another node may own the LUN"
                ));
            }
        }
    }
    // Wait for the `Lost` event, which carries the reason and is sent right after the status changes.
    loop {
        match events.recv().await {
            Ok(Event::Lost(loss)) => return Some(loss.to_string()),
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return Some(NO_SESSION.into()),
        }
    }
}
