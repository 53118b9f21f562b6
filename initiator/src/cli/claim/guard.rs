//! Serves the LUN, and stops the command when the claim is lost.

use std::pin::{Pin, pin};
use std::process::ExitCode;
use std::sync::Arc;

use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::super::failure::{Exit, Failure};
use super::super::job::{Job, Outcome, lost_before_start, unconfirmed, unconfirmed_before_start};
use super::super::place::{Place, exit_code};
use super::super::signals::Signals;
use super::device::Device;
use super::report::Reporter;
use super::{Arguments, ENDING, supervision};
use crate::block::{BlockDevice as _, Cause, Event as DeviceEvent, Io, IoError};
use crate::cluster::claim::driver::Claimed;
use crate::cluster::claim::{Event, Phase};
use crate::nbd::{Export, Server};
use crate::tasks;

/// A claim attempt that is still in progress when COMMAND starts (`--early`).
pub(super) type Claiming<'a> = Pin<Box<dyn Future<Output = Result<u32, Failure>> + Send + 'a>>;

/// Exports the LUN over NBD and runs COMMAND. Then gives up (parks) the claim: the LUN stays reserved, but
/// another node may claim it.
pub(super) async fn run(
    arguments: &Arguments,
    lun: &Claimed,
    (epoch, claiming): (Option<u32>, Option<Claiming<'_>>),
    events: Receiver<Event>,
    reporter: &Reporter,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    let ready = if epoch.is_some() { ready(arguments, lun, signals).await } else { Ok(()) };
    let (place, server) = match ready.and_then(|()| export(arguments, lun)) {
        Ok(exported) => exported,
        Err(failure) if matches!(failure.exit, Exit::ClaimLost | Exit::Unreachable) => return Err(failure),
        Err(failure) => return leave(arguments, lun, reporter, signals).await.and(Err(failure)),
    };
    let (end, writes_lost) = (server.end(), server.writes_lost());
    let serving = tasks::spawn(server.run());

    let own = || lun.status().borrow().key.unwrap_or_default();
    let mut variables = place.variables("");
    if let Some(epoch) = epoch {
        variables.push(("LUNKEEP_EPOCH", epoch.to_string().into()));
        variables.push(("LUNKEEP_KEY", own().to_string().into()));
    }
    let attached = match &arguments.device {
        Some(link) => Device::attach(link, &place.path, arguments.patience().as_secs()).await.map(Some),
        None => Ok(None),
    };
    let (mut device, attached) = match attached {
        Ok(device) => (device, Ok(())),
        Err(failure) => (None, Err(failure)),
    };
    let link = device.as_ref().map(|device| device.link().to_owned());
    variables.extend(link.clone().map(|link| ("LUNKEEP_DEVICE", link.into())));
    let job = async {
        attached?;
        let limits = supervision::limits(arguments, lun);
        Job::start(&arguments.command, variables, arguments.supervision.job, limits).await
    }
    .await;
    let granted = |epoch| {
        let socket = place.path.display().to_string();
        reporter.claimed(
            epoch,
            own(),
            (&socket, &place.uri("")),
            link.as_deref(),
            arguments.command.is_empty(),
        );
    };
    let mut result = match job {
        Ok(job) => {
            epoch.into_iter().for_each(granted);
            let device = device.as_mut();
            let disk = Disk { arguments, lun, reporter, events, claiming, device, writes_lost: &writes_lost };
            disk.supervise(job, signals, granted).await
        }
        Err(failure) => Err(failure),
    };
    if matches!(&result, Err(failure) if failure.exit == Exit::Lost) {
        // Return without giving up the claim, because some of COMMAND's processes have not exited.
        return result.map(ExitCode::from);
    }
    if let Some(device) = &mut device {
        let detached = tokio::select! {
            detached = device.detach() => detached,
            () = signals.second() => return Err(second_signal_error()),
        };
        result = result.and_then(|code| detached.map(|()| code));
    }
    end.cancel();
    let lost = matches!(&result, Err(failure) if failure.exit == Exit::ClaimLost);
    let served = tokio::select! {
        served = serving => served,
        () = signals.second() => if lost { Ok(Ok(())) } else { return Err(second_signal_error()) },
    };
    if writes_lost.is_cancelled() {
        // Report the lost writes, unless `result` already reports the end of the claim. The loss may have
        // gone undetected until the block device's final flush.
        let failure = if lost { result.err() } else { None };
        let failure = failure.unwrap_or_else(|| lost_writes(reporter, ""));
        // Give up the claim, so that any node can claim the LUN and run crash recovery on its data.
        drop(timeout(ENDING, lun.park()).await);
        return Err(failure);
    }
    if !lost {
        leave(arguments, lun, reporter, signals).await?;
    }
    exit_code(result?, served)
}

/// Waits until the previous owner's lease has ended.
async fn ready(arguments: &Arguments, lun: &Claimed, signals: &mut Signals) -> Result<(), Failure> {
    tokio::select! {
        biased;
        ready = lun.ready() => ready.map_err(|_| lost_before_start()),
        () = unconfirmed(lun, arguments.patience()) => Err(unconfirmed_before_start()),
        () = signals.next() => {
            let message = "interrupted while waiting for the previous owner's lease".into();
            Err(Failure { exit: Exit::Conflict, message })
        }
    }
}

fn export(arguments: &Arguments, lun: &Claimed) -> Result<(Place, Server), Failure> {
    let (place, socket) = Place::bind(arguments.socket.as_deref())?;
    let geometry = lun.geometry();
    let export = Export {
        name: String::new(),
        description: format!("{} at {}", geometry.identity, arguments.url.portal),
        read_only: geometry.read_only,
        device: Arc::new(lun.clone()),
    };
    Ok((place, Server::new(socket, export)?))
}

/// Builds the error for a failure to park (give up) the claim, which leaves the LUN reserved for this node.
fn still_reserved_error(why: &str) -> Failure {
    let message =
        format!("{why}; unflushed writes may be lost, and the LUN stays reserved for this node's next claim");
    Failure { exit: Exit::Lost, message }
}

/// Reports that the claim was lost between COMMAND's exit and the final flush, and returns the error.
fn unflushed(reporter: &Reporter) -> Failure {
    let message = "the claim was lost before the final flush; the last writes may be missing";
    reporter.lost(message);
    Failure { exit: Exit::ClaimLost, message: message.into() }
}

/// Reports lost writes that could not be replayed. `stopped` is appended to the message's first sentence.
fn lost_writes(reporter: &Reporter, stopped: &str) -> Failure {
    reporter.writes_lost();
    let message = format!(
        "the target may have lost unflushed writes, so the claim has ended{stopped}. The disk is as after a power \
         failure; claim it again to recover"
    );
    Failure { exit: Exit::ClaimLost, message }
}

fn second_signal_error() -> Failure {
    still_reserved_error("interrupted by a second signal")
}

/// If this node holds the claim, flushes the LUN and gives up (parks) the claim. First waits for any claim
/// attempt in progress to finish.
pub(super) async fn leave(
    arguments: &Arguments,
    lun: &Claimed,
    reporter: &Reporter,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let leaves = async {
        let mut status = lun.status();
        let phase =
            status.wait_for(|status| status.phase != Phase::Claiming).await.map(|status| status.phase);
        let left = if phase.is_ok_and(|phase| matches!(phase, Phase::Owned | Phase::Verifying)) {
            // Flush before parking, to detect writes that were lost in a target restart.
            let flushed = lun.submit(Io::Flush).await;
            let parked = lun.park().await;
            let failure = |error: IoError| match error.cause {
                Cause::CacheLost => lost_writes(reporter, ""),
                _ => error.into(),
            };
            flushed.map_err(failure).and(parked.map_err(Failure::from)).map(|()| reporter.left())
        } else {
            Ok(())
        };
        // Check the phase again, because a lost claim may be detected only after COMMAND has exited.
        if lun.status().borrow().phase == Phase::Lost { Err(unflushed(reporter)) } else { left }
    };
    tokio::select! {
        left = timeout(arguments.patience(), leaves) => match left {
            Ok(left) => left?,
            Err(_) => return Err(still_reserved_error("the target could not be reached to park the LUN")),
        },
        () = signals.second() => return Err(second_signal_error()),
    }
    Ok(())
}

/// Why the disk became unusable while COMMAND ran.
enum End {
    /// The claim is lost, or another node may have taken it.
    Lost(String),
    /// COMMAND's supervisor process timed out waiting for a keepalive from this process. The claim on the LUN
    /// may still be valid.
    Expired(String),
    /// The target has lost writes that could not be replayed.
    WritesLost,
    /// The block device has failed.
    Device(Failure),
}

/// Watches the claim and its block device.
struct Disk<'a> {
    arguments: &'a Arguments,
    lun: &'a Claimed,
    reporter: &'a Reporter,
    events: Receiver<Event>,
    claiming: Option<Claiming<'a>>,
    device: Option<&'a mut Device>,
    writes_lost: &'a CancellationToken,
}

