//! The task that detects when a claim is lost or given up, and logs what happens to it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use super::lifecycle::Lifecycle;
use super::open_set::OpenSet;
use crate::block::Cause;
use crate::cluster::claim::driver::Claimed;
use crate::cluster::claim::{Event, Lease, Phase};

pub(super) struct Monitor {
    pub(super) set: OpenSet,
    /// The events of each disk, from before its claim.
    pub(super) events: Vec<broadcast::Receiver<Event>>,
    pub(super) path_timeout: Duration,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) end: watch::Sender<Option<Cause>>,
}

impl Monitor {
    /// Waits until this node loses one LUN or gives up all, or its service fails, and sends the cause to `end`.
    /// After a loss or a failure, also closes the sessions, so that heartbeats cannot resume once the application
    /// has stopped its service. The LUNs are not parked, because a successor would then not wait for the lease.
    pub(super) async fn run(self) {
        let Self { set, events, path_timeout, lifecycle, end } = self;
        let losses =
            set.disks().iter().zip(events).map(|(disk, events)| async move {
                loss(disk, events, path_timeout).await.map_or(Ok(()), Err)
            });
        let reason = tokio::select! {
            ended = try_join_all(losses) => ended.err(),
            reason = lifecycle.given_up(set.status()) => Some(reason),
            never = log_lease(&set) => never,
        };
        let Some(reason) = reason else {
            return set_once(&end, Cause::Closed);
        };
        // Closing a claim ends its sessions too, which is no news.
        if end.borrow().is_none() {
            warn!(disk = set.name(), reason, "lost the claim");
        }
        let cause = Cause::ClaimLost(reason);
        set.end_lease();
        set_once(&end, cause.clone());
        join_all(set.disks().iter().map(|disk| disk.lun().fail(cause.clone()))).await;
        set.close().await;
    }
}

pub(super) fn set_once(end: &watch::Sender<Option<Cause>>, cause: Cause) {
    end.send_modify(|end| {
        end.get_or_insert(cause);
    });
}

/// Logs each time that the lease runs out or returns.
async fn log_lease(set: &OpenSet) -> ! {
    let mut status = set.status();
    let mut was_leased = true;
    while status.wait_for(|status| status.leased != was_leased).await.is_ok() {
        was_leased = !was_leased;
        if was_leased {
            info!(disk = set.name(), "the target has confirmed the claim again");
        } else if matches!(*set.lease().borrow(), Lease::Until(_)) {
            warn!(disk = set.name(), "the lease has run out; waiting for the target to confirm the claim");
        }
    }
    std::future::pending().await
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
