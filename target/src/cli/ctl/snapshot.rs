//! `ctl snapshot`.

use std::io::IsTerminal;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;

use super::client::Failure;
use super::{CtlContext, of_target, table};
use crate::cli::output;
use crate::manager::snapshots::model::{
    CreateSnapshot, DeleteSnapshot, RevertSnapshot, SnapshotChanged, TargetSnapshot, TargetSnapshots,
};
use lunkeep_common::config::size;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct SnapshotArgs {
    /// The target; optional if only one is served. `list` shows all targets by default
    #[arg(long, value_name = "NAME", global = true)]
    target: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Snapshot all writable LUNs of a target at one crash-consistent instant
    Create {
        /// Snapshot name [default: the first free number]
        name: Option<String>,
    },
    /// List snapshots as a tree
    List,
    /// Revert all LUNs of a target to a snapshot, discarding their current data. Reservations and other
    /// snapshots are kept, but initiators lose their claims
    Revert {
        /// Snapshot name [default: the current snapshot]
        name: Option<String>,
        /// Revert even if a LUN is reserved, or a logged-in initiator has written to it
        #[arg(long)]
        force: bool,
        /// Accept a snapshot that covers only some of the target's LUNs, and revert those LUNs
        #[arg(long)]
        partial: bool,
    },
    /// Delete a snapshot, merging its files while I/O continues. The LUNs keep their data
    Delete {
        /// Snapshot name
        name: String,
    },
    /// Stop the merge of a snapshot that is being deleted. `delete` or a restart resumes it
    Cancel {
        /// Snapshot name
        name: String,
    },
}

pub(super) fn run(
    context: &CtlContext,
    SnapshotArgs { target, command }: &SnapshotArgs,
) -> Result<(), Failure> {
    let (list, target) = (of_target("/v1/snapshots", target.as_deref()), target.clone());
    match command {
        Command::List => {
            let is_gateway = |answer: Value| answer["gateways"].as_array().is_some_and(|all| !all.is_empty());
            if !context.json && context.fetch("/v1/gateways").is_ok_and(is_gateway) {
                output::note("`rbd snap ls` lists the snapshots of RBD LUNs");
            }
            context.get(&list, show)
        }
        Command::Create { name } => {
            context.post("/v1/snapshots", &CreateSnapshot { target, name: name.clone() }, |done| {
                changed(done, "created")
            })
        }
        Command::Revert { name, force, partial } => {
            let request = RevertSnapshot { target, name: name.clone(), force: *force, partial: *partial };
            context.post("/v1/snapshots/revert", &request, |done| {
                format!(
                    "{}. Reservations are unchanged: fenced nodes stay fenced.",
                    changed(done, "reverted to")
                )
            })
        }
        Command::Cancel { name } => context.post(
            "/v1/snapshots/cancel",
            &DeleteSnapshot { target, name: name.clone() },
            |done: &SnapshotChanged| match done.luns[..] {
                [] => format!("{}: the merge of snapshot {} had finished", done.target, done.name),
                _ => changed(done, "stopped merging"),
            },
        ),
        Command::Delete { name } => {
            let (running, ended) = channel::<()>();
            std::thread::scope(|scope| {
                let watcher = scope.spawn(move || {
                    let mut bar = None;
                    while std::io::stderr().is_terminal()
                        && ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout)
                    {
                        let found = context.fetch::<TargetSnapshots>(&list).map(|all| all.snapshots);
                        if let Some(done) = found.unwrap_or_default().iter().find_map(|own| own.progress) {
                            bar.get_or_insert_with(progress_bar).set_position(percent(done));
                        }
                    }
                    bar.iter().for_each(ProgressBar::finish_and_clear);
                });
                context.post("/v1/snapshots/delete", &DeleteSnapshot { target, name: name.clone() }, |done| {
                    drop(running);
                    drop(watcher.join());
                    changed(done, "deleted")
                })
            })
        }
    }
}

fn progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("merging {bar:40} {percent:>3}%");
    ProgressBar::new(100).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

#[expect(clippy::cast_possible_truncation, reason = "it is at most 100")]
fn percent(fraction: f64) -> u64 {
    (fraction * 100.0) as u64
}

fn numbers(luns: impl IntoIterator<Item = u16>) -> String {
    luns.into_iter().map(|number| number.to_string()).collect::<Vec<_>>().join(",")
}

fn changed(SnapshotChanged { target, name, luns }: &SnapshotChanged, verb: &str) -> String {
    format!("{target}: {verb} snapshot {name} (LUN {})", numbers(luns.iter().copied()))
}

/// The snapshots with their depths, ordered so that each follows its parent.
fn in_tree_order(snapshots: &[TargetSnapshot]) -> Vec<(usize, &TargetSnapshot)> {
    let position = |child: &TargetSnapshot| {
        snapshots
            .iter()
            .position(|own| own.target == child.target && Some(&own.name) == child.parent.as_ref())
    };
    // The sort key is the positions of a snapshot's ancestors and of the snapshot itself, which gives
    // depth-first order.
    let path = |at: usize| {
        let line = std::iter::successors(Some(at), |at| position(snapshots.get(*at)?));
        let mut line: Vec<_> = line.take(snapshots.len()).collect();
        line.reverse();
        line
    };
    let mut all: Vec<_> = snapshots.iter().enumerate().map(|(at, own)| (path(at), own)).collect();
    all.sort_by(|one, other| one.0.cmp(&other.0));
    all.into_iter().map(|(path, own)| (path.len() - 1, own)).collect()
}

fn show(TargetSnapshots { snapshots }: &TargetSnapshots) -> String {
    if snapshots.is_empty() {
        return "No snapshots.".into();
    }
    let row = |(depth, snapshot): (usize, &TargetSnapshot)| {
        let TargetSnapshot { target, name, created, state, current, progress, files, .. } = snapshot;
        let state = match progress {
            Some(done) => format!("{state},{}%", percent(*done)),
            None if *current => format!("{state},current"),
            None => state.clone(),
        };
        let created = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(*created));
        let used = size::display(files.iter().map(|file| file.disk_usage).sum());
        let luns = numbers(files.iter().map(|file| file.number));
        [
            format!("{}{name}", "  ".repeat(depth)),
            created.to_string(),
            state,
            luns,
            used.to_string(),
            target.clone(),
        ]
    };
    let headings = ["NAME", "CREATED", "STATE", "LUNS", "SIZE", "TARGET"];
    table::aligned(headings, in_tree_order(snapshots).into_iter().map(row))
}
