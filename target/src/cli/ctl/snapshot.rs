//! `ctl snapshot`.

use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, Subcommand};
use serde_json::Value;

use super::client::Failure;
use super::progress::{self, percent};
use super::{CtlContext, of_target, table};
use crate::cli::output;
use crate::manager::snapshots::model::{
    CreateSnapshot, DeleteSnapshot, RevertSnapshot, SnapshotChanged, TargetSnapshot, TargetSnapshots,
};
use lunkeep_common::config::size;

#[derive(Debug, Args)]
pub(super) struct SnapshotArgs {
    /// The target [default: all]
    #[arg(long, value_name = "NAME", global = true)]
    target: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Snapshot all writable LUNs at one crash-consistent instant
    Create {
        /// Snapshot name [default: the first free number]
        name: Option<String>,
    },
    /// List snapshots as a tree
    List,
    /// Revert the LUNs that have a snapshot, discarding their current data. Reservations and other
    /// snapshots are kept, but initiators lose their claims
    Revert {
        /// Snapshot name [default: the current snapshot]
        name: Option<String>,
        /// Revert even if a LUN is reserved, or a logged-in initiator has written to it
        #[arg(long)]
        force: bool,
        /// Revert only this LUN: TARGET/NUMBER, or NUMBER if the target is given or only one is served
        #[arg(long)]
        lun: Option<String>,
        /// Revert even if the LUNs got this name at different times, or a LUN that may have it is not open
        #[arg(long)]
        partial: bool,
    },
    /// Delete a snapshot, merging its files while I/O continues. The LUNs keep their data
    Delete {
        /// Snapshot name
        name: String,
        /// Delete it even if Lunkeep has no record of taking it, so that only the name of its file says so
        #[arg(long)]
        force: bool,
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
    let separator = if target.is_some() { '&' } else { '?' };
    let list = format!("{}{separator}partial=true", of_target("/v1/snapshots", target.as_deref()));
    let target = target.clone();
    match command {
        Command::List => {
            let is_gateway = |answer: Value| answer["gateways"].as_array().is_some_and(|all| !all.is_empty());
            if !context.json && context.fetch("/v1/gateways").is_ok_and(is_gateway) {
                output::note("`rbd snap ls` lists the snapshots of RBD LUNs");
            }
            if context.watch.is_some() {
                return context.get(&list, |all| [vec![show(all)], unreadable(all)].concat().join("\n"));
            }
            let answer: Value = context.fetch(&list)?;
            let missing = unreadable(&serde_json::from_value(answer.clone())?);
            context.print(answer, show)?;
            if missing.is_empty() { Ok(()) } else { Err(Failure::Refused(missing.join("\n"))) }
        }
        Command::Create { name } => {
            context.post("/v1/snapshots", &CreateSnapshot { target, name: name.clone() }, |done| {
                changed(done, "created")
            })
        }
        Command::Revert { name, force, lun, partial } => {
            let request = RevertSnapshot {
                target,
                lun: lun.clone(),
                name: name.clone(),
                force: *force,
                partial: *partial,
                fingerprint: None,
            };
            context.post("/v1/snapshots/revert", &request, |done: &SnapshotChanged| {
                let mut lines = vec![changed(done, "reverted to")];
                lines.extend(
                    by_target(&done.unchanged)
                        .map(|(target, luns)| format!("{target}: left alone (LUN {luns})")),
                );
                lines.push("Reservations are unchanged: fenced nodes stay fenced.".into());
                lines.join("\n")
            })
        }
        Command::Cancel { name } => context.post(
            "/v1/snapshots/cancel",
            &DeleteSnapshot { target, name: name.clone(), force: false },
            |done: &SnapshotChanged| match done.changed[..] {
                [] => format!("the merge of snapshot {} had finished", done.name),
                _ => changed(done, "stopped merging"),
            },
        ),
        Command::Delete { name, force } => {
            let merged = || {
                let all = context.fetch::<TargetSnapshots>(&list).ok()?;
                all.snapshots.iter().find_map(|own| own.progress)
            };
            progress::show("merging", merged, |clear| {
                context.post(
                    "/v1/snapshots/delete",
                    &DeleteSnapshot { target, name: name.clone(), force: *force },
                    |done| {
                        clear();
                        changed(done, "deleted")
                    },
                )
            })
        }
    }
}

fn numbers(luns: impl IntoIterator<Item = u16>) -> String {
    luns.into_iter().map(|number| number.to_string()).collect::<Vec<_>>().join(",")
}

/// Groups LUNs, which are sorted, into each target and its numbers.
fn by_target(luns: &[String]) -> impl Iterator<Item = (&str, String)> {
    fn split(lun: &str) -> (&str, &str) {
        lun.rsplit_once('/').unwrap_or_default()
    }
    let targets = luns.chunk_by(|one, other| split(one).0 == split(other).0);
    targets.map(|luns| (split(&luns[0]).0, Vec::from_iter(luns.iter().map(|lun| split(lun).1)).join(",")))
}

fn changed(SnapshotChanged { name, changed, .. }: &SnapshotChanged, verb: &str) -> String {
    let line = |(target, luns)| format!("{target}: {verb} snapshot {name} (LUN {luns})");
    Vec::from_iter(by_target(changed).map(line)).join("\n")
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

fn unreadable(all: &TargetSnapshots) -> Vec<String> {
    all.unreadable.iter().map(|problem| problem.text.clone()).collect()
}

fn show(TargetSnapshots { snapshots, unreadable }: &TargetSnapshots) -> String {
    if snapshots.is_empty() && unreadable.is_empty() {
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
