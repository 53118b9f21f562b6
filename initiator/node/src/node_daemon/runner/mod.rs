//! Runs the resources of one group. Each has a task that starts, monitors and stops it through the group's
//! guard.
//!
//! | resource | started when | fails when | stopped by |
//! |---|---|---|---|
//! | `run` | it runs, and `monitor`, if there is one, has succeeded | it ends, or `monitor` fails | `stop`, then SIGTERM, then SIGKILL |
//! | `start` | the command has ended with 0 | `monitor` fails | `stop`, which must end with 0 |
//!
//! When the group is killed, its guard runs the `stop` commands; see `cleanup`.

mod migration;
mod task;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use self::migration::LastLines;
pub(crate) use self::migration::{Order, Route};
use self::task::ResourceTask;
use super::agent::Operation;
use super::cleanup::{self, Cleanup};
use super::guard::{Farewell, Guard, Guards, Listener, Record, Stops};
use super::outcome::ResourceError;
use super::policy::{Attempt, Cleaned, CleanupRequest, Lease, Moment, can_block};
use super::settings::{GroupSettings, ResourceSettings};
use crate::cluster::membership::driver::now;
use crate::limits::{GUARD_PAUSE, GUARD_REST};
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
    /// The resource is ready to arrive from another node.
    Receiving,
    /// The resource was sent to another node, or runs on here.
    Sent(Attempt, Result<(), ResourceError>),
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
    /// By resource ID: its settings, of which a reload can change some while it runs.
    settings: HashMap<usize, watch::Sender<ResourceSettings>>,
    /// By resource ID: where the steps of a migration go.
    orders: HashMap<usize, UnboundedSender<Order>>,
    last_lines: LastLines,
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
        let last_lines = LastLines::default();
        let recorded = last_lines.clone();
        let listener: Listener = Arc::new(move |label, line| {
            recorded.record(label, &line);
            listener(label, line);
        });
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
            settings: HashMap::new(),
            orders: HashMap::new(),
            last_lines,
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
        for (id, resource) in self.ids.iter().zip(&spec.resources) {
            if let Some(settings) = self.settings.get(id) {
                settings.send_replace(resource.clone());
            }
        }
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

    /// Starts a resource or, with `arrival`, prepares for it to arrive from another node.
    pub(crate) fn start(&mut self, resource: usize, arrival: Option<Route>) {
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
        let (sender, orders) = mpsc::unbounded_channel();
        self.orders.insert(id, sender);
        let (settings, latest_spec) = watch::channel(spec.clone());
        self.settings.insert(id, settings);
        let task = ResourceTask {
            latest_spec,
            orders,
            last_lines: self.last_lines.clone(),
            variables: Vec::new(),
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
        self.tasks.push(tasks::spawn(task.run(id, arrival, stop, self.reporter())).abort_handle());
    }

    /// Passes a step of a migration to a resource's task, unless that has ended.
    pub(crate) fn order(&self, resource: usize, order: Order) {
        if let Order::Send(_) = order {
            self.last_lines.clear();
        }
        if let Some(orders) = self.orders.get(&self.id(resource)) {
            drop(orders.send(order));
        }
    }

    pub(crate) fn needs_tunnel(&self) -> bool {
        self.spec.needs_tunnel()
    }

    /// The latest line that the command which sends a resource has printed.
    pub(crate) fn progress(&self) -> Option<String> {
        let resource = self.spec.resources.get(self.spec.migrating().next()?)?;
        self.last_lines.of(&Operation::MigrateTo.label(&resource.name), 1).pop()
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
        self.settings.clear();
        self.orders.clear();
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
