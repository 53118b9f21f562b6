//! Serves the LUN, and stops the command when the claim is lost.

use std::pin::Pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::super::failure::{Exit, Failure};
use super::super::place::Place;
use super::super::running::{Force, Group, Running, Signals};
use super::Arguments;
use super::device::Device;
use super::report::Reporter;
use crate::block::{BlockDevice as _, Io};
use crate::cluster::claim::driver::Claimed;
use crate::cluster::claim::{Event, Phase};
use crate::nbd::{Export, Server};

/// Pause between two looks whether a process group has ended.
const GROUP_PAUSE: Duration = Duration::from_millis(20);
/// For the system to clear away what was killed; where nobody does that, it looks as if it were still there.
const CLEARED_WITHIN: Duration = Duration::from_secs(1);

/// An attempt at the claim that goes on while the command runs already.
pub(super) type Claiming<'a> = Pin<Box<dyn Future<Output = Result<u32, Failure>> + Send + 'a>>;

/// Runs the command, and leaves the claim after it.
pub(super) async fn run(
    arguments: &Arguments,
    lun: &Claimed,
    (epoch, claiming): (Option<u32>, Option<Claiming<'_>>),
    mut events: Receiver<Event>,
    reporter: &Reporter,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    let (place, socket) = Place::bind(arguments.socket.as_deref())?;
    let geometry = lun.geometry();
    let export = Export {
        name: String::new(),
        description: format!("{} at {}", geometry.identity, arguments.url.portal),
        read_only: geometry.read_only,
        device: Arc::new(lun.clone()),
    };
    let server = Server::new(socket, export).map_err(|error| Failure::local(error.to_string()))?;
    let end = server.end();
    let serving = tokio::spawn(server.run());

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
    let group = if arguments.supervision.foreground { Group::Ours } else { Group::Own };
    let command = attached.and_then(|()| Running::start(&arguments.command, &variables, group));
    let told = |epoch| {
        let socket = place.path.display().to_string();
        reporter.claimed(
            epoch,
            own(),
            (&socket, &place.uri("")),
            link.as_deref(),
            arguments.command.is_empty(),
        );
    };
    if let (Ok(_), Some(epoch)) = (&command, epoch) {
        told(epoch);
    }
    let mut result = match command {
        Ok(command) => {
            // If this process is killed, a standby starts the same command on another node.
            let _watchdog = command.as_ref().filter(|_| arguments.standby).and_then(Running::watchdog);
            let device = device.as_mut();
            let mut guard =
                Guard { arguments, reporter, command, device, claiming, kill_at: None, loss: None };
            guard.watch(&mut events, signals, told).await
        }
        Err(failure) => Err(failure),
    };
    if let Some(device) = &mut device {
        let detached = tokio::select! {
            detached = device.detach() => detached,
            () = signals.second() => return Err(hurried()),
        };
        result = result.and_then(|code| detached.map(|()| code));
    }
    end.cancel();
    let lost = matches!(&result, Err(failure) if failure.exit == Exit::ClaimLost);
    tokio::select! {
        _ = serving => {}
        () = signals.second() => if !lost { return Err(hurried()) },
    }
    if !lost {
        leave(arguments, lun, reporter, signals).await?;
    }
    result.map(ExitCode::from)
}

/// The claim could not be left.
fn stays(why: &str) -> Failure {
    let message = format!("{why}; the LUN stays reserved for this node, whose next claim resumes from there");
    Failure { exit: Exit::Lost, message }
}

/// The claim was lost between the end of the command and the flush.
fn unflushed(reporter: &Reporter) -> Failure {
    let message = "the claim was lost before the final flush; the last writes may be missing";
    reporter.lost(message);
    Failure { exit: Exit::ClaimLost, message: message.into() }
}

fn hurried() -> Failure {
    stays("interrupted by a second signal")
}

/// Flushes, and leaves the LUN to whoever comes next, if it is claimed. An attempt at it that was begun goes on to its end first.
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
            // It tells of what a restart of the target has lost.
            let flushed = lun.submit(Io::Flush).await;
            let parked = lun.park().await;
            flushed.map_err(Failure::from).and(parked.map_err(Failure::from)).map(|()| reporter.left())
        } else {
            Ok(())
        };
        // Also when nobody has heard of it before the command had ended.
        if lun.status().borrow().phase == Phase::Lost { Err(unflushed(reporter)) } else { left }
    };
    tokio::select! {
        left = timeout(arguments.patience(), leaves) => match left {
            Ok(left) => left?,
            Err(_) => return Err(stays("the target could not be reached to park the LUN")),
        },
        () = signals.second() => return Err(hurried()),
    }
    Ok(())
}

