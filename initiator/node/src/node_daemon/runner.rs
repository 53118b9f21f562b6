//! Runs the resources of one group. Each has a task that starts, monitors and stops it through the group's
//! guard.
//!
//! | resource | started when | fails when | stopped by |
//! |---|---|---|---|
//! | `run` | it runs, and `monitor`, if there is one, has succeeded | it ends, or `monitor` fails | `stop`, then SIGTERM, then SIGKILL |
//! | `start` | the command has ended with 0 | `monitor` fails | `stop`, which must end with 0 |
//!
//! When the group is killed, its guard runs the `stop` commands; see `cleanup`.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::watch;
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::agent::{Agent, NOT_EXECUTABLE, NOT_FOUND, Operation};
use super::cleanup::{self, Cleanup};
use super::guard::{Farewell, Guard, Guards, Listener, Record, Run, Stops};
use super::outcome::{Exit, ResourceError};
use super::policy::{Cleaned, CleanupRequest, Lease, Moment, can_block};
use super::settings::{GroupSettings, OnExpiry, ResourceSettings, Start};
use crate::cluster::membership::driver::now;
use crate::limits::{GUARD_PAUSE, GUARD_REST, PAUSE_DETECTION_MAX, READY_PAUSE};
use crate::tasks;

/// An event from a group's resources. Each `usize` is a resource's ID, which is its index until a reload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResourceEvent {
    Started(usize),
    /// The resource did not start, has exited, or has failed its monitor. If `permanent`, a retry on this node
    /// cannot succeed.
    Failed {
        id: usize,
        error: ResourceError,
        permanent: bool,
    },
    /// An attempt to stop the resource has finished.
    Stopped(usize, Result<(), ResourceError>),
    /// All processes of the group are dead.
    Killed,
}

/// Sends resource events, each tagged with its group's index and its generation number
/// ([`ResourceRunner::life`]).
pub(crate) type EventSender = UnboundedSender<(usize, u32, ResourceEvent)>;

/// Whether the group's I/O is paused. Resource tasks use this to ignore `monitor` failures during a pause.
#[derive(Clone, Copy, Debug)]
struct IoState {
    /// When the target last confirmed the claim; `None` while I/O is paused.
    confirmed: Option<Moment>,
    /// When the last pause ended.
    resumed: Moment,
}

/// The processes of one group.
pub(crate) struct ResourceRunner {
    group: usize,
    spec: Arc<GroupSettings>,
    /// The ID of each resource. Unlike its index, it survives a reload, and so do its task and its events.
    ids: Vec<usize>,
    next_id: usize,
    guards: Guards,
    listener: Listener,
    events: EventSender,
    environment: Vec<(String, String)>,
    guard: Option<Guard>,
    /// Cancelled once all earlier guard processes have exited and their resources have stopped.
    ended: Option<CancellationToken>,
    /// The directory that records how to stop each resource.
    records: PathBuf,
    /// Whether the current guard process has started a resource that has a `stop` command.
    has_records: bool,
    cleaned: (UnboundedSender<Vec<Cleaned>>, UnboundedReceiver<Vec<Cleaned>>),
    io: watch::Sender<IoState>,
    lease: Lease,
    /// The epoch that the guard's farewell names.
    farewell: Option<u32>,
    /// The earliest time at which `rest` may start another idle guard process.
    next_idle_guard_at: Moment,
    life: u32,
    /// By resource ID: a token that is cancelled to stop the resource.
    stops: HashMap<usize, CancellationToken>,
    tasks: Vec<AbortHandle>,
}

impl ResourceRunner {
    /// Creates the resource runner for the group with index `group`, which is included in each event. `state`
    /// is the node's state directory, where the runner records how to stop each started resource.
    pub(crate) fn new(
        group: usize,
        spec: Arc<GroupSettings>,
        state: &Path,
        guards: Guards,
        listener: Listener,
        events: EventSender,
    ) -> Self {
        Self {
            records: cleanup::directory(state).join(&spec.name),
            ids: (0..spec.resources.len()).collect(),
            next_id: spec.resources.len(),
            group,
            spec,
            guards,
            listener,
            events,
            environment: Vec::new(),
            guard: None,
            ended: None,
            has_records: false,
            cleaned: mpsc::unbounded_channel(),
            io: watch::channel(IoState { confirmed: Some(Moment::MAX), resumed: Moment::ZERO }).0,
            lease: Lease::until(Moment::ZERO),
            farewell: None,
            next_idle_guard_at: Moment::ZERO,
            life: 0,
            stops: HashMap::new(),
            tasks: Vec::new(),
        }
    }

