//! The daemon's part in stopping what a killed group has left running.
//!
//! A guard stops its own resources as it exits. Records that are still there afterwards, or at start-up, go to a new guard that does nothing
//! else. So `stop` runs in one way, whether the claim, the quorum, the daemon or the guard was lost.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use tokio::task::spawn_blocking;

use super::agent::{Agent, Operation};
use super::guard::{Guard, Guards, Listener, Record, Step, Stops};
use super::policy::{Cleaned, Consequence, Moment};
use super::settings::{self, GroupSettings, Start};

/// The directory with a directory of records for each group.
pub(super) fn directory(folder: &Path) -> PathBuf {
    folder.join("started")
}

/// The record of the resource at `place`, not yet marked as started. `None` if it has no `stop`.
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
    // Indirect ones too: a resource in between may have no record.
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
    /// Of the group's records.
    pub(super) directory: PathBuf,
    pub(super) guards: Guards,
    pub(super) listener: Listener,
    /// Resources to probe, unless they have a record.
    pub(super) probes: Vec<Record>,
    /// The operator has cleared the group's failures, so a plain `stop` that fails again is not tried any more.
    pub(super) pardoned: bool,
}

impl Cleanup {
    /// `stops` is what the group's last guard has reported. All of its processes must be dead.
    pub(super) async fn run(self, stops: Stops) -> Vec<Cleaned> {
        self.try_run(stops).await.unwrap_or_else(|error| {
            let detail = format!("cannot stop the group's resources: {error}");
            vec![Cleaned { resource: None, result: Err(detail), consequence: Consequence::Ban }]
        })
    }

    async fn try_run(self, mut stops: Stops) -> io::Result<Vec<Cleaned>> {
        let (directory, probes) = (self.directory.clone(), self.probes);
        let left = spawn_blocking(move || list_with(&directory, probes)).await??;
        let untried = left.into_iter().filter(|(_, record)| !stops.contains_key(&record.resource));
        let untried: Vec<PathBuf> = untried.map(|(path, _)| path).collect();
        if !untried.is_empty() {
            let guard = Guard::start(&self.guards, &self.group, Moment::MAX, self.listener)?;
            stops.extend(guard.adopt(untried).await);
        }
        spawn_blocking(move || conclude(&self.directory, stops, self.pardoned)).await?
    }
}

fn list_with(directory: &Path, probes: Vec<Record>) -> io::Result<Vec<(PathBuf, Record)>> {
    let mut records = Record::list(directory)?;
    for probe in probes {
        if !records.iter().any(|(_, record)| record.resource == probe.resource) {
            let path = directory.join(format!("{}.probe", probe.resource));
            probe.write(&path)?;
            records.push((path, probe));
        }
    }
    Ok(records)
}

/// A record that is still there is a failed stop.
fn conclude(directory: &Path, mut stops: Stops, pardoned: bool) -> io::Result<Vec<Cleaned>> {
    let mut failed = Vec::new();
    for (path, record) in Record::list(directory)? {
        let reason = stops.remove(&record.resource).and_then(Result::err);
        let reason = reason.unwrap_or_else(|| "its watchdog exited before `stop` had finished".into());
        let consequence = consequence(&record, pardoned);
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

/// What follows from a failed stop.
fn consequence(record: &Record, pardoned: bool) -> Consequence {
    match (record.agent, record.is_current()) {
        _ if record.process => Consequence::None,
        // A plain `monitor` may see the service of another node, and a plain `stop` may fail for what is not there.
        (Agent::Commands, current) if pardoned || !current => Consequence::None,
        (_, true) => Consequence::Reset,
        // The node would be reset again after every boot.
        (_, false) => Consequence::Ban,
    }
}

/// Stops what was started for groups that this node may no longer run. Returns each group with what became of its resources.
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
            let cleanup = Cleanup {
                listener: listener(&group),
                group: group.clone(),
                directory: entry.path(),
                guards: guards.clone(),
                probes: Vec::new(),
                pardoned: true,
            };
            results.push((group, cleanup.run(Stops::new()).await));
        }
    }
    results
}
