//! The guard's cleanup at exit: it stops the resources that still have a [`Record`], each before its
//! dependencies.
//!
//! Nothing here waits for the daemon, which may be stopped or dead.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::protocol::{Answer, GuardRequest, Report};
use super::record::{Record, Step};
use super::{runs, subreaper};
use crate::limits::GUARD_LINES_MAX;
use crate::node_daemon::agent::{Agent, LAST_SIGNAL, NOT_EXECUTABLE, Operation};
use crate::node_daemon::outcome::{Exit, ResourceError};
use crate::tasks;

/// Maximum length of a report's text. A report must fit one atomic write to a pipe (4096 bytes, pipe(7)),
/// even if JSON escapes every character.
const TEXT_MAX: usize = 500;
/// How long to wait for the last output of a command that has exited.
const OUTPUT_WAIT: Duration = Duration::from_millis(100);

/// Stops the resources described by the stop records at `paths`, which share one directory. Removes the
/// record of each resource that has stopped.
pub(super) fn stop(paths: &BTreeMap<PathBuf, Option<Record>>) {
    if let Err(error) = try_stop(paths) {
        tracing::error!(%error, "cannot stop resources");
    }
}

fn try_stop(paths: &BTreeMap<PathBuf, Option<Record>>) -> io::Result<()> {
    let Some(directory) = paths.keys().next().and_then(|path| path.parent()) else { return Ok(()) };
    let mut records = BTreeMap::new();
    let _lock = if directory.exists() {
        if !paths.keys().any(|path| path.exists()) {
            return Ok(());
        }
        // The guard of an earlier daemon may still be stopping these resources.
        let lock = File::open(directory)?;
        lock.lock()?;
        for path in paths.keys() {
            records.extend(Record::read(path)?.map(|record| (path.clone(), record)));
        }
        Some(lock)
    } else {
        // The state directory was moved or removed. Use the in-memory copies of the records, since any
        // resource that was started may still be active.
        records.extend(paths.iter().filter_map(|(path, copy)| Some((path.clone(), copy.clone()?))));
        None
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(stop_in_order(records));
    runtime.shutdown_background();
    result
}

/// Stops each resource before its dependencies, and continues after a failed stop. Independent resources stop
/// concurrently, so that a slow unmount does not delay the removal of an IP address.
async fn stop_in_order(mut records: BTreeMap<PathBuf, Record>) -> io::Result<()> {
    for record in records.values().filter(|record| record.is_current()) {
        if let Some(abort) = &record.abort {
            // Ignore a failed `abort`: its output is logged, and the stops are tried anyway.
            drop(execute(record, Operation::Stop, abort).await);
        }
    }
    let (mut begun, mut running) = (BTreeSet::new(), JoinSet::new());
    loop {
        let waiting = || records.iter().filter(|(path, _)| !begun.contains(*path));
        let is_free = |record: &Record| !records.values().any(|user| user.after.contains(&record.resource));
        let free = waiting().find(|(_, record)| is_free(record));
        // Records written under different configurations can form a dependency cycle. If no stop is running
        // and none can begin, break the cycle by stopping any resource.
        if let Some((path, record)) = free.or_else(|| waiting().find(|_| running.is_empty())) {
            running.spawn(settle(path.clone(), record.clone()));
            begun.insert(path.clone());
            continue;
        }
        let Some(done) = running.join_next().await else { return Ok(()) };
        records.remove(&done?);
    }
}

async fn settle(path: PathBuf, record: Record) -> PathBuf {
    // Stop systemd units without probing first: `systemctl is-active` misses a unit that is still starting,
    // and `systemctl stop` is cheap.
    let probes = !record.is_current() && record.agent != Agent::Systemd;
    let result = if probes && is_stopped(&record).await { None } else { stop_one(&record).await };
    let removed = if matches!(result, Some(Err(_))) { Ok(()) } else { Record::remove(&path) };
    if let Some(result) =
        removed.err().map(|error| Err(ResourceError::Record(cut(&error.to_string())))).or(result)
    {
        report(&Report::Stopped { resource: record.resource, result });
    }
    path
}

/// Runs the resource's `stop` command. Returns `None` if the command cannot be executed and the resource was
/// not started since boot, so that there is nothing to stop.
async fn stop_one(record: &Record) -> Option<Result<(), ResourceError>> {
    let result = match execute(record, Operation::Stop, &record.stop).await {
        Ok(Exit::NotStarted(_)) if !record.is_current() => return None,
        Ok(exit) => exit.judge(record.agent, Operation::Stop),
        Err(reason) => Err(reason),
    };
    // Ignore a failed plain `stop` command if a probe finds the resource stopped. Unlike an agent, the
    // command may fail merely because the resource was already killed.
    if result.is_err() && record.agent == Agent::Commands && is_stopped(record).await {
        return Some(Ok(()));
    }
    Some(result.map_err(|error| ResourceError::Stop(error.into())))
}

async fn is_stopped(record: &Record) -> bool {
    let Some(probe) = &record.probe else { return false };
    match execute(record, Operation::Probe, probe).await {
        // The `monitor` command could not be executed, perhaps because it is on the group's storage and so
        // unavailable on this node. Treat the resource as stopped only if it was not started since boot.
        Ok(Exit::NotStarted(_)) => !record.is_current(),
        Ok(Exit::Code(NOT_EXECUTABLE..=LAST_SIGNAL)) if record.is_current() => false,
        Ok(Exit::Code(code)) => record.agent.means_stopped(code),
        _ => false,
    }
}

/// Runs a command under a warden, and kills it at its timeout.
async fn execute(record: &Record, operation: Operation, step: &Step) -> Result<Exit, ResourceError> {
    let (asks, asked) = mpsc::unbounded_channel();
    let (says, mut said) = mpsc::channel(4);
    let (output, mut lines) = mpsc::channel(GUARD_LINES_MAX);
    drop(asks.send(GuardRequest::Run {
        run: 0,
        launch: step.launch.clone(),
        whole: true,
        suspends: false,
        record: None,
    }));
    tasks::spawn(runs::watch(0, spawn_blocking(subreaper::start), asked, None, says, output));
    let program = operation.label(&record.resource);
    let forwarded = tasks::spawn(async move {
        while let Some(Answer::Output(_, line)) = lines.recv().await {
            report(&Report::Output { program: program.clone(), line: cut(&line) });
        }
    });
    let ended = async {
        loop {
            match said.recv().await {
                Some(Answer::Ended(_, Exit::NotStarted(reason))) => return Exit::NotStarted(cut(&reason)),
                Some(Answer::Ended(_, exit)) => return exit,
                Some(_) => {}
                None => return Exit::Guard,
            }
        }
    };
    let Ok(exit) = timeout(step.timeout, ended).await else {
        drop(asks.send(GuardRequest::Kill(0)));
        return Err(ResourceError::Timeout(step.timeout));
    };
    drop(timeout(OUTPUT_WAIT, forwarded).await);
    Ok(exit)
}

fn cut(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}

/// Sends `report` to the daemon without blocking. If sending fails, a failed stop is logged instead, and any
/// other report is dropped.
fn report(report: &Report) {
    let mut line = serde_json::to_vec(report).unwrap_or_default();
    line.push(b'\n');
    let stdout = io::stdout();
    if rustix::io::ioctl_fionbio(&stdout, true).and_then(|()| rustix::io::write(&stdout, &line)).is_err()
        && let Report::Stopped { resource, result: Err(reason) } = report
    {
        tracing::error!("cannot stop resource {resource}: {reason}");
    }
}
