//! The COMMAND of `claim`, `lock` and `attach`: its flags, its lease, and the signals that stop it.
//!
//! Each of these subcommands runs [`Job::wait`] concurrently with a future that resolves when the disk
//! becomes unusable, and then calls [`Job::stop`].

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};

use super::failure::{Exit, Failure};
use super::signals::Signals;
use crate::cluster::claim::Phase;
use crate::cluster::claim::driver::Claimed;
use crate::limits::LOCK_COMMAND_LIMIT;
use crate::supervisor::command::{self, Event, Program, Supervised};
use crate::supervisor::{Lease, Request, Status, now};

/// The longest interval between the keepalives (lease renewals) sent to the supervisor process. The
/// supervisor stops COMMAND if the lease expires.
const RENEWAL: Duration = Duration::from_millis(250);
/// Signals that arrive within this interval count as one, because timeout(1) signals both its child and its
/// process group.
const SAME_SIGNAL: Duration = Duration::from_millis(100);
/// How long to wait for killed processes to exit before the user may abort the wait with another signal.
const KILL_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct GraceArguments {
    /// Seconds between SIGTERM and SIGKILL for COMMAND and its descendants.
    #[arg(long, value_name = "SECONDS", default_value_t = LOCK_COMMAND_LIMIT.as_secs(), value_parser = clap::value_parser!(u64).range(0..=3600))]
    grace: u64,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct JobArguments {
    #[command(flatten)]
    pub(super) grace: GraceArguments,
    /// Keep COMMAND in the terminal's process group, so that it can read the terminal.
    #[arg(long)]
    pub(super) foreground: bool,
}

/// The conditions under which the supervisor stops COMMAND on its own, even if this process hangs.
#[derive(Default)]
pub(super) struct Limits {
    /// How long this process may be suspended or hung before the supervisor stops COMMAND.
    pub(super) stall: Option<Duration>,
    pub(super) self_fence: Option<SelfFence>,
}

/// The state of `--self-fence`, which kills COMMAND before a standby node can take the LUN over.
pub(super) struct SelfFence {
    /// The shortest heartbeat timeout after which any standby node takes over.
    pub(super) timeout: Duration,
    /// The send time of the last heartbeat that the target confirmed. A standby's takeover timeout cannot
    /// have started before this time.
    pub(super) heartbeat: watch::Receiver<Option<Instant>>,
}

impl SelfFence {
    /// The time left until COMMAND must be killed. A tenth of the timeout is kept as a margin for the kill
    /// and for clock drift.
    fn remaining(&self) -> Duration {
        let age = self.heartbeat.borrow().map_or(Duration::MAX, |sent| sent.elapsed());
        (self.timeout - self.timeout / 10).saturating_sub(age)
    }

    /// Waits until the target has confirmed a heartbeat sent within the last `timeout / 2`, so that COMMAND
    /// is not killed as soon as it starts. A newly granted claim may have no confirmed heartbeat yet.
    async fn ready(&mut self, patience: Duration) -> Result<(), Failure> {
        let limit = self.timeout / 2;
        let recent = self.heartbeat.wait_for(|sent| sent.is_some_and(|sent| sent.elapsed() < limit));
        if timeout(patience, recent).await.is_ok_and(|heartbeat| heartbeat.is_ok()) {
            return Ok(());
        }
        let message = "the target confirms no heartbeat in time for --self-fence; the command was not run";
        Err(Failure { exit: Exit::Unreachable, message: message.into() })
    }
}

impl Limits {
    fn lease(&self, grace: Duration) -> Lease {
        let now = now();
        // Add one keepalive interval (`RENEWAL`), because `stall` counts from the start of a hang, which may
        // be just before the next keepalive.
        let terminate_at = self.stall.map_or(Duration::MAX, |stall| now + stall + RENEWAL);
        let fence_at =
            self.self_fence.as_ref().map_or(Duration::MAX, |fence| now.saturating_add(fence.remaining()));
        Lease { terminate_at, kill_at: terminate_at.saturating_add(grace).min(fence_at) }
    }

    fn explain(&self, lease: Lease) -> String {
        match &self.self_fence {
            Some(fence) if lease.kill_at < lease.terminate_at => {
                let seconds = fence.timeout.as_secs_f64();
                format!("no heartbeat was confirmed within {seconds} s (--self-fence)")
            }
            _ => {
                format!("this process was stopped or hung for {} s", self.stall.unwrap_or_default().as_secs())
            }
        }
    }
}

/// Why [`Job::wait`] returned.
pub(super) enum Outcome {
    /// COMMAND and its descendants have exited, or there is no COMMAND and a signal came.
    Finished,
    /// The supervisor process is stopping COMMAND, because this process did not extend the deadline (lease)
    /// in time. Contains the reason.
    Expired(String),
    /// The user aborted the wait for killed processes to exit, by sending another signal.
    Abandoned,
}

#[derive(Clone, Copy)]
enum Stage {
    Running,
    Terminated,
    Killed(Instant),
    Abandoned,
    Ended(Option<Status>),
}

/// COMMAND and its descendants. Without a COMMAND, the job just waits for a signal.
pub(super) struct Job {
    command: Option<Supervised>,
    stage: Stage,
    grace: Duration,
    limits: Limits,
    renewals: Interval,
    last_signal: Option<Instant>,
    /// The reason why the supervisor's lease expired, or `None` if it has not expired.
    expiry: Option<String>,
}

impl Job {
    /// Starts the command line `words`, unless it is empty, with `variables` added to the environment.
    pub(super) async fn start(
        words: &[OsString],
        variables: Vec<(&str, OsString)>,
        arguments: JobArguments,
        mut limits: Limits,
    ) -> Result<Self, Failure> {
        let grace = Duration::from_secs(arguments.grace.grace);
        let mut pause = RENEWAL;
        if let Some(fence) = &mut limits.self_fence {
            fence.ready(limits.stall.unwrap_or(fence.timeout)).await?;
            pause = pause.min(fence.timeout / 20);
        }
        let mut command = None;
        if let Some((name, rest)) = words.split_first() {
            let program = Program {
                name: name.clone(),
                arguments: rest.to_vec(),
                environment: variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
                foreground: arguments.foreground,
            };
            let started = Supervised::start(program, grace, limits.lease(grace)).await;
            command = Some(started.map_err(|error| Failure::local(error.to_string()))?);
        }
        let mut renewals = interval(pause);
        renewals.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self { command, stage: Stage::Running, grace, limits, renewals, last_signal: None, expiry: None })
    }

    pub(super) const fn has_command(&self) -> bool {
        self.command.is_some()
    }

    pub(super) fn expiry(&self) -> Option<&str> {
        self.expiry.as_deref()
    }

    pub(super) const fn is_abandoned(&self) -> bool {
        matches!(self.stage, Stage::Abandoned)
    }

    /// Waits for COMMAND to end, while sending keepalives to its supervisor and handling signals. The first
    /// signal starts COMMAND's grace period, and the second cuts the period short. Cancel-safe.
    pub(super) async fn wait(&mut self, signals: &mut Signals) -> Outcome {
        loop {
            let command = match (self.stage, &mut self.command) {
                (Stage::Ended(_), _) => return Outcome::Finished,
                (Stage::Abandoned, _) => return Outcome::Abandoned,
                (_, Some(command)) => command,
                (_, None) => {
                    signals.next().await;
                    return Outcome::Finished;
                }
            };
            tokio::select! {
                event = command.next() => match event {
                    Event::Expired(lease) => {
                        return Outcome::Expired(self.expiry.insert(self.limits.explain(lease)).clone());
                    }
                    Event::Ended(status) => self.stage = Stage::Ended(Some(status)),
                    Event::Orphaned => self.stage = Stage::Ended(None),
                },
                _ = self.renewals.tick() => command.request(Request::Renew(self.limits.lease(self.grace))),
                () = signals.next() => self.escalate(),
            }
        }
    }

    fn escalate(&mut self) {
        if self.last_signal.is_some_and(|last| last.elapsed() < SAME_SIGNAL) {
            return;
        }
        self.last_signal = Some(Instant::now());
        match self.stage {
            Stage::Running => self.terminate(),
            Stage::Terminated => {
                self.command.iter().for_each(|command| command.request(Request::Kill));
                self.stage = Stage::Killed(Instant::now());
            }
            Stage::Killed(since) if since.elapsed() >= KILL_WAIT => self.stage = Stage::Abandoned,
            _ => {}
        }
    }

    fn terminate(&mut self) {
        if let (Stage::Running, Some(command)) = (self.stage, &self.command) {
            command.request(Request::Terminate { grace: self.grace });
            self.stage = Stage::Terminated;
        }
    }

    /// Terminates COMMAND and its descendants if they are still running, and waits for them to exit.
    pub(super) async fn stop(&mut self, signals: &mut Signals) {
        self.terminate();
        while self.has_command() && matches!(self.wait(signals).await, Outcome::Expired(_)) {}
    }

    /// COMMAND's exit code, or 128 plus the number of the signal that ended it. Zero if there is no COMMAND.
    pub(super) fn exit_code(&self) -> Result<u8, Failure> {
        let code = match self.stage {
            _ if !self.has_command() => 0,
            Stage::Ended(Some(Status::Code(code))) => code,
            Stage::Ended(Some(Status::Signal(signal))) => 128 + signal,
            Stage::Ended(None) => {
                return Err(Failure::local("the supervisor process died, so the command was killed"));
            }
            _ => return Err(Failure::local("the command was killed but has not exited")),
        };
        Ok(u8::try_from(code).unwrap_or(1))
    }
}

/// Resolves when I/O on `lun` has been suspended for `patience` because the reservation cannot be checked, or
/// when the claim's task has exited.
pub(super) async fn unconfirmed(lun: &Claimed, patience: Duration) {
    let mut status = lun.status();
    while status.wait_for(|status| status.phase == Phase::Verifying).await.is_ok() {
        if timeout(patience, status.wait_for(|status| status.phase != Phase::Verifying)).await.is_err() {
            return;
        }
    }
}

/// Runs the hidden `supervise` subcommand, outside the tokio runtime that other subcommands use.
pub(super) fn run_supervisor() -> Result<std::process::ExitCode, Failure> {
    command::main().map_err(|error| Failure::local(format!("the supervisor process failed: {error}")))?;
    Ok(Exit::Success.into())
}
