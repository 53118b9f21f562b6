//! `claim`: like flock(1) for LUNs. A command runs while this node owns them, and accesses them over NBD.

mod acquire;
mod arguments;
mod coordinator;
mod device;
mod exports;
mod guard;
mod maintenance;
mod report;
pub(super) mod status;
mod supervision;
mod watch;

use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

pub(super) use arguments::{Arguments, CLUSTER, cluster, node};

use super::failure::{Exit, Failure};
use super::output;
use super::signals::Signals;
use crate::api::claim_set::SetError;
use crate::cluster::claim;
use crate::cluster::claim::driver::{ClaimError, Claimed};
use acquire::{acquire, unanswered};
use report::Reporter;
use watch::StatusSocket;

/// The time allowed for the logout.
const ENDING: Duration = Duration::from_secs(5);

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    arguments.check_disks()?;
    let reporter = Reporter::new(arguments.connection.json);
    if !arguments.serves() {
        for index in 0..arguments.disks.len() {
            let reporter = reporter.about(arguments.label(index));
            run_task(arguments, index, &reporter).await.map_err(|failure| reporter.label(failure))?;
        }
        return Ok(Exit::Success.into());
    }
    if arguments.command.is_empty() && arguments.socket.is_empty() && arguments.device.is_empty() {
        return Err(Failure::usage(
            "give `-- COMMAND...` to run under the claim, or --socket PATH or --device PATH to hold the claim until SIGINT or SIGTERM",
        ));
    }
    arguments.device.iter().try_for_each(|link| device::check(link))?;
    let mut signals = Signals::listen()?;
    let mut status_socket = arguments.status_socket.as_deref().map(StatusSocket::bind).transpose()?;
    let set = arguments.open(&arguments.disks).await?;
    status_socket.iter_mut().try_for_each(|socket| socket.serve(&set))?;
    let may_release = join_all(set.disks().iter().map(|lun| coordinator::may_release(arguments, lun))).await;
    // Subscribe before the claim is granted, so that its loss cannot be missed.
    let events = set.disks().iter().map(Claimed::claim_events).collect();
    let mut claiming: guard::Claiming<'_> = Box::pin(acquire(arguments, &set, &reporter));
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
            guard::run(arguments, &set, (epoch, claiming), events, &reporter, &mut signals).await
        }
        Some(Err(failure)) => {
            if failure.exit == Exit::Lost {
                // The claim attempt got no response but may still succeed. If it does, give the claim up
                // again.
                drop(timeout(ENDING, guard::leave(arguments, &set, &reporter, &mut signals)).await);
            }
            Err(failure)
        }
        None => {
            drop(claiming);
            let leaving = guard::leave(arguments, &set, &reporter, &mut signals);
            let left = timeout(ENDING, leaving).await;
            let left =
                left.unwrap_or_else(|_| Err(unanswered("interrupted while the target was not responding")));
            let message = "interrupted before the LUN was claimed".into();
            left.and(Err(Failure { exit: Exit::Conflict, message }))
        }
    };
    if result.is_ok() {
        for (lun, may_release) in set.disks().iter().zip(may_release) {
            coordinator::check(lun, may_release).await;
        }
    }
    // Log out with a timeout, because the target may be unresponsive.
    drop(timeout(ENDING, set.close()).await);
    result
}

/// Runs `--status`, `--release` or `--migrate` for one disk.
async fn run_task(arguments: &Arguments, index: usize, reporter: &Reporter) -> Result<(), Failure> {
    if !arguments.status {
        return maintenance::run(arguments, index, reporter).await;
    }
    if let Some(name) = arguments.label(index).filter(|_| !arguments.connection.json) {
        output::line(format_args!("disk {name}:"));
    }
    status::run(&arguments.disks[index].url, &arguments.connection).await
}

impl From<SetError> for Failure {
    fn from(error: SetError) -> Self {
        match error {
            SetError::Claim(error) => error.into(),
            SetError::SameDisk(_) => Self::usage(error.to_string()),
        }
    }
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
