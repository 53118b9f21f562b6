//! The COMMAND of `claim`, `lock` and `attach`: its flags, its lease, and the signals that it gets.
//!
//! Each of these subcommands runs [`Job::wait`] concurrently with a future that resolves when the disk
//! becomes unusable, and then calls [`Job::stop`]. The job passes each renewal of the claims' leases on to the
//! supervisor, which suspends COMMAND when they stay away, even if this process is frozen.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};

use super::failure::{Exit, Failure};
use super::output;
use super::signals::{Arrival, Signals, Wish};
use crate::cluster::claim::driver::Claimed;
use crate::cluster::claim::{self, Phase};
use crate::limits::LOCK_COMMAND_LIMIT;
use crate::supervisor::command::{self, Event, Program, Supervised};
use crate::supervisor::{Lease, Request, Status, now};

/// The longest interval between two messages that show the supervisor that this process is running.
const RENEWAL: Duration = Duration::from_millis(250);
/// How long to wait for killed processes to exit before the user may abort the wait with another signal.
const KILL_WAIT: Duration = Duration::from_secs(1);
/// How often the lease may run out while the supervisor starts, before COMMAND is given up.
const STARTS_MAX: u32 = 16;
/// The most processes that a message names.
const NAMED_MAX: usize = 8;

/// The paragraph of `--help` on how COMMAND is supervised.
pub(super) const SUPERVISION_HELP: &str = "\
SIGINT, SIGTERM and a closed terminal stop COMMAND, or end the wait before it. SIGHUP, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH and SIGQUIT are passed \
on to COMMAND; while none runs, SIGQUIT ends the wait and the others are ignored. COMMAND must not put itself in the background: processes that \
outlive it are stopped and named.";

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
    /// For a COMMAND that only uses the disk: never suspend it, and start it without waiting for the previous
    /// owner's COMMAND to stop. Use it on all nodes or none.
    #[arg(long, hide_short_help = true)]
    pub(super) allow_overlap: bool,
}

impl JobArguments {
    /// The value for `ClaimOptions::lease_timeout`.
    pub(super) fn lease_timeout(self, timeout: Duration) -> Option<Duration> {
        (!self.allow_overlap).then_some(timeout)
    }
}

/// The conditions under which the supervisor suspends or stops COMMAND on its own, even if this process hangs.
#[derive(Default)]
pub(super) struct Limits {
    /// How long this process may be suspended or hung before the supervisor stops COMMAND.
    pub(super) stall: Option<Duration>,
    /// COMMAND runs only while all of these leases are valid.
    pub(super) leases: Vec<watch::Receiver<claim::Lease>>,
    /// Kill COMMAND instead of suspending it.
    pub(super) self_fence: bool,
}

impl Limits {
    fn earliest(&self) -> claim::Lease {
        self.leases.iter().map(|lease| *lease.borrow()).min().unwrap_or(claim::Lease::Unlimited)
    }

    /// Waits until any lease changes. Cancel-safe.
    async fn changed(&mut self) {
        let mut changes: FuturesUnordered<_> = self.leases.iter_mut().map(watch::Receiver::changed).collect();
        while let Some(change) = changes.next().await {
            if change.is_ok() {
                return;
            }
        }
        std::future::pending().await
    }

    /// Waits until COMMAND may start.
    async fn valid(&mut self) -> Result<(), Failure> {
        let patience = self.stall.unwrap_or(Duration::MAX);
        let renewed = async {
            while !self.earliest().is_valid() {
                if self.earliest() == claim::Lease::None {
                    return Err(lost_before_start());
                }
                self.changed().await;
            }
            Ok(())
        };
        timeout(patience, renewed).await.unwrap_or_else(|_| Err(unconfirmed_before_start()))
    }

    /// The supervisor's deadlines. After a loss, `suspend_at` stays as it is.
    fn deadlines(&mut self, suspend_at: Duration, grace: Duration) -> Lease {
        // Read this clock first, so that a pause of this process can only shorten the lease.
        let now = now();
        let suspend_at = match self.earliest() {
            claim::Lease::None => suspend_at,
            lease => now.saturating_add(lease.remaining()),
        };
        // Add one keepalive interval (`RENEWAL`), because `stall` counts from the start of a hang, which may
        // be just before the next keepalive.
        let terminate_at = self.stall.map_or(Duration::MAX, |stall| now + stall + RENEWAL);
        let fence_at = if self.self_fence { suspend_at } else { Duration::MAX };
        Lease { suspend_at, terminate_at, kill_at: terminate_at.saturating_add(grace).min(fence_at) }
    }

    fn explain(&self, lease: Lease) -> String {
        if lease.kill_at < lease.terminate_at {
            return "no heartbeat was confirmed in time (--self-fence)".into();
        }
        format!("this process was stopped or hung for {} s", self.stall.unwrap_or_default().as_secs())
    }
}

/// The exit code of `lock` and `attach` if a signal keeps COMMAND from starting: a shell's code for SIGINT.
pub(super) fn interrupted() -> ExitCode {
    130.into()
}