    /// Adopts the group's present settings. Resources that they change or remove must have stopped.
    pub(super) fn follow(&mut self, spec: &Arc<GroupSettings>) {
        if Arc::ptr_eq(&self.spec, spec) {
            return;
        }
        let ids = spec.resources.iter().zip(self.next_id..).map(|(resource, unused)| {
            self.spec.position(&resource.name).map_or(unused, |index| self.id(index))
        });
        self.ids = ids.collect();
        self.next_id += spec.resources.len();
        self.spec = Arc::clone(spec);
    }

    fn id(&self, index: usize) -> usize {
        self.ids.get(index).copied().unwrap_or(index)
    }

    /// The index of the resource with this ID, unless a reload has removed it.
    pub(super) fn index(&self, id: usize) -> Option<usize> {
        self.ids.iter().position(|known| *known == id)
    }

    /// Stops leftover resources: those that are recorded as started, and those that `monitor` finds running
    /// when it is run with `environment`. Increments the generation ([`ResourceRunner::life`]), and sends
    /// [`ResourceEvent::Killed`] when done.
    pub(super) fn clean(&mut self, environment: &[(String, String)], request: CleanupRequest) {
        let ended = self.end_with(Some(self.cleanup(environment, request)));
        self.report_killed(ended);
    }

    /// Returns the per-resource results of stopping leftover resources, once that has finished. The results
    /// are available before [`ResourceEvent::Killed`] is sent.
    pub(super) fn poll_cleaned(&mut self) -> Option<Vec<Cleaned>> {
        self.cleaned.1.try_recv().ok()
    }

    /// Whether the current guard has started a resource that has a `stop` command.
    pub(super) const fn has_records(&self) -> bool {
        self.has_records
    }

    fn cleanup(&self, environment: &[(String, String)], request: CleanupRequest) -> Cleanup {
        let configured = self.spec.resources.iter().enumerate().filter_map(|(index, resource)| {
            let boot = (request.assume_started && can_block(resource)).then(Record::this_boot);
            Some(Record { boot, ..cleanup::record(&self.spec, index, environment)? })
        });
        Cleanup {
            group: self.spec.name.clone(),
            directory: self.records.clone(),
            guards: self.guards.clone(),
            listener: Arc::clone(&self.listener),
            configured: configured.collect(),
            only_if_lost: false,
            abandon: request.abandon,
        }
    }

    /// A generation number that each kill increments. Events of earlier generations are obsolete.
    pub(crate) const fn life(&self) -> u32 {
        self.life
    }

    /// Sets the environment variables for subsequent resource commands.
    pub(crate) fn supply(&mut self, environment: Vec<(String, String)>) {
        self.environment = environment;
    }

    /// Updates the I/O state that the resource tasks see. `confirmed` is when the target last confirmed the
    /// claim, or `None` while I/O is paused. An expired lease counts as a pause.
    pub(super) fn observe_claim(&self, now: Moment, confirmed: Option<Moment>) {
        let confirmed = confirmed.filter(|_| now < self.lease.suspend_at);
        self.io.send_if_modified(|io| {
            if io.confirmed.is_none() {
                io.resumed = now;
            }
            std::mem::replace(&mut io.confirmed, confirmed) != confirmed
        });
    }

    /// Extends the guard's lease.
    pub(crate) fn lease(&mut self, now: Moment, lease: Lease) {
        if now >= self.lease.suspend_at {
            // The resources were suspended, perhaps during a stall of this process.
            self.observe_claim(now, None);
        }
        self.lease = lease;
        if let Some(guard) = &self.guard {
            guard.lease(lease);
        }
    }

    /// Gives the guard the farewell that `sign` makes for the claim `epoch`, unless it has it already.
    pub(super) fn leave_farewell(&mut self, epoch: u32, sign: impl FnOnce() -> Option<Farewell>) {
        if let Some(guard) = self.guard.as_ref().filter(|_| self.farewell != Some(epoch))
            && let Some(farewell) = sign()
        {
            guard.leave_farewell(farewell);
            self.farewell = Some(epoch);
        }
    }

