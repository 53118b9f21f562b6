//! The daemon's handle for a guard process.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, pipe};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::farewell::Farewell;
use super::launch::Launch;
use super::protocol::{Answer, GuardRequest, Report};
use super::record::Record;
use crate::limits::GUARD_GRACE;
use crate::node_daemon::outcome::{Exit, ResourceError};
use crate::node_daemon::policy::{Lease, Moment};
use crate::supervisor::cgroup::{Cgroup, Cgroups};
use crate::supervisor::tree::{kill_all, kill_below};
use crate::supervisor::{children, forward, own_program};
use crate::tasks;

/// The state of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Asked,
    Running,
    Ended(Exit),
}

struct Known {
    name: String,
    state: watch::Sender<State>,
}

/// Called with the name of a program and a line that it wrote.
pub(crate) type Listener = Arc<dyn Fn(&str, String) + Send + Sync>;

/// The result of each `stop` that a guard ran at its exit, by resource name.
pub(crate) type Stops = BTreeMap<String, Result<(), ResourceError>>;

struct Shared {
    pid: Pid,
    cgroup: Option<Cgroup>,
    runs: Mutex<HashMap<u32, Known>>,
    next: AtomicU32,
    /// The expiry time of the latest lease that the guard process has acknowledged.
    leased: watch::Sender<Moment>,
    /// The guard has begun its exit, or is dead.
    exiting: CancellationToken,
    stops: Mutex<Stops>,
    /// The guard and all its processes are dead.
    gone: watch::Sender<bool>,
}

/// Tracks the daemon's guard processes, which are its only children. Clones share their state.
#[derive(Clone)]
pub(crate) struct Guards {
    cgroups: Option<Cgroups>,
}

impl Guards {
    /// Makes this process a subreaper, so that it can kill the orphans of a killed guard. With `cgroups`,
    /// each guard gets a cgroup.
    ///
    /// # Errors
    /// Fails if this process cannot become a subreaper.
    pub(crate) fn new(cgroups: Option<Cgroups>) -> io::Result<Self> {
        children::adopt_orphans()?;
        Ok(Self { cgroups })
    }

    /// Whether each guard's processes can be killed through a cgroup.
    pub(crate) const fn have_cgroups(&self) -> bool {
        self.cgroups.is_some()
    }

    /// Cleans up after a guard has exited: kills the processes in its cgroup, and all orphaned processes that
    /// belong to no other guard. Blocks until they are dead.
    fn ended(&self, guard: Pid, cgroup: Option<&Cgroup>) {
        // Signal the cgroup now and wait for it last, so that an unkillable process does not keep the others
        // from being killed.
        if let Some(cgroup) = cgroup {
            cgroup.kill();
        }
        children::forget(guard);
        kill_all(|| self.orphans());
        if let Some(cgroup) = cgroup {
            cgroup.end();
        }
    }

    /// The processes that dead guards have left behind.
    fn orphans(&self) -> io::Result<Vec<Pid>> {
        let mut left = children::orphans()?;
        left.retain(|pid| !self.cgroups.as_ref().is_some_and(|cgroups| cgroups.have(*pid)));
        Ok(left)
    }
}

/// A handle to a group's guard (watchdog) process. When the last handle is dropped, the guard kills all
/// processes that it started.
#[derive(Clone)]
pub(crate) struct Guard {
    shared: Arc<Shared>,
    asks: mpsc::UnboundedSender<GuardRequest>,
}

