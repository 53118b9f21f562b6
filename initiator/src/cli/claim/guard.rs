//! Serves the LUNs, and stops the command when the claim is lost.

use std::pin::{Pin, pin};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use super::super::failure::{Exit, Failure};
use super::super::job::{Job, Outcome, lost_before_start, unconfirmed, unconfirmed_before_start};
use super::super::place::exit_code;
use super::super::signals::Signals;
use super::exports::{Exports, Fault};
use super::handover::{self, Start};
use super::report::{Registrant, Reporter};
use super::withdrawal::withdraw;
use super::{Arguments, ENDING, supervision};
use crate::api::open_set::OpenSet;
use crate::block::{BlockDevice as _, Cause, Event as DeviceEvent, Io, IoError};
use crate::cluster::claim::driver::{Claimed, Successors};
use crate::cluster::claim::{Event, Loss, NodeId, Phase};

/// The handover that a successor still waits for when COMMAND starts (`--early`).
type Claiming<'a> = Pin<Box<dyn Future<Output = Result<u32, Failure>> + Send + 'a>>;

/// Exports the LUNs over NBD and runs COMMAND. Then gives up (parks) the claim: the LUNs stay reserved, but
/// another node may claim them.
pub(super) async fn run(
    arguments: &Arguments,
    set: &OpenSet,
    start: Start,
    events: Vec<Receiver<Event>>,
    reporter: &Reporter,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    let (epoch, claiming): (_, Option<Claiming<'_>>) = match start {
        Start::Owner(epoch) => (Some(epoch), None),
        Start::Successor(succession) => (None, Some(Box::pin(handover::complete(arguments, succession)))),
    };
    let mut successors = Successors::new(set);
    let ready = match epoch {
        Some(_) => signals.unless_stopped(ready(arguments, set)).await,
        None => Some(Ok(())),
    };
    let Some(ready) = ready else { return Err(withdraw(set, reporter, signals).await) };
    let mut exports = match ready.and_then(|()| Exports::start(arguments, set)) {
        Ok(exported) => exported,
        Err(failure) if matches!(failure.exit, Exit::ClaimLost | Exit::Unreachable) => return Err(failure),
        Err(failure) => return leave(arguments, set, None, reporter, signals).await.and(Err(failure)),
    };
    let Some(job) = start_job(arguments, set, epoch, &mut exports, signals).await.transpose() else {
        // Aborted devices are removed without a flush, which would wait for the target.
        exports.abort_devices();
        tokio::select! {
            _ = exports.detach() => {}
            () = signals.second() => return Err(second_signal_error()),
        }
        return Err(withdraw(set, reporter, signals).await);
    };
    let access = exports.access();
    let granted = |epoch| reporter.claimed(epoch, &access, arguments.command.is_empty());
    let mut result = match job {
        Ok(job) => {
            epoch.into_iter().for_each(granted);
            let exports = &mut exports;
            let disks =
                Disks { arguments, set, reporter, events, claiming, exports, successors: &mut successors };
            disks.supervise(job, signals, granted).await
        }
        Err(failure) => {
            drop(claiming);
            Err(failure)
        }
    };
    if matches!(&result, Err(failure) if failure.exit == Exit::Lost) {
        // Return without giving up the claim, because some of COMMAND's processes have not exited.
        return result.map(ExitCode::from);
    }
    let detached = tokio::select! {
        biased;
        detached = exports.detach() => detached,
        () = signals.second() => return Err(second_signal_error()),
    };
    result = result.and_then(|code| detached.map(|()| code));
    let lost = matches!(&result, Err(failure) if failure.exit == Exit::ClaimLost);
    let served = tokio::select! {
        served = exports.stop() => served,
        () = signals.second() => if lost { Ok(Ok(())) } else { return Err(second_signal_error()) },
    };
    if exports.has_lost_writes() {
        // Report the lost writes, unless `result` already reports the end of the claim. The loss may have
        // gone undetected until the block device's final flush.
        let failure = if lost { result.err() } else { None };
        let failure = failure.unwrap_or_else(|| lost_writes(reporter, ""));
        // Give up the claim, so that any node can claim the LUN and run crash recovery on its data.
        signals.tidy(timeout(ENDING, set.park())).await;
        return Err(failure);
    }
    if !lost {
        leave(arguments, set, result.is_ok().then_some(&successors), reporter, signals).await?;
    }
    exit_code(result?, served)
}