pub(super) fn lost_before_start() -> Failure {
    Failure { exit: Exit::ClaimLost, message: "the claim was lost before the command started".into() }
}

pub(super) fn unconfirmed_before_start() -> Failure {
    let message = "the target does not confirm the claim; the command was not run";
    Failure { exit: Exit::Unreachable, message: message.into() }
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
    /// The end of the lease that the supervisor was last given.
    suspend_at: Duration,
    renewals: Interval,
    /// COMMAND shares this process's group, so the terminal signals it directly.
    is_foreground: bool,
    /// COMMAND has exited by itself and left processes running, which were stopped.
    has_left_processes: bool,
    /// The reason why the supervisor's lease expired, or `None` if it has not expired.
    expiry: Option<String>,
}

impl Job {
    /// Starts the command line `words`, unless it is empty, with `variables` added to the environment. Returns
    /// `None` if a request to stop arrives before COMMAND has started.
    pub(super) async fn start(
        words: &[OsString],
        variables: Vec<(&str, OsString)>,
        arguments: JobArguments,
        mut limits: Limits,
        signals: &mut Signals,
    ) -> Result<Option<Self>, Failure> {
        let grace = Duration::from_secs(arguments.grace.grace);
        let mut suspend_at = Duration::ZERO;
        let mut command = None;
        if let Some((name, rest)) = words.split_first() {
            let program = Program {
                name: name.clone(),
                arguments: rest.to_vec(),
                environment: variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
                foreground: arguments.foreground,
            };
            for _ in 0..STARTS_MAX {
                let Some(valid) = signals.unless_stopped(limits.valid()).await else { return Ok(None) };
                valid?;
                let lease = || {
                    let lease = limits.deadlines(suspend_at, grace);
                    suspend_at = lease.suspend_at;
                    lease
                };
                let started = Supervised::start(program.clone(), grace, lease).await;
                command = started.map_err(|error| Failure::local(error.to_string()))?;
                if command.is_some() {
                    break;
                }
            }
            command.as_ref().ok_or_else(unconfirmed_before_start)?;
        }
        let mut renewals = interval(RENEWAL);
        renewals.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Some(Self {
            command,
            stage: Stage::Running,
            grace,
            limits,
            suspend_at,
            renewals,
            is_foreground: arguments.foreground,
            has_left_processes: false,
            expiry: None,
        }))
    }

    pub(super) const fn has_command(&self) -> bool {
        self.command.is_some()
    }

    pub(super) fn expiry(&self) -> Option<&str> {
        self.expiry.as_deref()
    }

    pub(super) const fn has_left_processes(&self) -> bool {
        self.has_left_processes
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
                    Event::LeftBehind(names) => self.report_left_behind(names),
                    Event::Ended(status) => self.stage = Stage::Ended(Some(status)),
                    Event::Orphaned => self.stage = Stage::Ended(None),
                },
                _ = self.renewals.tick() => self.renew(),
                () = self.limits.changed() => self.renew(),
                wish = signals.wish() => match wish {
                    Wish::Stop => self.escalate(),
                    Wish::PassOn(arrival) => self.pass_on(arrival),
                },
            }
        }
    }

    fn pass_on(&self, arrival: Arrival) {
        let has_it_already = arrival.is_from_terminal && self.is_foreground;
        if let Some(command) = &self.command
            && !has_it_already
        {
            command.request(Request::Signal(arrival.signal.as_raw()));
        }
    }

    fn report_left_behind(&mut self, mut names: Vec<String>) {
        self.has_left_processes = true;
        if names.len() > NAMED_MAX {
            let more = names.split_off(NAMED_MAX).len();
            names.push(format!("{more} more"));
        }
        output::note(format_args!(
            "warning: the command has exited, so the processes that it left in the background are stopped: {}. \
             To keep a service running, start it in the foreground",
            names.join(", ")
        ));
    }

    fn renew(&mut self) {
        let lease = self.limits.deadlines(self.suspend_at, self.grace);
        self.suspend_at = lease.suspend_at;
        self.command.iter().for_each(|command| command.request(Request::Renew(lease)));
    }

    /// After a handover: lets COMMAND run without a lease for its grace period, in which it may exit by itself.
    /// Returns whether it has.
    pub(super) async fn linger(&mut self, signals: &mut Signals) -> bool {
        self.limits.leases.clear();
        self.renew();
        matches!(timeout(self.grace, self.wait(signals)).await, Ok(Outcome::Finished))
    }

    /// After a loss: COMMAND is never resumed, and is killed when its lease ends.
    pub(super) fn revoke(&self) {
        self.command.iter().for_each(|command| command.request(Request::Revoke));
    }

    fn escalate(&mut self) {
        match self.stage {
            Stage::Running => {
                if now() >= self.suspend_at {
                    output::note(format_args!(
                        "note: the command is suspended until the target answers; a second signal kills it"
                    ));
                }
                self.terminate();
            }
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
pub(super) fn run_supervisor() -> Result<ExitCode, Failure> {
    command::main().map_err(|error| Failure::local(format!("the supervisor process failed: {error}")))?;
    Ok(Exit::Success.into())
}
