//! Waiting to take over disks, and the loop of a failover daemon.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::error::require_runtime;
use super::open_set::OpenSet;
use super::{Claim, Error, ErrorKind, Options, Owner, Status};
use crate::cluster::claim::driver::{Claimed, StandbyEvent};

/// A node that is logged in to one or more LUNs and ready to take them over.
///
/// Failures are detected through the LUNs alone: the owner sends heartbeats to the target, and standbys watch
/// them. Heartbeats run on the owner's tokio runtime, so they stop when its process dies, freezes or loses
/// the target. A single task that hangs stops them only if it has [reported its health](Claim::report_healthy).
/// Mistaking a live owner for dead cannot damage data, because the old owner is fenced before the new one starts.
#[derive(Debug)]
pub struct Standby {
    pub(super) set: OpenSet,
    pub(super) options: Options,
    pub(super) status: watch::Sender<Status>,
}

impl Standby {
    /// Logs in with the default [`Options`], without claiming the LUN.
    pub async fn open(url: &str) -> Result<Self, Error> {
        Options::new(url).standby().await
    }

    /// The current status and its changes. The receiver goes on to follow the claim that [`wait`](Self::wait)
    /// returns, or every round of [`run`](Self::run).
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Waits indefinitely until this node owns all LUNs, and the previous owner's [lease](Claim::lease) has
    /// ended. The returned claim sends heartbeats.
    ///
    /// A LUN is claimed immediately if it is unreserved or its last owner gave it up with `Claim::park`. An
    /// owner is fenced when its heartbeats have stopped for [`Options::standby_timeout`]. An owner that does
    /// not send heartbeats, or belongs to another cluster, is never fenced.
    ///
    /// Dropping the future logs out. If that interrupts a takeover, the LUNs stay reserved until the next
    /// standby takes them.
    pub async fn wait(self) -> Result<Claim, Error> {
        require_runtime()?;
        let attempt = async {
            let standing_by = self.set.stand_by(self.options.standby_timeout, |index, event| {
                log_event(self.set.name_of(index), &self.set.disks()[index], event);
            });
            Ok(standing_by.await?)
        };
        Claim::establish(&self.set, self.options.claim_path_timeout(true), attempt).await
    }

    /// Runs a failover daemon: waits for the LUNs, calls `serve`, and stands by again whenever the claim is
    /// lost. When `stop` completes or `serve` returns, it parks the claim and returns the first error.
    ///
    /// The future of `serve` is polled only while the [lease](Claim::lease) is valid, and is dropped when the
    /// claim ends, so it never runs beside its successor. Tasks that it spawns must check the lease
    /// themselves. To give way to another node and stand by again, `serve` can park the claim.
    ///
    /// When `stop` completes, so does [`Claim::stopping`]. A service that watches for that has
    /// [`Options::stop_timeout`] to finish its work and return, or else `run` fails with
    /// [`ErrorKind::TimedOut`]. Any other service is dropped at once.
    ///
    /// If the service misses a [health report](Claim::report_healthy), `run` fails with
    /// [`ErrorKind::ClaimLost`]. It does not stand by again, because the deadlock may well outlast the service.
    pub async fn run<F, E>(self, stop: impl Future, mut serve: impl FnMut(Claim) -> F) -> Result<(), E>
    where
        F: Future<Output = Result<(), E>>,
        E: From<Error>,
    {
        let mut stop = pin!(stop);
        let mut rounds = Rounds::new(self);
        loop {
            let claim = tokio::select! {
                biased;
                _ = &mut stop => return Ok(()),
                claim = rounds.next_claim() => claim?,
            };
            let stopped = async {
                stop.as_mut().await;
                let_finish(&claim, rounds.stop_timeout()).await
            };
            let served = tokio::select! {
                biased;
                _ = claim.lost() => Ok(()),
                finished = stopped => finished.map_err(E::from),
                served = while_leased(&claim, async { serve(claim.clone()).await }) => served,
            };
            if let ControlFlow::Break(result) = rounds.end(&claim, served).await {
                return result;
            }
        }
    }
}