/// Provides the block devices and starts COMMAND. Returns `None` if a request to stop arrives first.
async fn start_job(
    arguments: &Arguments,
    set: &OpenSet,
    epoch: Option<u32>,
    exports: &mut Exports,
    signals: &mut Signals,
) -> Result<Option<Job>, Failure> {
    let Some(attached) = signals.unless_stopped(exports.attach(arguments)).await else { return Ok(None) };
    attached?;
    let named = exports.variables();
    let mut variables: Vec<_> = named.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    if let Some(epoch) = epoch {
        let key = set.first().status().borrow().key.unwrap_or_default();
        variables.push(("LUNKEEP_EPOCH", epoch.to_string().into()));
        variables.push(("LUNKEEP_KEY", key.to_string().into()));
    }
    variables.extend(arguments.status_socket.iter().map(|path| ("LUNKEEP_STATUS_SOCKET", path.into())));
    let limits = supervision::limits(arguments, set);
    Job::start(&arguments.command, variables, arguments.supervision.job, limits, signals).await
}

/// Waits until the previous owner's lease has ended.
async fn ready(arguments: &Arguments, set: &OpenSet) -> Result<(), Failure> {
    let unconfirmed = set.disks().iter().map(|lun| Box::pin(unconfirmed(lun, arguments.patience())));
    tokio::select! {
        biased;
        ready = set.ready() => ready.map_err(|_| lost_before_start()),
        _ = select_all(unconfirmed) => Err(unconfirmed_before_start()),
    }
}

/// The error for a service that has put itself in the background. Its processes are not supervised in its place,
/// because a stray helper would then keep the LUN from the standbys after the service has died.
fn backgrounded_error() -> Failure {
    Failure::local(
        "the command exited and left processes in the background, so they were stopped; under --standby, run the \
         service in the foreground (many have an option such as --foreground or --no-daemon)",
    )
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

/// Runs [`flush_and_park`], for at most `--patience` or until a second signal. The LUNs go to the heir among
/// `successors`, if there is one.
async fn leave(
    arguments: &Arguments,
    set: &OpenSet,
    successors: Option<&Successors>,
    reporter: &Reporter,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let leaving = async {
        let is_owner = set.disks().iter().all(|lun| matches!(lun.phase(), Phase::Owned | Phase::Verifying));
        let heir = match successors {
            Some(successors) if is_owner && arguments.is_exclusive() => successors.heir().await,
            _ => None,
        };
        flush_and_park(set, heir, reporter).await.map(|()| heir)
    };
    let heir = tokio::select! {
        left = timeout(arguments.patience(), leaving) => left.unwrap_or_else(|_| Err(unreachable_error()))?,
        () = signals.second() => return Err(second_signal_error()),
    };
    if let Some(heir) = heir {
        tokio::select! {
            () = handover::see_taken(set, heir, reporter) => {}
            () = signals.second() => {}
        }
    }
    Ok(())
}

fn unreachable_error() -> Failure {
    still_reserved_error("the target could not be reached to park the LUN")
}

/// Flushes and gives up (parks) the LUNs that this node holds, for `successor` if there is one. First waits for any
/// claim attempt in progress to finish.
pub(super) async fn flush_and_park(
    set: &OpenSet,
    successor: Option<NodeId>,
    reporter: &Reporter,
) -> Result<(), Failure> {
    let leave_one = async |lun: &Claimed| {
        let mut status = lun.status();
        let phase =
            status.wait_for(|status| status.phase != Phase::Claiming).await.map(|status| status.phase);
        phase.ok().filter(|phase| matches!(phase, Phase::Owned | Phase::Verifying))?;
        // Flush before parking, to detect writes that were lost in a target restart.
        let flushed = lun.submit(Io::Flush).await;
        let parked = match successor {
            Some(successor) if flushed.is_ok() => lun.hand_over(successor).await,
            _ => lun.park().await,
        };
        Some((flushed, parked))
    };
    let results: Vec<_> = join_all(set.disks().iter().map(leave_one)).await.into_iter().flatten().collect();
    let held_any = !results.is_empty();
    let failure = |error: IoError| match error.cause {
        Cause::CacheLost => lost_writes(reporter, ""),
        _ => error.into(),
    };
    let left = results
        .into_iter()
        .try_for_each(|(flushed, parked)| flushed.map_err(failure).and(parked.map_err(Failure::from)));
    // Check the phase again, because a lost claim may be detected only after COMMAND has exited.
    if set.disks().iter().any(|lun| lun.status().borrow().phase == Phase::Lost) {
        return Err(unflushed(reporter));
    }
    if left.is_ok() && held_any {
        successor.map_or_else(|| reporter.left(), |successor| reporter.handed_over(successor));
    }
    left
}

/// Why the disk became unusable while COMMAND ran.
enum End {
    /// The claim is lost, or another node may have taken it.
    Lost(String),
    /// COMMAND's supervisor process timed out waiting for a keepalive from this process. The claim on the LUN
    /// may still be valid.
    Expired(String),
    Export(Fault),
    /// A successor asks for the LUNs.
    Requested(NodeId),
    /// This node is a successor, and will not get the LUNs.
    PassedOver(Failure),
}

/// Watches the claim and its exports.
struct Disks<'a> {
    arguments: &'a Arguments,
    set: &'a OpenSet,
    reporter: &'a Reporter,
    events: Vec<Receiver<Event>>,
    claiming: Option<Claiming<'a>>,
    exports: &'a mut Exports,
    successors: &'a mut Successors,
}

