//! Waiting to take over disks, and the loop of a failover daemon.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;

use super::open_set::OpenSet;
use super::{Claim, Error, ErrorKind, Options, Status};

/// A node that is logged in to one or more LUNs and ready to take them over.
///
/// Failures are detected through the LUNs alone: the owner sends heartbeats to the target, and standbys watch
/// them. Heartbeats run on the owner's tokio runtime, so they stop when its process dies, freezes or loses
/// the target, but not when a single task hangs. Mistaking a live owner for dead cannot damage data, because
/// the old owner is fenced before the new one starts.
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
        let attempt = async { Ok(self.set.stand_by(self.options.standby_timeout, |_, _| {}).await?) };
        Claim::establish(&self.set, self.options.claim_path_timeout(true), attempt).await
    }

    /// Runs a failover daemon: waits for the LUNs, calls `serve`, and stands by again whenever the claim is
    /// lost. When `stop` completes or `serve` returns, it parks the claim and returns the first error.
    ///
    /// The future of `serve` is polled only while the [lease](Claim::lease) is valid, and is dropped when the
    /// claim ends, so it never runs beside its successor. Tasks that it spawns must check the lease
    /// themselves. To give way to another node and stand by again, `serve` can park the claim.
    pub async fn run<F, E>(self, stop: impl Future, mut serve: impl FnMut(Claim) -> F) -> Result<(), E>
    where
        F: Future<Output = Result<(), E>>,
        E: From<Error>,
    {
        let mut stop = pin!(stop);
        let options = self.options.clone().wait_for_target(Duration::MAX);
        let status = self.status.clone();
        let mut first = Some(self);
        loop {
            let claiming = async {
                match first.take() {
                    Some(standby) => standby.wait().await,
                    None => options.standby_with(status.clone()).await?.wait().await,
                }
            };
            let claim = tokio::select! {
                biased;
                _ = &mut stop => return Ok(()),
                claim = claiming => claim?,
            };
            let served = tokio::select! {
                biased;
                _ = claim.lost() => None,
                _ = &mut stop => Some(Ok(())),
                served = while_leased(&claim, async { serve(claim.clone()).await }) => Some(served),
            };
            let Some(served) = served else {
                claim.close().await;
                continue;
            };
            let parked = claim.park().await;
            claim.close().await;
            // A request can fail from the loss of the claim before `lost` reports it.
            let is_lost = parked.as_ref().is_err_and(|error| error.kind() == ErrorKind::ClaimLost);
            if served.is_ok() || !is_lost {
                return served.and(parked.map_err(E::from));
            }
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