struct Guard<'a> {
    arguments: &'a Arguments,
    reporter: &'a Reporter,
    command: Option<Running>,
    device: Option<&'a mut Device>,
    claiming: Option<Claiming<'a>>,
    /// The command was asked to end, and is killed then.
    kill_at: Option<Instant>,
    /// Why the claim is over.
    loss: Option<String>,
}

impl Guard<'_> {
    /// Until the command has ended, or a signal has come where there is none.
    async fn watch(
        &mut self,
        events: &mut Receiver<Event>,
        signals: &mut Signals,
        told: impl Fn(u32),
    ) -> Result<u8, Failure> {
        let patience = self.arguments.patience();
        let mut doubt_until = None;
        let mut broken = None;
        let code = loop {
            tokio::select! {
                code = Running::ended(&mut self.command) => break code?,
                () = signals.next() => {
                    if self.command.is_none() {
                        break 0;
                    }
                    self.stop();
                }
                failure = failed(&mut self.device) => {
                    broken = Some(failure);
                    self.stop();
                }
                claimed = claimed(&mut self.claiming) => {
                    self.claiming = None;
                    match claimed {
                        Ok(epoch) => told(epoch),
                        Err(failure) => self.lose(failure.message),
                    }
                }
                event = events.recv() => match event {
                    Ok(Event::Suspended) => {
                        doubt_until = Some(Instant::now() + patience);
                        self.reporter.doubtful();
                    }
                    Ok(Event::Resumed) => {
                        doubt_until = None;
                        self.reporter.confirmed();
                    }
                    Ok(Event::Lost(loss)) => self.lose(loss.to_string()),
                    Err(RecvError::Closed) => self.lose("the LUN is no longer reachable".into()),
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                },
                () = at(doubt_until) => {
                    doubt_until = None;
                    let seconds = patience.as_secs();
                    self.lose(format!("it could not be confirmed for {seconds} s, and another node may own the LUN"));
                }
                () = at(self.kill_at) => {
                    self.kill_at = None;
                    self.command.iter().for_each(|command| command.stop(Force::Kill));
                }
            }
            if (self.loss.is_some() || broken.is_some()) && self.command.is_none() {
                break 0;
            }
        };
        if self.command.is_some() {
            self.reporter.ended(code);
        }
        match self.loss.take() {
            Some(loss) => {
                self.end_others().await;
                let stopped = if self.command.is_some() { ", and the command was stopped" } else { "" };
                Err(Failure {
                    exit: Exit::ClaimLost,
                    message: format!("the claim was lost{stopped}: {loss}"),
                })
            }
            None => broken.map_or(Ok(code), Err),
        }
    }

    fn lose(&mut self, why: String) {
        if self.loss.is_none() {
            self.reporter.lost(&why);
            self.loss = Some(why);
            // A process that waits for the device cannot be stopped.
            self.device.iter_mut().for_each(|device| device.abort());
            self.stop();
        }
    }

    /// Asks the command to end; kills it when it is asked again.
    fn stop(&mut self) {
        let Some(command) = &self.command else { return };
        let asked = self.kill_at.is_some();
        command.stop(if asked { Force::Kill } else { Force::Ask });
        self.kill_at = Some(Instant::now() + Duration::from_secs(self.arguments.supervision.grace));
    }

    /// What the command has started may have outlived it.
    async fn end_others(&self) {
        let Some(command) = &self.command else { return };
        let kill_at = self.kill_at.unwrap_or_else(Instant::now);
        while command.has_left_others() && Instant::now() < kill_at + CLEARED_WITHIN {
            if kill_at <= Instant::now() {
                command.stop(Force::Kill);
            }
            sleep(GROUP_PAUSE).await;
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

async fn at(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// The flags that control how COMMAND is run and stopped.
#[derive(Debug, clap::Args)]
pub(super) struct SupervisionArguments {
    /// Seconds between SIGTERM and SIGKILL for COMMAND and its descendants.
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = clap::value_parser!(u64).range(0..=3600))]
    pub(super) grace: u64,
    /// Keep COMMAND in the terminal's process group, so that it can read the terminal. Its children are then not stopped.
    #[arg(long)]
    pub(super) foreground: bool,
}
