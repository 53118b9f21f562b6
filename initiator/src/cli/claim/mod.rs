//! `claim`: like flock(1) for a LUN. A command runs while this node owns the LUN, and accesses it over NBD.

mod acquire;
mod arguments;
mod coordinator;
mod device;
mod guard;
mod maintenance;
mod report;
pub(super) mod status;
mod supervision;

use std::process::ExitCode;
use std::time::Duration;

use tokio::time::timeout;

pub(super) use arguments::{Arguments, CLUSTER, cluster, node};

use super::failure::{Exit, Failure};
use super::signals::Signals;
use crate::cluster::claim;
use crate::cluster::claim::driver::ClaimError;
use acquire::{acquire, unanswered};
use report::Reporter;

/// The time allowed for the logout.
const ENDING: Duration = Duration::from_secs(5);

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    if arguments.status {
        return status::run(&arguments.url, &arguments.connection).await.map(|()| Exit::Success.into());
    }
    if !arguments.serves() {
        return maintenance::run(arguments).await.map(|()| Exit::Success.into());
    }
    if arguments.command.is_empty() && arguments.socket.is_none() && arguments.device.is_none() {
        return Err(Failure::usage(
            "give `-- COMMAND...` to run under the claim, or --socket PATH or --device PATH to hold the claim until SIGINT or SIGTERM",
        ));
    }
    arguments.device.as_deref().map_or(Ok(()), device::check)?;
    let mut signals = Signals::listen()?;
    let reporter = Reporter { json: arguments.connection.json };
    let lun = arguments.open().await?;
    let may_release = coordinator::may_release(arguments, &lun).await;
    // Subscribe before the claim is granted, so that its loss cannot be missed.
    let events = lun.claim_events();
    let mut claiming: guard::Claiming<'_> = Box::pin(acquire(arguments, &lun, &reporter));
    let early = async {
        if !arguments.early {
            std::future::pending::<()>().await;
        }
    };
    let claimed = tokio::select! {
        claimed = &mut claiming => Some(claimed.map(Some)),
        () = signals.next() => None,
        () = early => Some(Ok(None)),
    };
    let result = match claimed {
        Some(Ok(epoch)) => {
            let claiming = epoch.is_none().then_some(claiming);
            guard::run(arguments, &lun, (epoch, claiming), events, &reporter, &mut signals).await
        }
        Some(Err(failure)) => {
            if failure.exit == Exit::Lost {
                // The claim attempt got no response but may still succeed. If it does, give the claim up
                // again.
                drop(timeout(ENDING, guard::leave(arguments, &lun, &reporter, &mut signals)).await);
            }
            Err(failure)
        }
        None => {
            drop(claiming);
            let leaving = guard::leave(arguments, &lun, &reporter, &mut signals);
            let left = timeout(ENDING, leaving).await;
            let left =
                left.unwrap_or_else(|_| Err(unanswered("interrupted while the target was not responding")));
            let message = "interrupted before the LUN was claimed".into();
            left.and(Err(Failure { exit: Exit::Conflict, message }))
        }
    };
    if result.is_ok() {
        coordinator::check(&lun, may_release).await;
    }
    // Log out with a timeout, because the target may be unresponsive.
    drop(timeout(ENDING, lun.close()).await);
    result
}

impl From<ClaimError> for Failure {
    fn from(error: ClaimError) -> Self {
        use claim::Failure as F;
        let exit = match error {
            ClaimError::Open(error) => return error.into(),
            ClaimError::Command(error) => return error.into(),
            ClaimError::Failed(F::Busy { .. } | F::Namesake(_) | F::LostRace { .. }) => Exit::Conflict,
            ClaimError::Failed(F::Sessions { .. }) | ClaimError::Gone => Exit::Lost,
            ClaimError::Failed(_) | ClaimError::Layout(_) | ClaimError::NotParked(_) => Exit::Device,
            ClaimError::Lost(_) => Exit::ClaimLost,
            ClaimError::Phase(_) => Exit::Failure,
        };
        Self { exit, message: error.to_string() }
    }
}
