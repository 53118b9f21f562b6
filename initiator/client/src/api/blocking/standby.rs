//! A standby, and the loop of a failover daemon, for blocking programs.

use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use super::{Claim, Stop, start_background, thread_error};
use crate::api::background::Background;
use crate::api::standby::{Rounds, overdue, request_stop};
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

    /// Runs a failover daemon: waits for the LUNs, calls `serve`, and stands by again whenever the claim is lost.
    /// When `stop` is requested or `serve` returns, it parks the claim and returns the first error.
    ///
    /// `serve` must return once [`Claim::is_stopping`] is true or its I/O fails. A thread cannot be paused or
    /// dropped as a future can, so it may still run when its successor starts. None of its writes lands then, but
    /// it must check [`Claim::lease`] before it acts as the owner in any other way.
    ///
    /// `serve` runs on a thread of its own, so that `run` can return without it. That happens, with an error, if
    /// it misses a [health report](Claim::report_healthy), or does not return within [`Options::stop_timeout`]
    /// when it should. The claim then ends as in a crash, and a standby takes over.
    pub fn run<E, S>(self, stop: &Stop, mut serve: S) -> Result<(), E>
    where
        S: FnMut(Claim) -> Result<(), E> + Send + 'static,
        E: From<Error> + Send + 'static,
    {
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
            let (running, returned) = oneshot::channel::<()>();
            let own_claim = Claim::wrap(claim.clone(), background.clone());
            let service = thread::Builder::new().name("service".into()).spawn(move || {
                let _running = running;
                let served = serve(own_claim);
                (serve, served)
            });
            let service = service.map_err(thread_error)?;
            // The service's own calls are faster if they run the runtime themselves.
            background.wait_for(async {
                tokio::select! {
                    _ = returned => Ok(()),
                    error = hung(stop, &claim, rounds.stop_timeout()) => Err(error),
                }
            })?;
            let (returned_serve, served) = service.join().unwrap_or_else(|panic| resume_unwind(panic));
            serve = returned_serve;
            if let ControlFlow::Break(result) = background.block_on(rounds.end(&claim, served)) {
                return result;
            }
        }
    }
}

/// Passes a request to stop on to the service. Completes, after the claim has ended, if the service must be
/// considered hung.
async fn hung(stop: &Stop, claim: &api::Claim, limit: Duration) -> Error {
    tokio::select! {
        () = stop.requested() => request_stop(claim),
        error = claim.lost() => if claim.lifecycle().has_failed() {
            return error;
        },
    }
    sleep(limit).await;
    let error = overdue(limit);
    claim.lifecycle().fail(error.to_string());
    claim.lost().await;
    error
}
