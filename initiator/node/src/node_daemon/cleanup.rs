//! Stops the resources that remain active after a group's processes have been killed.
//!
//! A guard stops its own resources as it exits. If stop records remain afterwards, or exist at start-up, the
//! daemon starts a new guard only to stop those resources. So `stop` always runs through the same code,
//! whether the claim, the quorum, the daemon or the guard was lost.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::spawn_blocking;

use super::agent::{Agent, Operation};
use super::guard::{Guard, Guards, Listener, Record, Step, Stops};
use super::outcome::ResourceError;
use super::policy::{Cleaned, Consequence, Lease, Moment};
use super::settings::{self, GroupSettings, Start};

/// The directory that records how to stop each started resource, with one subdirectory per group.
pub(super) fn directory(folder: &Path) -> PathBuf {
    folder.join("started")
}

/// Builds the `Record` that describes how to stop the group's resource with index `place`. The record does
/// not mark the resource as started. Returns `None` if the resource has no `stop` command.
pub(super) fn record(
    group: &GroupSettings,
    place: usize,
    environment: &[(String, String)],
) -> Option<Record> {
    let spec = group.resources.get(place)?;
    let step = |operation, words: &Vec<String>| Step {
        launch: spec.launch(operation, words, environment),
        timeout: spec.timeout(operation),
    };
    // Include indirect dependencies, because an intermediate dependency may have no stop record.
    let mut needs: BTreeSet<usize> = spec.after.iter().copied().collect();
    for (place, resource) in group.resources.iter().enumerate().rev() {
        if needs.contains(&place) {
            needs.extend(&resource.after);
        }
    }
    Some(Record {
        resource: spec.name.clone(),
        after: needs.iter().filter_map(|need| Some(group.resources.get(*need)?.name.clone())).collect(),
        agent: spec.agent,
        process: matches!(spec.start, Start::Process(_)),
        boot: None,
        stop: step(Operation::Stop, spec.stop.as_ref()?),
        probe: spec.monitor.as_ref().map(|words| step(Operation::Probe, words)),
        abort: settings::device_abort(spec).map(|words| step(Operation::Stop, &words)),
    })
}

/// One clean-up of a group.
pub(super) struct Cleanup {
    pub(super) group: String,
    /// The directory of the group's stop records.
    pub(super) directory: PathBuf,
    pub(super) guards: Guards,
    pub(super) listener: Listener,
    /// Fallback stop records, built from the configuration, for resources that have none in `directory`.
    /// Their `boot` field, which marks a resource as started, is honoured only if `directory` has no records
    /// at all.
    pub(super) configured: Vec<Record>,
    /// If true, `configured` is ignored unless `directory` disappeared while the group was running.
    pub(super) only_if_lost: bool,
    /// Resources whose `stop` is not retried if it fails once more.
    pub(super) abandon: BTreeSet<String>,
}

impl Cleanup {
    /// Stops the group's leftover resources. `stops` has the results of the `stop` commands that the group's
    /// previous guard process ran. All processes under that guard must be dead.
    pub(super) async fn run(self, stops: Stops) -> Vec<Cleaned> {
        let directory = self.directory.clone();
        let error = match self.try_run(stops).await {
            Ok(outcome) => return outcome,
            Err(error) => error,
        };
        // The clean-up itself failed, for example because the disk is too full to write stop records. If no
        // resource was started since boot, ban the group from this node but let other nodes start it.
        let records = spawn_blocking(move || Record::list(&directory)).await;
        let is_idle =
            matches!(records, Ok(Ok(records)) if !records.iter().any(|(_, record)| record.is_current()));
        let consequence = if is_idle { Consequence::Ban } else { Consequence::Block };
        vec![Cleaned { resource: None, result: Err(ResourceError::Cleanup(error.to_string())), consequence }]
    }

    async fn try_run(self, mut stops: Stops) -> io::Result<Vec<Cleaned>> {
        let (directory, mut configured) = (self.directory.clone(), self.configured);
        // A guard that finds no directory stops its resources from memory. A new record would block the group.
        configured.retain(|record| !matches!(stops.get(&record.resource), Some(Ok(()))));
        let only_if_lost = self.only_if_lost;
        let list = move || {
            prepare(&directory, if only_if_lost && directory.exists() { Vec::new() } else { configured })
        };
        let left = spawn_blocking(list).await??;
        let untried = left.into_iter().filter(|(_, record)| !stops.contains_key(&record.resource));
        let untried: Vec<PathBuf> = untried.map(|(path, _)| path).collect();
        if !untried.is_empty() {
            let guard = Guard::start(&self.guards, &self.group, Lease::until(Moment::MAX), self.listener)?;
            stops.extend(guard.adopt(untried).await);
        }
        spawn_blocking(move || conclude(&self.directory, stops, &self.abandon)).await?
    }
}

