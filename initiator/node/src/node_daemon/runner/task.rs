//! The task that starts, monitors and stops one resource.

use std::io;
use std::path::PathBuf;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::migration::{LastLines, Order, Route};
use super::{IoState, ResourceEvent};
use crate::cluster::membership::driver::now;
use crate::limits::{PAUSE_DETECTION_MAX, READY_PAUSE};
use crate::node_daemon::agent::{Agent, NOT_EXECUTABLE, NOT_FOUND, Operation};
use crate::node_daemon::guard::{Guard, Record, Run};
use crate::node_daemon::outcome::{Exit, ResourceError};
use crate::node_daemon::policy::Moment;
use crate::node_daemon::settings::{OnExpiry, ResourceSettings, Start};

/// The task of one resource.
pub(super) struct ResourceTask {
    pub(super) spec: ResourceSettings,
    /// What `spec` is after the reloads that have let the resource run on.
    pub(super) latest_spec: watch::Receiver<ResourceSettings>,
    pub(super) guard: Guard,
    pub(super) environment: Vec<(String, String)>,
    /// Further environment variables, for the commands of a migration.
    pub(super) variables: Vec<(String, String)>,
    pub(super) orders: UnboundedReceiver<Order>,
    pub(super) last_lines: LastLines,
    pub(super) record: Option<(PathBuf, Record)>,
    pub(super) has_started: bool,
    /// The `start` command could not be executed.
    pub(super) start_not_run: bool,
    pub(super) io: watch::Receiver<IoState>,
    /// The process of a `run` resource.
    pub(super) process: Option<Run>,
    /// The running `start`, `stop` or `monitor` command.
    pub(super) helper: Option<Run>,
    /// Whether the running command is `start`.
    pub(super) is_starting: bool,
    /// A retry on this node cannot succeed.
    pub(super) permanent_failure: bool,
}

impl ResourceTask {
    pub(super) async fn run(
        mut self,
        id: usize,
        arrival: Option<Route>,
        stop: CancellationToken,
        report: impl Fn(ResourceEvent) + Sync,
    ) {
        let failed = async {
            let started = match &arrival {
                Some(route) => self.receive(route, || report(ResourceEvent::Receiving)).await,
                None => self.start(&self.spec.start.clone()).await,
            };
            if let Err(error) = started {
                return self.explain_guest_exit(error).await;
            }
            self.has_started = true;
            report(ResourceEvent::Started(id));
            loop {
                match self.watch().await {
                    Ok(route) => {
                        self.send(&route, |result| report(ResourceEvent::Sent(route.attempt, result))).await
                    }
                    Err(error) => return self.explain_guest_exit(error).await,
                }
            }
        };
        tokio::select! {
            error = failed => report(ResourceEvent::Failed { id, error, permanent: self.permanent_failure }),
            () = stop.cancelled() => {}
        }
        stop.cancelled().await;
        self.spec = self.latest_spec.borrow().clone();
        let mut stopped = self.stop().await;
        if stopped.is_ok() || self.is_assumed_never_started() {
            stopped = stopped.and(self.forget().await);
        }
        report(ResourceEvent::Stopped(id, stopped));
    }

    /// A guest's exit code does not tell a panic from a mistake in its command line, but its last line does.
    async fn explain_guest_exit(&self, error: ResourceError) -> ResourceError {
        if self.spec.agent == Agent::Qemu && matches!(error, ResourceError::Ended(Exit::Code(1..))) {
            return self.explained(error, Operation::Run).await;
        }
        error
    }

    /// Whether the resource is assumed never to have started, so that a failure of `stop` can be ignored.
    /// Requires that `start` did not succeed, and one of the following: `start` could not be executed, the
    /// failure is permanent, or there is no `monitor` command to detect a partial start.
    fn is_assumed_never_started(&self) -> bool {
        let unverifiable = self.start_not_run || self.spec.monitor.is_none() || self.permanent_failure;
        !self.has_started && !self.is_starting && matches!(self.spec.start, Start::Command(_)) && unverifiable
    }

    async fn forget(&mut self) -> Result<(), ResourceError> {
        let Some((path, _)) = self.record.take() else { return Ok(()) };
        let removed = spawn_blocking(move || Record::remove(&path)).await;
        removed.map_err(io::Error::from).flatten().map_err(|error| ResourceError::Record(error.to_string()))
    }

    pub(super) async fn start(&mut self, start: &Start) -> Result<(), ResourceError> {
        loop {
            match self.start_once(start).await {
                // The guard holds the next attempt back until the lease is renewed.
                Err(ResourceError::Ended(Exit::Expired)) => {}
                result => return result,
            }
        }
    }

    /// Runs a command that brings the resource up.
    pub(super) async fn start_command(
        &mut self,
        operation: Operation,
        words: &[String],
    ) -> Result<(), ResourceError> {
        self.is_starting = true;
        let started = self.command(operation, words).await;
        // Leave `is_starting` set if the command timed out, because its process may still be alive.
        self.is_starting = self.helper.is_some();
        started
    }

    async fn start_once(&mut self, start: &Start) -> Result<(), ResourceError> {
        let limit = self.spec.timeout(Operation::Start);
        match start {
            Start::Command(words) => self.start_command(Operation::Start, words).await,
            Start::Process(words) => {
                let mut process = self.launch(Operation::Run, words);
                // Save the process handle before waiting for `exec`, so that the resource can be stopped
                // during the wait.
                self.process = Some(process.clone());
                process.began().await?;
                timeout(limit, self.ready()).await.unwrap_or(Err(ResourceError::NotReady(limit)))
            }
        }
    }