impl Disks<'_> {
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
        // Writes that still wait for a handover fail now, so that nothing keeps COMMAND's processes from exiting.
        self.claiming = None;
        if let Some(End::Requested(successor)) = end {
            return self.hand_over(successor, job, signals).await;
        }
        let stopped = if job.has_command() { ", and the command was stopped" } else { "" };
        let lost = |reason: &str| {
            self.reporter.lost(reason);
            Failure { exit: Exit::ClaimLost, message: format!("the claim was lost{stopped}: {reason}") }
        };
        let mut parks = matches!(end, Some(End::Expired(_)));
        let device_failed = matches!(end, Some(End::Export(Fault::Device(_))));
        let is_lost = matches!(end, Some(End::Lost(_)));
        if is_lost || matches!(end, Some(End::PassedOver(_))) {
            job.revoke();
        }
        let mut failure = end.and_then(|end| match end {
            End::Lost(reason) | End::Expired(reason) => Some(lost(&reason)),
            End::Export(Fault::WritesLost) => Some(lost_writes(self.reporter, stopped)),
            End::Export(Fault::Device(failure)) => Some(failure),
            End::PassedOver(failure) => {
                self.reporter.lost(&failure.message);
                Some(failure)
            }
            End::Requested(_) => None,
        });
        if failure.as_ref().is_some_and(|failure| failure.exit == Exit::ClaimLost) {
            // Fail the device's I/O first, because a process blocked on it cannot be killed.
            self.exports.abort_devices();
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
            signals.tidy(timeout(ENDING, self.set.park())).await;
        } else if is_lost && code.is_ok() && self.set.disks().len() > 1 {
            // COMMAND has ended, so the successor need not wait for the disks that remain.
            signals.tidy(self.set.give_back()).await;
        }
        if let Some(failure) = failure {
            return Err(failure);
        }
        // A service manager would take 0 for a clean stop, while each standby in turn does the same.
        if self.arguments.standby && job.has_left_processes() && code == Ok(0) {
            return Err(backgrounded_error());
        }
        code
    }

    /// Hands the LUNs over while COMMAND runs, and then ends it. The source of a live migration is idle by then, and
    /// whoever controls it gets a moment to quit it.
    async fn hand_over(self, successor: NodeId, mut job: Job, signals: &mut Signals) -> Result<u8, Failure> {
        let handing = flush_and_park(self.set, Some(successor), self.reporter);
        let mut handing = pin!(timeout(self.arguments.patience(), handing));
        let handed = tokio::select! {
            handed = &mut handing => handed,
            _ = job.wait(signals) => handing.await,
        };
        if let Err(failure) = handed.unwrap_or_else(|_| Err(unreachable_error())) {
            job.revoke();
            self.exports.abort_devices();
            job.stop(signals).await;
            return Err(failure);
        }
        let ending = async {
            let has_exited = job.linger(signals).await;
            job.stop(signals).await;
            has_exited
        };
        let (has_exited, ()) = tokio::join!(ending, handover::see_taken(self.set, successor, self.reporter));
        let code = job.exit_code()?;
        if job.has_command() {
            self.reporter.ended(code);
        }
        Ok(if has_exited { code } else { 0 })
    }

    /// Reports the claim's events until a disk becomes unusable, and returns the reason. All disk failures
    /// that require stopping COMMAND are detected here.
    async fn ended(&mut self, granted: impl Fn(u32)) -> End {
        let (patience, reporter) = (self.arguments.patience(), self.reporter);
        // One bit for each disk whose I/O is suspended.
        let suspended = &AtomicU32::new(0);
        let losses =
            self.set.disks().iter().zip(&mut self.events).enumerate().map(|(index, (lun, events))| {
                let bit = 1 << index;
                Box::pin(loss(lun, events, patience, move |is_suspended| {
                    if is_suspended && suspended.fetch_or(bit, Ordering::Relaxed) == 0 {
                        reporter.doubtful();
                    } else if !is_suspended && suspended.fetch_and(!bit, Ordering::Relaxed) == bit {
                        reporter.confirmed();
                    }
                }))
            });
        let mut losses = select_all(losses);
        loop {
            let is_owner = self.claiming.is_none();
            tokio::select! {
                biased;
                fault = self.exports.fault() => return End::Export(fault),
                claimed = claimed(&mut self.claiming) => {
                    self.claiming = None;
                    match claimed {
                        Ok(epoch) => granted(epoch),
                        Err(failure) => return End::PassedOver(failure),
                    }
                }
                successor = self.successors.request(), if is_owner => return End::Requested(successor),
                (reason, index, _) = &mut losses => {
                    return End::Lost(reporter.about(self.arguments.label(index)).labelled(reason));
                }
            }
        }
    }
}