impl Guard {
    /// Starts a guard for `group`, as the subcommand `guard` of this program. Needs a tokio runtime.
    ///
    /// # Errors
    /// Fails if the cgroup, the socket or the process cannot be created.
    pub(crate) fn start(guards: &Guards, group: &str, lease: Lease, listener: Listener) -> io::Result<Self> {
        let cgroup = guards.cgroups.as_ref().map(|cgroups| cgroups.create(group)).transpose()?;
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let (reports, reporter) = io::pipe()?;
        let reports = pipe::Receiver::from_owned_fd(reports.into())?;
        let mut command = own_program("guard");
        command.process_group(0).stdin(OwnedFd::from(theirs)).stdout(reporter);
        command.args(cgroup.as_ref().map(Cgroup::path));
        let started = children::spawn(&mut command).map(|child| Pid::from_child(&child));
        // Closes this process's copies of the guard's socket and pipe.
        drop(command);
        if let (Err(_), Some(cgroup)) = (&started, &cgroup) {
            cgroup.end();
        }
        let pid = started?;
        let (reader, writer) = UnixStream::from_std(ours)?.into_split();
        let (asks, asked) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            pid,
            cgroup,
            runs: Mutex::default(),
            next: AtomicU32::new(0),
            leased: watch::channel(lease.kill_at).0,
            exiting: CancellationToken::new(),
            stops: Mutex::default(),
            gone: watch::channel(false).0,
        });
        tasks::spawn(forward(writer, asked));
        tasks::spawn(listen(reader, reports, Arc::clone(&shared), listener, guards.clone()));
        let guard = Self { shared, asks };
        guard.lease(lease);
        Ok(guard)
    }

    pub(crate) fn lease(&self, lease: Lease) {
        self.ask(GuardRequest::Lease(lease));
    }

    pub(crate) fn leave_farewell(&self, farewell: Farewell) {
        self.ask(GuardRequest::Farewell(farewell));
    }

    /// The expiry time of the last lease that the guard has acknowledged. If that time is long past, the
    /// guard is stuck.
    pub(crate) fn leased(&self) -> Moment {
        *self.shared.leased.borrow()
    }

    /// Starts a program, whose output is labelled `name`. With `whole`, its remaining descendants are killed
    /// when it exits. With `suspends`, it runs only under a valid lease. `record` is written to its path first.
    pub(crate) fn launch(
        &self,
        name: String,
        launch: Launch,
        whole: bool,
        suspends: bool,
        record: Option<(PathBuf, Record)>,
    ) -> Run {
        let run = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let (state, follow) = watch::channel(State::Asked);
        self.shared.runs.lock().insert(run, Known { name, state });
        self.ask(GuardRequest::Run { run, launch, whole, suspends, record: record.map(Box::new) });
        Run { guard: self.clone(), run, state: follow }
    }

    /// The process id of the guard.
    pub(crate) fn id(&self) -> i32 {
        self.shared.pid.as_raw_nonzero().get()
    }

    /// Makes the guard kill its programs and stop the resources. An unresponsive guard is killed instead,
    /// and stops nothing.
    pub(crate) async fn end(self) -> Stops {
        self.lease(Lease { suspend_at: Moment::ZERO, kill_at: Moment::ZERO });
        if timeout(GUARD_GRACE, self.shared.exiting.cancelled()).await.is_err() {
            self.clone().kill().await;
        }
        self.stops().await
    }

    /// Makes a guard that runs no programs stop leftover resources and exit. `records` lists the files that
    /// describe how to stop those resources.
    pub(crate) async fn adopt(self, records: Vec<PathBuf>) -> Stops {
        self.ask(GuardRequest::Adopt(records));
        self.stops().await
    }

    async fn stops(&self) -> Stops {
        self.watch().await;
        self.shared.stops.lock().clone()
    }

    /// Kills the guard and all its descendants, and waits until they are dead.
    pub(crate) async fn kill(self) {
        let shared = Arc::clone(&self.shared);
        let gone = self.watch();
        // Kill the guard's descendants before the guard. Once it is dead they are reparented, and can no
        // longer be found through its PID.
        if !*shared.gone.borrow() {
            let dead = tokio::task::spawn_blocking(move || {
                if let Some(cgroup) = &shared.cgroup {
                    cgroup.kill();
                }
                let pid = shared.pid;
                // Stop the guard so that it starts no more processes. It may have exited already.
                let _ = kill_process(pid, Signal::STOP);
                kill_below(pid);
                let _ = kill_process(pid, Signal::KILL);
            });
            drop(dead.await);
        }
        gone.await;
    }

    /// Completes when the guard and all its processes are dead. Does not keep the guard alive.
    pub(crate) fn watch(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut gone = self.shared.gone.subscribe();
        async move { drop(gone.wait_for(|gone| *gone).await) }
    }

    fn ask(&self, ask: GuardRequest) {
        // Sending fails only if the guard is gone, which `watch` reports.
        drop(self.asks.send(ask));
    }
}