    /// Repeats the `monitor` command of a `run` resource until it succeeds. Fails if the resource's process
    /// exits first.
    async fn ready(&mut self) -> Result<(), ResourceError> {
        let Some(words) = self.spec.monitor.clone() else { return Ok(()) };
        let mut process = self.process.clone();
        let ready = async {
            while self.command(Operation::Monitor, &words).await.is_err() {
                sleep(READY_PAUSE).await;
            }
        };
        tokio::select! {
            () = ready => Ok(()),
            exit = ended(&mut process) => Err(exit),
        }
    }

    /// Waits until the resource is to be sent to another node, or fails.
    async fn watch(&mut self) -> Result<Route, ResourceError> {
        let mut process = self.process.clone();
        // The monitor needs the rest of the task meanwhile.
        let mut orders = std::mem::replace(&mut self.orders, tokio::sync::mpsc::unbounded_channel().1);
        let result = tokio::select! {
            biased;
            reason = ended(&mut process) => Err(reason),
            route = next_route(&mut orders) => Ok(route),
            reason = self.monitor() => Err(reason),
        };
        self.orders = orders;
        result
    }

    /// Runs the `monitor` command until it fails.
    async fn monitor(&mut self) -> ResourceError {
        let Some(words) = self.spec.monitor.clone() else { return std::future::pending().await };
        loop {
            sleep(self.spec.interval).await;
            drop(self.io.wait_for(|io| io.confirmed.is_some()).await);
            let began = now();
            if let Err(reason) = self.command(Operation::Monitor, &words).await
                && !self.was_paused_since(began).await
            {
                return ResourceError::Monitor(reason.into());
            }
        }
    }

    pub(super) fn kill_helper(&mut self) {
        if let Some(helper) = self.helper.take() {
            helper.kill();
        }
    }

    /// Whether the group's I/O was paused at any time since `began`. If so, the caller ignores a `monitor`
    /// failure. A pause is not detected immediately, so first wait until either a pause is reported or the
    /// target confirms the claim again.
    async fn was_paused_since(&mut self, began: Moment) -> bool {
        let failed = now();
        let is_known = self.io.wait_for(|io| io.confirmed.is_none_or(|at| at > failed));
        drop(timeout(PAUSE_DETECTION_MAX, is_known).await);
        let io = *self.io.borrow();
        let was_paused = io.confirmed.is_none() || io.resumed >= began;
        if was_paused {
            self.permanent_failure = false;
        }
        was_paused
    }

    async fn stop(&mut self) -> Result<(), ResourceError> {
        let limit = self.spec.timeout(Operation::Stop);
        if let Some(mut helper) = self.helper.take() {
            helper.kill();
            // `stop` must not overlap with `start`.
            if self.is_starting && timeout(limit, helper.ended()).await.is_err() {
                return Err(ResourceError::StartUnkillable);
            }
        }
        let result = match self.spec.stop.clone() {
            Some(words) => {
                self.command(Operation::Stop, &words).await.map_err(|error| ResourceError::Stop(error.into()))
            }
            None => Ok(()),
        };
        let Some(mut process) = self.process.take() else { return result };
        if self.spec.stop.is_none() || result.is_err() {
            process.terminate();
        }
        if timeout(limit, process.ended()).await.is_err() {
            process.kill();
            // A process that is blocked on an unreachable LUN cannot exit until its I/O fails. Return an
            // error in that case, so that the daemon kills the whole group and fails the I/O.
            if timeout(limit, process.ended()).await.is_err() {
                return Err(ResourceError::Unkillable);
            }
        }
        Ok(())
    }

    /// Runs a command to completion, or kills it at its timeout.
    pub(super) async fn command(
        &mut self,
        operation: Operation,
        words: &[String],
    ) -> Result<(), ResourceError> {
        let (agent, limit) = (self.spec.agent, self.spec.timeout(operation));
        let run = self.launch(operation, words);
        let helper = self.helper.insert(run);
        let Ok(exit) = timeout(limit, helper.ended()).await else {
            helper.kill();
            return Err(ResourceError::Timeout(limit));
        };
        self.helper = None;
        if operation == Operation::Start {
            self.start_not_run = matches!(exit, Exit::NotStarted(_) | Exit::Code(NOT_EXECUTABLE | NOT_FOUND));
        }
        let is_permanent = match exit {
            Exit::Code(code) => agent.is_permanent(code),
            // An agent that cannot be executed for `start` is not installed, so a retry would fail too.
            Exit::NotStarted(_) => agent != Agent::Commands && operation == Operation::Start,
            _ => false,
        };
        if is_permanent && operation != Operation::Stop {
            self.permanent_failure = true;
        }
        exit.judge(agent, operation)
    }

    pub(super) fn launch(&self, operation: Operation, words: &[String]) -> Run {
        let launch =
            self.spec.launch(operation, words, &[self.environment.as_slice(), &self.variables].concat());
        let starts = matches!(operation, Operation::Run | Operation::Start | Operation::MigrateFrom);
        let record = self.record.clone().filter(|_| starts);
        let suspends = starts && self.spec.on_expiry() != OnExpiry::Continue;
        // Kill a command's leftover processes, except after one that brings the resource up, whose background
        // processes are the resource itself.
        self.guard.launch(
            operation.label(&self.spec.name),
            launch,
            !matches!(operation, Operation::Start | Operation::MigrateFrom),
            suspends,
            record,
        )
    }
}

async fn next_route(orders: &mut UnboundedReceiver<Order>) -> Route {
    while let Some(order) = orders.recv().await {
        if let Order::Send(route) = order {
            return route;
        }
    }
    std::future::pending().await
}

pub(super) async fn ended(process: &mut Option<Run>) -> ResourceError {
    match process {
        Some(process) => process.ended().await.into(),
        None => std::future::pending().await,
    }
}