    /// Keeps an idle guard process running while the group is not on this node. This speeds up failover,
    /// because starting a guard and moving it into its cgroup takes longer than claiming the LUNs.
    pub(crate) fn rest(&mut self, now: Moment) {
        let lease = Lease::until(now + GUARD_REST);
        if self.guard.is_none() && now >= self.next_idle_guard_at {
            (self.lease, self.next_idle_guard_at) = (lease, now + GUARD_PAUSE);
            self.prepare();
        } else if self.guard.is_some() && self.lease.kill_at < now + GUARD_REST / 2 {
            self.lease(now, lease);
        }
    }

    /// Starts the guard (watchdog) process early, so that it initializes while the LUNs are being claimed.
    /// Does nothing if it is already running.
    pub(crate) fn prepare(&mut self) {
        // Ignore an error here. It is reported later, when a resource needs the guard.
        drop(self.guard());
    }

    pub(crate) fn start(&mut self, resource: usize) {
        let Some(spec) = self.spec.resources.get(resource).cloned() else { return };
        let id = self.id(resource);
        self.stops.remove(&id);
        let guard = match self.guard() {
            Ok(guard) => guard,
            Err(error) => {
                let error = ResourceError::NoGuard(error.to_string());
                return self.reporter()(ResourceEvent::Failed { id, error, permanent: false });
            }
        };
        let stop = CancellationToken::new();
        self.stops.insert(id, stop.clone());
        let record = cleanup::record(&self.spec, resource, &self.environment);
        // Include the guard process's PID in the stop record's file name. Otherwise a guard that survives
        // from a previous daemon could find the record at a path that it tracks, and stop the newly started
        // resource.
        let record = record.map(|record| {
            let path = self.records.join(format!("{}.{}", spec.name, guard.id()));
            (path, Record { boot: Some(Record::this_boot()), ..record })
        });
        self.has_records |= record.is_some();
        let task = ResourceTask {
            record,
            has_started: false,
            start_not_run: false,
            io: self.io.subscribe(),
            spec,
            guard,
            environment: self.environment.clone(),
            process: None,
            helper: None,
            is_starting: false,
            permanent_failure: false,
        };
        self.tasks.retain(|task| !task.is_finished());
        self.tasks.push(tasks::spawn(task.run(id, stop, self.reporter())).abort_handle());
    }

    /// Stops a resource, even if it is still starting.
    pub(crate) fn stop(&mut self, resource: usize) {
        let id = self.id(resource);
        match self.stops.get(&id) {
            Some(stop) => stop.cancel(),
            None => self.reporter()(ResourceEvent::Stopped(id, Ok(()))),
        }
    }

    /// Kills the group's processes and stops its resources. Increments the generation
    /// ([`ResourceRunner::life`]), and sends [`ResourceEvent::Killed`] when done.
    pub(crate) fn kill(&mut self) {
        let ended = self.end();
        self.report_killed(ended);
    }

    /// Sends [`ResourceEvent::Killed`] once `ended` completes.
    fn report_killed(&self, ended: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let report = self.reporter();
        tasks::spawn(async move {
            ended.await;
            report(ResourceEvent::Killed);
        })
        .abort_handle()
    }