/// A program that a guard runs. Dropping the handle does not stop it.
#[derive(Clone)]
pub(crate) struct Run {
    guard: Guard,
    run: u32,
    state: watch::Receiver<State>,
}

impl Run {
    /// Waits until the program has started.
    ///
    /// # Errors
    /// Returns its exit if it has ended already.
    pub(crate) async fn began(&mut self) -> Result<(), Exit> {
        match self.state.wait_for(|state| *state != State::Asked).await.as_deref() {
            Ok(State::Ended(exit)) => Err(exit.clone()),
            Ok(_) => Ok(()),
            Err(_) => Err(Exit::Guard),
        }
    }

    /// Waits until the program has ended.
    pub(crate) async fn ended(&mut self) -> Exit {
        match self.state.wait_for(|state| matches!(state, State::Ended(_))).await.as_deref() {
            Ok(State::Ended(exit)) => exit.clone(),
            _ => Exit::Guard,
        }
    }

    /// Sends SIGTERM to the program and its descendants. The program has ended when all of them have exited.
    pub(crate) fn terminate(&self) {
        self.guard.ask(GuardRequest::Terminate(self.run));
    }

    /// Kills the program and its descendants.
    pub(crate) fn kill(&self) {
        self.guard.ask(GuardRequest::Kill(self.run));
    }
}

async fn listen(
    reader: OwnedReadHalf,
    reports: pipe::Receiver,
    shared: Arc<Shared>,
    listener: Listener,
    guards: Guards,
) {
    let mut lines = BufReader::new(reader).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let Ok(answer) = serde_json::from_str(&line) else { break };
        let (run, state) = match answer {
            Answer::Leased(until) => {
                shared.leased.send_replace(until);
                continue;
            }
            Answer::Output(run, line) => {
                let name = shared.runs.lock().get(&run).map(|known| known.name.clone());
                if let Some(name) = name {
                    listener(&name, line);
                }
                continue;
            }
            Answer::Began(run) => (run, State::Running),
            Answer::Ended(run, exit) => (run, State::Ended(exit)),
        };
        let ended = matches!(state, State::Ended(_));
        let mut runs = shared.runs.lock();
        if let Some(known) = runs.get(&run) {
            known.state.send_replace(state);
        }
        // Forget exited programs only when the table is large, because their names are needed to label late
        // output.
        if ended && runs.len() > 64 {
            runs.retain(|_, known| !matches!(*known.state.borrow(), State::Ended(_)));
        }
    }
    shared.exiting.cancel();
    let mut reports = BufReader::new(reports).lines();
    while let Ok(Some(line)) = reports.next_line().await {
        match serde_json::from_str(&line) {
            Ok(Report::Output { program, line }) => listener(&program, line),
            Ok(Report::Stopped { resource, result }) => {
                shared.stops.lock().insert(resource, result);
            }
            Err(error) => tracing::warn!(%error, "invalid report from a watchdog"),
        }
    }
    // The pipe closes when the guard exits. If it was killed, its orphans are now children of this process,
    // which must kill them.
    let ended = Arc::clone(&shared);
    drop(tokio::task::spawn_blocking(move || guards.ended(ended.pid, ended.cgroup.as_ref())).await);
    let runs = std::mem::take(&mut *shared.runs.lock());
    for known in runs.into_values() {
        known.state.send_replace(State::Ended(Exit::Guard));
    }
    shared.gone.send_replace(true);
}