/// The claims of a failover daemon, one after the other. The blocking API uses them too.
pub(super) struct Rounds {
    first: Option<Standby>,
    options: Options,
    status: watch::Sender<Status>,
    /// The service has given up the last claim by itself.
    gives_way: bool,
}

impl Rounds {
    pub(super) fn new(standby: Standby) -> Self {
        let options = standby.options.clone().wait_for_target(Duration::MAX);
        let status = standby.status.clone();
        Self { first: Some(standby), options, status, gives_way: false }
    }

    pub(super) async fn next_claim(&mut self) -> Result<Claim, Error> {
        if self.gives_way {
            // Other standbys notice a parked disk within a fraction of this time. This node would beat them.
            sleep(self.options.standby_timeout.max(Claimed::STANDBY_TIMEOUT)).await;
        }
        let standby = match self.first.take() {
            Some(standby) => standby,
            None => self.options.standby_with(self.status.clone()).await?,
        };
        standby.wait().await
    }

    pub(super) const fn stop_timeout(&self) -> Duration {
        self.options.stop_timeout
    }

    /// Gives up the claim of a service that has ended with `served`. Breaks with the daemon's result, or continues
    /// if the daemon is to stand by again.
    pub(super) async fn end<E: From<Error>>(
        &mut self,
        claim: &Claim,
        served: Result<(), E>,
    ) -> ControlFlow<Result<(), E>> {
        let had_ended = claim.has_ended();
        let left = if had_ended { Err(claim.lost().await) } else { claim.park().await };
        claim.close().await;
        let Err(error) = left else {
            return ControlFlow::Break(served);
        };
        let is_last = claim.lifecycle().is_stop_requested() || claim.lifecycle().has_failed();
        // A request of the service can fail from the loss of the claim before `lost` reports it.
        let is_replaced = error.kind() == ErrorKind::ClaimLost && served.is_err();
        self.gives_way = had_ended && error.kind() == ErrorKind::Closed;
        if (had_ended || is_replaced) && !is_last {
            return ControlFlow::Continue(());
        }
        ControlFlow::Break(if self.gives_way { served } else { served.and(Err(error.into())) })
    }
}

/// Asks the service to stop, and waits for as long as it may go on. Fails if it watches for that and has not returned.
async fn let_finish(claim: &Claim, limit: Duration) -> Result<(), Error> {
    request_stop(claim);
    if !claim.lifecycle().is_stop_heeded() {
        return Ok(());
    }
    sleep(limit).await;
    warn!(disk = claim.name(), "the service has not finished within {limit:?}, so it is dropped");
    Err(overdue(limit))
}

pub(super) fn request_stop(claim: &Claim) {
    info!(disk = claim.name(), "stopping the service");
    claim.lifecycle().request_stop();
}

/// The error of a daemon whose service should have returned within `limit`.
pub(super) fn overdue(limit: Duration) -> Error {
    Error::new(ErrorKind::TimedOut, format!("the service has not finished within {limit:?}"))
}

fn log_event(disk: &str, claimed: &Claimed, event: StandbyEvent) {
    match event {
        StandbyEvent::Waiting { holder, replaceable } => {
            let owner = holder.map_or(Owner::ALL, Owner).on(claimed);
            if replaceable {
                info!(disk, %owner, "standing by");
            } else {
                let reason = "it sends no heartbeats or belongs to another cluster";
                warn!(disk, %owner, reason, "standing by, but this owner is not replaced if it fails");
            }
        }
        StandbyEvent::TakingOver { owner } => {
            info!(disk, owner = %Owner(owner).on(claimed), reason = "its heartbeats have stopped", "taking over");
        }
    }
}

/// Polls `future` only while the claim's lease is valid.
async fn while_leased<F: Future>(claim: &Claim, future: F) -> F::Output {
    let mut future = pin!(future);
    let mut lease = claim.lease_changes();
    loop {
        // The channel is open for as long as `claim` exists.
        drop(lease.wait_for(|lease| lease.is_valid()).await);
        // Read the clock at each poll. In a process that was paused, a timer may fire too late.
        let polled = poll_fn(|context| match claim.lease().is_valid() {
            true => future.as_mut().poll(context).map(Some),
            false => Poll::Ready(None),
        });
        if let Some(output) = polled.await {
            return output;
        }
    }
}