impl Disk<'_> {
    /// Runs until COMMAND and its descendants have exited, and stops them if the disk becomes unusable first.
    async fn supervise(
        mut self,
        mut job: Job,
        signals: &mut Signals,
        granted: impl Fn(u32),
    ) -> Result<u8, Failure> {
        let end = tokio::select! {
            outcome = job.wait(signals) => match outcome {
                Outcome::Finished => None,
                Outcome::Expired(reason) => Some(End::Expired(reason)),
                Outcome::Abandoned => return Err(second_signal_error()),
            },
            end = self.ended(granted) => Some(end),
        };
        let stopped = if job.has_command() { ", and the command was stopped" } else { "" };
        let lost = |reason: &str| {
            self.reporter.lost(reason);
            Failure { exit: Exit::ClaimLost, message: format!("the claim was lost{stopped}: {reason}") }
        };
        let mut parks = matches!(end, Some(End::Expired(_)));
        let device_failed = matches!(end, Some(End::Device(_)));
        if matches!(end, Some(End::Lost(_))) {
            job.revoke();
        }
        let mut failure = end.map(|end| match end {
            End::Lost(reason) | End::Expired(reason) => lost(&reason),
            End::WritesLost => lost_writes(self.reporter, stopped),
            End::Device(failure) => failure,
        });
        if failure.as_ref().is_some_and(|failure| failure.exit == Exit::ClaimLost) {
            // Fail the device's I/O first, because a process blocked on it cannot be killed.
            self.device.iter_mut().for_each(|device| device.abort());
        }
        job.stop(signals).await;
        // If the block device failed and the supervisor's keepalive timeout also expired, report the timeout
        // as the cause. Suspending this process triggers both, because the block device times out too.
        if let Some(reason) = job.expiry().filter(|_| device_failed) {
            (failure, parks) = (Some(lost(reason)), true);
        }
        let code = job.exit_code();
        if let (Ok(code), true) = (&code, job.has_command()) {
            self.reporter.ended(*code);
        }
        // After a keepalive timeout this node may still hold the claim, so give it up. Otherwise the LUN
        // stays reserved for this node until a standby takes it over.
        if parks && code.is_ok() {
            drop(timeout(ENDING, self.lun.park()).await);
        }
        failure.map_or(code, Err)
    }

    /// Reports the claim's events until the disk becomes unusable, and returns the reason. All disk failures
    /// that require stopping COMMAND are detected here.
    async fn ended(&mut self, granted: impl Fn(u32)) -> End {
        let patience = self.arguments.patience();
        let mut unconfirmed = pin!(unconfirmed(self.lun, patience));
        let mut device_events = self.lun.events();
        loop {
            tokio::select! {
                // Poll the branches in order, so that a permanently failed session is reported with the
                // specific reason from `DeviceEvent::Dead` and not with the generic message of the
                // `unconfirmed` branch.
                biased;
                () = self.writes_lost.cancelled() => return End::WritesLost,
                failure = failed(&mut self.device) => return End::Device(failure),
                claimed = claimed(&mut self.claiming) => {
                    self.claiming = None;
                    match claimed {
                        Ok(epoch) => granted(epoch),
                        Err(failure) => return End::Lost(failure.message),
                    }
                }
                event = self.events.recv() => match event {
                    Ok(Event::Suspended) => self.reporter.doubtful(),
                    Ok(Event::Resumed) => self.reporter.confirmed(),
                    Ok(Event::Lost(loss)) => return End::Lost(loss.to_string()),
                    Err(RecvError::Closed) => return End::Lost("the LUN is no longer reachable".into()),
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                },
                event = device_events.recv() => if let Ok(DeviceEvent::Dead { reason }) = event {
                    return End::Lost(reason);
                },
                () = &mut unconfirmed => {
                    let seconds = patience.as_secs();
                    return End::Lost(format!("it could not be confirmed for {seconds} s, and another node may own the LUN"));
                }
            }
        }
    }
}

async fn claimed(claiming: &mut Option<Claiming<'_>>) -> Result<u32, Failure> {
    match claiming {
        Some(claiming) => claiming.await,
        None => std::future::pending().await,
    }
}

async fn failed(device: &mut Option<&mut Device>) -> Failure {
    match device {
        Some(device) => device.failed().await,
        None => std::future::pending().await,
    }
}