/// Updates the stop records in `directory` from `configured`, and returns them. Adds records for resources
/// that must be probed or stopped, and raises stop timeouts that are below the configured value.
fn prepare(directory: &Path, configured: Vec<Record>) -> io::Result<Vec<(PathBuf, Record)>> {
    let mut records = Record::list(directory)?;
    let has_records = !records.is_empty();
    for mut current in configured {
        current.boot.take_if(|_| has_records);
        match records.iter().find(|(_, record)| record.resource == current.resource) {
            Some((path, stored)) if stored.stop.timeout < current.stop.timeout => {
                extend_timeout(directory, path, current.stop.timeout)?;
            }
            // Write a stop record if the resource is assumed to be running, or must be probed to find out. A
            // `run` resource needs no probe: its process is killed when its guard or supervisor process
            // exits.
            None if current.is_current() || (current.probe.is_some() && !current.process) => {
                let path = directory.join(format!("{}.probe", current.resource));
                current.write(&path)?;
                records.push((path, current));
            }
            _ => {}
        }
    }
    Ok(records)
}

/// Raises the `stop` timeout in the stop record at `path`. Otherwise a timeout that was too short in an
/// earlier configuration or release would make every retry fail.
fn extend_timeout(directory: &Path, path: &Path, timeout: Duration) -> io::Result<()> {
    // The guard of an earlier daemon may be reading or removing the record.
    let lock = File::open(directory)?;
    lock.lock()?;
    let Some(mut record) = Record::read(path)? else { return Ok(()) };
    record.stop.timeout = timeout;
    record.stop.launch.environment.extend(record.agent.variables(timeout, Duration::ZERO));
    record.write(path)
}

/// Determines the result for each resource. A record that still exists means that its stop failed.
fn conclude(directory: &Path, mut stops: Stops, abandon: &BTreeSet<String>) -> io::Result<Vec<Cleaned>> {
    let mut failed = Vec::new();
    for (path, record) in Record::list(directory)? {
        let reason =
            stops.remove(&record.resource).and_then(Result::err).unwrap_or(ResourceError::Interrupted);
        let consequence = consequence(&record, abandon.contains(&record.resource));
        if consequence == Consequence::None {
            Record::remove(&path)?;
        }
        failed.push(Cleaned { resource: Some(record.resource), result: Err(reason), consequence });
    }
    let stopped = stops.into_iter().map(|(resource, result)| Cleaned {
        resource: Some(resource),
        result,
        consequence: Consequence::None,
    });
    Ok(stopped.chain(failed).collect())
}

/// The consequence of a failed stop.
fn consequence(record: &Record, is_abandoned: bool) -> Consequence {
    match (record.agent, record.is_current()) {
        _ if record.process || is_abandoned => Consequence::None,
        // Ignore the failed stop if the resource uses plain commands and was not started since boot. It may
        // not be running here at all: `monitor` can detect an instance on another node, and `stop` can fail
        // when there is nothing to stop.
        (Agent::Commands, false) => Consequence::None,
        (_, true) => Consequence::Reset,
        // Do not reset the node for a resource that was not started in this boot, as that would cause a
        // reboot loop.
        (_, false) => Consequence::Block,
    }
}

/// Stops the leftover resources of groups that the configuration no longer allows on this node. Returns each
/// group with the results for its resources.
pub(super) async fn former_groups(
    folder: &Path,
    is_current: impl Fn(&str) -> bool,
    guards: &Guards,
    listener: impl Fn(&str) -> Listener,
) -> Vec<(String, Vec<Cleaned>)> {
    let mut results = Vec::new();
    for entry in std::fs::read_dir(directory(folder)).into_iter().flatten().flatten() {
        let group = entry.file_name().to_string_lossy().into_owned();
        if !is_current(&group) {
            // This node may no longer run the group, so do not retry a plain `stop` command that fails.
            // Failed stops of OCF agents and systemd units are retried at the next daemon start.
            let records =
                Record::list(&entry.path()).unwrap_or_default().into_iter().map(|(_, record)| record);
            let plain = records.filter(|record| record.agent == Agent::Commands);
            let cleanup = Cleanup {
                listener: listener(&group),
                group: group.clone(),
                directory: entry.path(),
                guards: guards.clone(),
                configured: Vec::new(),
                only_if_lost: false,
                abandon: plain.map(|record| record.resource).collect(),
            };
            results.push((group, cleanup.run(Stops::new()).await));
        }
    }
    results
}