    /// Kills the group's processes and stops its resources. The future completes when this and all earlier
    /// kills have finished.
    pub(crate) fn end(&mut self) -> impl Future<Output = ()> + Send + 'static {
        let request = CleanupRequest { assume_started: true, ..CleanupRequest::default() };
        let cleanup = self.has_records.then(|| self.cleanup(&self.environment, request));
        self.end_with(cleanup.map(|cleanup| Cleanup { only_if_lost: true, ..cleanup }))
    }

    fn end_with(&mut self, cleanup: Option<Cleanup>) -> WaitForCancellationFutureOwned {
        self.life = self.life.wrapping_add(1);
        self.next_idle_guard_at = now() + GUARD_PAUSE;
        self.tasks.drain(..).for_each(|task| task.abort());
        self.stops.clear();
        self.has_records = false;
        self.farewell = None;
        let ended = CancellationToken::new();
        let (guard, before) = (self.guard.take(), self.ended.replace(ended.clone()));
        let (done, cleaned) = (ended.clone(), self.cleaned.0.clone());
        tasks::spawn(async move {
            let mut stops = Stops::new();
            match guard {
                Some(guard) if cleanup.is_some() => stops = guard.end().await,
                Some(guard) => guard.kill().await,
                None => {}
            }
            if let Some(before) = before {
                before.cancelled().await;
            }
            if let Some(cleanup) = cleanup {
                drop(cleaned.send(cleanup.run(stops).await));
            }
            done.cancel();
        });
        ended.cancelled_owned()
    }

    fn guard(&mut self) -> io::Result<Guard> {
        if let Some(guard) = &self.guard {
            return Ok(guard.clone());
        }
        let guard = Guard::start(&self.guards, &self.spec.name, self.lease, Arc::clone(&self.listener))?;
        self.tasks.push(self.report_killed(guard.watch()));
        self.guard = Some(guard.clone());
        Ok(guard)
    }

    /// Whether the guard's lease has expired without the guard exiting.
    pub(crate) fn is_stuck(&self, now: Moment) -> bool {
        self.guard.as_ref().is_some_and(|guard| guard.leased() < now)
    }

    /// Returns a function that sends events of the present generation.
    fn reporter(&self) -> impl Fn(ResourceEvent) + Send + Sync + use<> {
        let Self { group, life, .. } = *self;
        let events = self.events.clone();
        // Ignore a failed send: the receiver is dropped during shutdown.
        move |event| drop(events.send((group, life, event)))
    }
}

/// The task of one resource.
struct ResourceTask {
    spec: ResourceSettings,
    guard: Guard,
    environment: Vec<(String, String)>,
    record: Option<(PathBuf, Record)>,
    has_started: bool,
    /// The `start` command could not be executed.
    start_not_run: bool,
    io: watch::Receiver<IoState>,
    /// The process of a `run` resource.
    process: Option<Run>,
    /// The running `start`, `stop` or `monitor` command.
    helper: Option<Run>,
    /// Whether the running command is `start`.
    is_starting: bool,
    /// A retry on this node cannot succeed.
    permanent_failure: bool,
}

impl ResourceTask {
    async fn run(mut self, id: usize, stop: CancellationToken, report: impl Fn(ResourceEvent) + Sync) {
        let failed = async {
            while let Err(error) = self.start().await {
                // The guard holds the next attempt back until the lease is renewed.
                if error != ResourceError::Ended(Exit::Expired) {
                    return error;
                }
            }
            self.has_started = true;
            report(ResourceEvent::Started(id));
            self.watch().await
        };
        tokio::select! {
            error = failed => report(ResourceEvent::Failed { id, error, permanent: self.permanent_failure }),
            () = stop.cancelled() => {}
        }
        stop.cancelled().await;
        let mut stopped = self.stop().await;
        if stopped.is_ok() || self.is_assumed_never_started() {
            stopped = stopped.and(self.forget().await);
        }
        report(ResourceEvent::Stopped(id, stopped));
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

    async fn start(&mut self) -> Result<(), ResourceError> {
        let limit = self.spec.timeout(Operation::Start);
        match self.spec.start.clone() {
            Start::Command(words) => {
                self.is_starting = true;
                let started = self.command(Operation::Start, &words).await;
                // Leave `is_starting` set if the `start` command timed out, because its process may still be
                // alive.
                self.is_starting = self.helper.is_some();
                started
            }
            Start::Process(words) => {
                let mut process = self.launch(Operation::Run, &words);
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

    /// Waits until the resource fails, and returns the reason.
    async fn watch(&mut self) -> ResourceError {
        let mut process = self.process.clone();
        let failed = async {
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
        };
        tokio::select! {
            reason = failed => reason,
            reason = ended(&mut process) => reason,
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
    async fn command(&mut self, operation: Operation, words: &[String]) -> Result<(), ResourceError> {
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

    fn launch(&self, operation: Operation, words: &[String]) -> Run {
        let launch = self.spec.launch(operation, words, &self.environment);
        let starts = matches!(operation, Operation::Run | Operation::Start);
        let record = self.record.clone().filter(|_| starts);
        let suspends = starts && self.spec.on_expiry() != OnExpiry::Continue;
        // Kill a command's leftover processes, except after `start`, whose background processes are the
        // resource itself.
        self.guard.launch(
            operation.label(&self.spec.name),
            launch,
            operation != Operation::Start,
            suspends,
            record,
        )
    }
}

async fn ended(process: &mut Option<Run>) -> ResourceError {
    match process {
        Some(process) => process.ended().await.into(),
        None => std::future::pending().await,
    }
}
