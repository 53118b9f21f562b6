//! The main loop of the guard process.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::net::{Shutdown, shutdown};
use rustix::process::getppid;
use rustix::thread::set_name;
use tokio::io::{AsyncBufReadExt as _, AsyncWrite, BufReader};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

use super::farewell::Farewell;
use super::protocol::{Answer, GuardRequest};
use super::record::Record;
use super::runs::{respond, watch};
use super::{cleanup, subreaper};
use crate::cluster::membership::driver::now;
use crate::limits::{GUARD_LINES_MAX, KILL_WAIT};
use crate::node_daemon::policy::Moment;
use crate::supervisor::cgroup::Cgroup;
use crate::supervisor::tree::{become_subreaper, kill_children, kill_children_within, reap};
use crate::supervisor::{ignore_signals, send, standard_input};
use crate::tasks;

/// Maximum interval between two checks of the lease.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The stop records of the resources that the guard must stop when it exits.
#[derive(Default)]
struct Records {
    /// The stop records by file path. The value is an in-memory copy of the record, or `None` if this guard
    /// did not start the resource.
    all: BTreeMap<PathBuf, Option<Record>>,
    /// The stop record path of each resource whose `start` command is still running, keyed by that command's
    /// `run` number.
    starting: BTreeMap<u32, PathBuf>,
}

impl Records {
    /// Whether all records were removed by a successful stop, and not with their directory.
    fn have_stopped(&self) -> bool {
        self.all.keys().all(|path| !path.exists() && path.parent().is_some_and(Path::exists))
    }
}

/// Runs a guard in `cgroup`. Standard input is the socket to its daemon. Returns when all its processes are
/// dead and the resources are stopped.
///
/// # Errors
/// Fails if the setup or the connection to the daemon fails.
pub fn main(cgroup: Option<PathBuf>) -> io::Result<()> {
    // The guard is started as /proc/self/exe, and would otherwise be listed as `exe`.
    set_name(c"lunkeep-guard")?;
    let daemon = getppid();
    let cgroup = cgroup.map(Cgroup::at);
    // Enter the cgroup before starting any children, so that they inherit it.
    cgroup.as_ref().map_or(Ok(()), Cgroup::enter)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    become_subreaper()?;
    let mut records = Records::default();
    let mut farewell = None;
    let result = runtime.block_on(guard(&mut records, &mut farewell));
    // Half-close the socket to tell the daemon that the guard is exiting and must not be interrupted. Unlike
    // sending a message, this cannot block.
    let _ = shutdown(io::stdin(), Shutdown::Write);
    // Shut down the runtime first. This closes the programs' output pipes, which frees descriptors for
    // scanning /proc. It also ensures that no new program is sent to a supervisor that is still starting.
    runtime.shutdown_background();
    if let Some(cgroup) = &cgroup {
        // Leave the cgroup before killing it. If leaving fails, the guard dies too and the daemon cleans up.
        let _ = cgroup.leave();
        cgroup.kill();
    }
    // Kill child processes directly too, since they may have left the cgroup. Do this before waiting for the
    // cgroup to empty, which can block while a LUN is hung.
    if !kill_children_within(KILL_WAIT) {
        // Some processes have not exited yet. Run the `stop` commands without waiting for them, but skip
        // resources whose `start` command may still be running. The later call to `cleanup::stop` handles the
        // skipped resources and retries any failed stops.
        let mut started = records.all.clone();
        started.retain(|path, _| !records.starting.values().any(|starting| starting == path));
        cleanup::stop(&started);
        kill_children();
    }
    if let Some(cgroup) = cgroup {
        cgroup.end();
    }
    cleanup::stop(&records.all);
    // Kill any `stop` command that has timed out, so that it cannot overlap the group's next start.
    kill_children();
    if let Some(farewell) = farewell.filter(|_| records.have_stopped()) {
        farewell.send_if_dead(daemon);
    }
    result
}

/// Handles the daemon's requests, and returns when all programs must be killed. Never blocks on a disk or a
/// process, so that an expired lease is detected on time.
async fn guard(records: &mut Records, farewell: &mut Option<Farewell>) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(standard_input()?);
    let _handlers = ignore_signals()?;
    let mut children = signal(SignalKind::child())?;
    let (says, said) = mpsc::channel(GUARD_LINES_MAX);
    let (output, lines) = mpsc::channel(GUARD_LINES_MAX);
    tasks::spawn(answer(writer, said, lines));
    let mut asks = BufReader::new(reader).lines();
    let mut programs = HashMap::new();
    let mut subreapers = JoinSet::new();
    // Start the next supervisor process in advance, because it takes longer to start than most programs.
    let mut next = spawn_blocking(subreaper::start);
    let mut kill_at = Moment::MAX;
    let suspend_at = tokio::sync::watch::Sender::new(Moment::MAX);
    loop {
        // Check before reading requests: a late renewal must not revive an expired lease.
        let left = kill_at.saturating_sub(now());
        if left.is_zero() {
            // The daemon is alive, and would have to wait for `send_if_dead`.
            *farewell = None;
            return Ok(());
        }
        tokio::select! {
            ask = asks.next_line() => {
                let Some(line) = ask? else { return Ok(()) };
                let ask = serde_json::from_str(&line)?;
                match ask {
                    GuardRequest::Lease(lease) => {
                        kill_at = lease.kill_at;
                        suspend_at.send_replace(lease.suspend_at);
                        respond(&says, Answer::Leased(kill_at))?;
                    }
                    GuardRequest::Farewell(next) => *farewell = Some(next),
                    GuardRequest::Adopt(paths) => {
                        records.all.extend(paths.into_iter().map(|path| (path, None)));
                        return Ok(());
                    }
                    GuardRequest::Run { run, whole, suspends, ref record, .. } => {
                        if let Some((path, copy)) = record.as_deref() {
                            records.all.insert(path.clone(), Some(copy.clone()));
                            records.starting.extend((!whole).then(|| (run, path.clone())));
                        }
                        let (asks, asked) = mpsc::unbounded_channel();
                        drop(asks.send(ask));
                        programs.insert(run, asks);
                        let subreaper = std::mem::replace(&mut next, spawn_blocking(subreaper::start));
                        let lease = suspends.then(|| suspend_at.subscribe());
                        subreapers.spawn(tasks::boxed(watch(run, subreaper, asked, lease, says.clone(), output.clone())));
                    }
                    // Forward the request to the program's task, unless the program has already exited.
                    GuardRequest::Terminate(run) | GuardRequest::Kill(run) => drop(programs.get(&run).map(|asks| asks.send(ask))),
                }
            }
            Some(ended) = subreapers.join_next() => {
                let run = ended??;
                programs.remove(&run);
                records.starting.remove(&run);
            }
            // Reap orphans.
            _ = children.recv() => drop(reap(|_, _| {})),
            // Limit the sleep, because this timer stops during a system suspend while the lease's clock keeps
            // running.
            () = tokio::time::sleep(left.min(PAUSE_MAX)) => {}
        }
    }
}

/// Writes messages to the daemon. Replies take priority over program output.
async fn answer(
    mut writer: impl AsyncWrite + Unpin,
    mut said: mpsc::Receiver<Answer>,
    mut lines: mpsc::Receiver<Answer>,
) {
    loop {
        let answer = tokio::select! {
            biased;
            answer = said.recv() => answer,
            line = lines.recv() => line,
        };
        let Some(answer) = answer else { return };
        if send(&mut writer, &answer).await.is_err() {
            return;
        }
    }
}
