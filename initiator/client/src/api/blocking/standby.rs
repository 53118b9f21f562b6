//! A standby, and the loop of a failover daemon, for blocking programs.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::info;

use super::{Claim, Stop, start_background};
use crate::api::background::Background;
use crate::api::standby::{Rounds, end_round};
use crate::api::{self, Error, Options, Status};

/// A node that is logged in to one or more LUNs and ready to take them over.
///
/// It detects failures as the [asynchronous `Standby`](api::Standby) does. Heartbeats do not depend on the
/// program's threads, so a deadlocked service is replaced only if it [reports its health](Claim::report_healthy).
#[derive(Debug)]
pub struct Standby {
    standby: api::Standby,
    background: Arc<Background>,
}

impl Standby {
    /// Logs in, without claiming the LUNs.
    pub fn open(options: impl Into<Options>) -> Result<Self, Error> {
        let background = start_background()?;
        let standby = background.block_on(options.into().standby())?;
        Ok(Self { standby, background })
    }

    /// The status, which goes on to follow this node's claims. `borrow` returns its current value.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.standby.status()
    }

    /// Waits indefinitely until this node owns all LUNs; see [`wait`](api::Standby::wait).
    pub fn wait(self) -> Result<Claim, Error> {
        let claim = self.background.block_on(self.standby.wait())?;
        Ok(Claim::wrap(claim, self.background))
    }

    /// Runs a failover daemon: waits for the LUNs, calls `serve` on this thread, and stands by again whenever the
    /// claim is lost. When `stop` is requested or `serve` returns, it parks the claim and returns the first error.
    ///
    /// `serve` must return once [`Claim::is_stopping`] is true or its I/O fails. A thread cannot be paused or
    /// dropped as a future can, so it may still run when its successor starts. None of its writes lands then, but
    /// it must check [`Claim::lease`] before it acts as the owner in any other way.
    ///
    /// If `serve` misses a [health report](Claim::report_healthy), or outlasts [`Options::stop_timeout`], the
    /// claim ends as in a crash and a standby takes over. `run` fails once `serve` has returned.
    pub fn run<E: From<Error>>(
        self,
        stop: &Stop,
        mut serve: impl FnMut(Claim) -> Result<(), E>,
    ) -> Result<(), E> {
        let background = self.background;
        let mut rounds = Rounds::new(self.standby);
        loop {
            let claim = background.block_on(async {
                tokio::select! {
                    biased;
                    () = stop.requested() => Ok(None),
                    claim = rounds.next_claim() => claim.map(Some),
                }
            })?;
            let Some(claim) = claim else { return Ok(()) };
            // Dropping the set ends the task, also if `serve` panics.
            let mut stopper = JoinSet::new();
            stopper.spawn_on(pass_on(stop, &claim, rounds.stop_timeout()), background.handle());
            let served = serve(Claim::wrap(claim.clone(), background.clone()));
            drop(stopper);
            if let ControlFlow::Break(result) = background.block_on(end_round(&claim, served)) {
                return result;
            }
        }
    }
}

/// Passes a request to stop on to the service, and ends its claim if it takes longer than `limit`.
fn pass_on(stop: &Stop, claim: &api::Claim, limit: Duration) -> impl Future<Output = ()> + use<> {
    let stop = stop.clone();
    let lifecycle = claim.lifecycle().clone();
    let disk = claim.name().to_owned();
    async move {
        stop.requested().await;
        info!(disk, "stopping the service");
        lifecycle.request_stop();
        sleep(limit).await;
        lifecycle.fail(format!("the service has not finished within {limit:?} of the request to stop"));
    }
}