/// Waits until the claim on one LUN is lost, and returns the reason. Tells `suspension` when I/O is suspended
/// and resumed.
async fn loss(
    lun: &Claimed,
    events: &mut Receiver<Event>,
    patience: Duration,
    suspension: impl Fn(bool),
) -> String {
    let mut unconfirmed = pin!(unconfirmed(lun, patience));
    let mut device_events = lun.events();
    loop {
        tokio::select! {
            // Poll the branches in order, so that a permanently failed session is reported with the
            // specific reason from `DeviceEvent::Dead` and not with the generic message of the
            // `unconfirmed` branch.
            biased;
            event = events.recv() => match event {
                Ok(Event::Suspended) => suspension(true),
                Ok(Event::Resumed | Event::Owned { .. }) => suspension(false),
                // A standby may have lost the LUN and taken it again before COMMAND started.
                Ok(Event::Lost(loss)) if lun.status().borrow().phase != Phase::Owned => return explain(lun, loss),
                Err(RecvError::Closed) => return "the LUN is no longer reachable".into(),
                Ok(_) | Err(RecvError::Lagged(_)) => {}
            },
            event = device_events.recv() => if let Ok(DeviceEvent::Dead { reason }) = event {
                return reason;
            },
            () = &mut unconfirmed => {
                let seconds = patience.as_secs();
                return format!("it could not be confirmed for {seconds} s, and another node may own the LUN");
            }
        }
    }
}

/// Says why the claim was lost, with the name of the node that has taken the LUN.
fn explain(lun: &Claimed, loss: Loss) -> String {
    match loss {
        Loss::Preempted { by: Some(key) } => {
            format!("{}: {}", Loss::Preempted { by: None }, Registrant::of(key, lun, None))
        }
        _ => loss.to_string(),
    }
}

async fn claimed(claiming: &mut Option<Claiming<'_>>) -> Result<u32, Failure> {
    match claiming {
        Some(claiming) => claiming.await,
        None => std::future::pending().await,
    }
}
