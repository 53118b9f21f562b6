//! `claim`: like flock(1) for LUNs. A command runs while this node owns them, and accesses them over NBD.

mod acquire;
mod arguments;
mod coordinator;
mod device;
mod exports;
mod guard;
mod handover;
mod maintenance;
mod report;
pub(super) mod status;
mod supervision;
mod watch;
mod withdrawal;

use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

pub(super) use arguments::{Arguments, CLUSTER, cluster, node};

use super::failure::{Exit, Failure};
use super::output;
use super::signals::Signals;
use crate::api::open_set::{OpenSet, SetError};
use crate::cluster::claim;
use crate::cluster::claim::driver::{ClaimError, Claimed};
use report::Reporter;
use watch::StatusSocket;
use withdrawal::withdraw;

/// The time allowed for the logout.
const ENDING: Duration = Duration::from_secs(5);

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    arguments.check_disks()?;
    let reporter = Reporter::new(arguments.connection.json);
    if !arguments.serves() {
        if arguments.status {
            show_status(arguments, &reporter).await?;
        } else {
            maintenance::run(arguments, &reporter).await?;
        }
        return Ok(Exit::Success.into());
    }
    if arguments.command.is_empty() && arguments.socket.is_empty() && arguments.device.is_empty() {
        return Err(Failure::usage(
            "give `-- COMMAND...` to run under the claim, or --socket PATH or --device PATH to hold the claim until SIGINT or SIGTERM",
        ));
    }
    arguments.device.iter().try_for_each(|link| device::check(link))?;
    let mut signals = Signals::listen_as_supervisor()?;
    let mut status_socket = arguments.status_socket.as_deref().map(StatusSocket::bind).transpose()?;
    let opened = signals.unless_stopped(arguments.open(&arguments.disks)).await;
    let set = opened.ok_or_else(interrupted_login)??;
    status_socket.iter_mut().try_for_each(|socket| socket.serve(&set))?;
    let checks = join_all(set.disks().iter().map(|lun| coordinator::may_release(arguments, lun)));
    let may_release = signals.unless_stopped(checks).await.ok_or_else(interrupted_login)?;
    // Subscribe before the claim is granted, so that its loss cannot be missed.
    let events = set.disks().iter().map(Claimed::claim_events).collect();
    let started = tokio::select! {
        started = acquire::start(arguments, &set, &reporter) => Some(started),
        () = signals.next() => None,
    };
    let result = match started {
        Some(Ok(start)) => guard::run(arguments, &set, start, events, &reporter, &mut signals).await,
        Some(Err(failure)) => {
            if failure.exit == Exit::Lost {
                // The claim attempt got no response but may still succeed. If it does, give the claim up
                // again.
                signals.tidy(timeout(ENDING, guard::flush_and_park(&set, None, &reporter))).await;
            }
            Err(failure)
        }
        None => Err(withdraw(&set, &reporter, &mut signals).await),
    };
    if arguments.early {
        signals.tidy(set.retract()).await;
    }
    if result.is_ok() {
        for (lun, may_release) in set.disks().iter().zip(may_release) {
            signals.tidy(coordinator::check(lun, may_release)).await;
        }
    }
    log_out(&set, &mut signals).await;
    result
}

fn interrupted_login() -> Failure {
    Failure { exit: Exit::Unreachable, message: "interrupted while waiting for the target".into() }
}

/// Logs out with a timeout, because the target may be unresponsive.
async fn log_out(set: &OpenSet, signals: &mut Signals) {
    signals.tidy(timeout(ENDING, set.close())).await;
}

/// Runs `--status`. It changes nothing, so signals keep their default action.
async fn show_status(arguments: &Arguments, reporter: &Reporter) -> Result<(), Failure> {
    for (index, disk) in arguments.disks.iter().enumerate() {
        if let Some(name) = arguments.label(index)
            && !arguments.connection.json
        {
            output::line(format_args!("disk {name}:"));
        }
        let shown = status::run(&disk.url, &arguments.connection).await;
        shown.map_err(|failure| reporter.about(arguments.label(index)).label(failure))?;
    }
    Ok(())
}

impl From<SetError> for Failure {
    fn from(error: SetError) -> Self {
        match error {
            SetError::Claim(error) => error.into(),
            SetError::SameDisk(_) => Self::usage(error.to_string()),
            SetError::Thread(_) => Self::local(error.to_string()),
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
