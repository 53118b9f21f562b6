//! `cluster check`: judges the findings that all nodes publish, and optionally proves them by moving groups.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep};

use super::super::failure::Failure;
use super::super::output;
use super::super::signals::Signals;
use super::{ask, current, silent, submit};
use crate::node_daemon::control::{AdminCommand, Reply, Request, Trial};
use crate::node_daemon::status::{GroupStatus, Readiness, Status};

/// How long a problem must last to fail the check. Nodes repeat their checks within this time, so it covers
/// a repair, a start or a move that has just happened.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// How long a group must stay healthy on a node. A program counts as started even if it exits at once.
const STAY: Duration = Duration::from_secs(1);

/// One move of `--move`.
#[derive(Serialize)]
struct Move {
    group: String,
    node: String,
    error: Option<String>,
}

impl Move {
    /// A move that gave way to another command. The check has then not proved the group.
    fn superseded(group: &str, node: &str) -> Self {
        let error =
            format!("{group} is left alone, because another command has placed it; run the check again");
        output::note(format_args!("note: {error}"));
        Self { group: group.to_owned(), node: node.to_owned(), error: Some(error) }
    }
}

/// With `moves`, waits that many seconds for each move.
pub(super) async fn run(path: &Path, json: bool, moves: Option<u64>) -> Result<(), Failure> {
    let end = Instant::now() + PATIENCE;
    let mut status = current(path).await?;
    while !is_sound(&status) && Instant::now() < end {
        sleep(POLL_PAUSE).await;
        status = current(path).await?;
    }
    if !json {
        let sound = status.nodes.iter().filter(|node| node.state != "absent" && node.problems.is_empty());
        sound.for_each(|node| output::line(format_args!("{}: no problem found", node.name)));
        show_findings(&status);
    }
    let mut tried = Vec::new();
    if let Some(wait) = moves {
        let mut signals = Signals::listen()?;
        for group in &status.groups {
            let status = current(path).await?;
            if group.revision.is_some_and(|revision| is_superseded(&status, &group.name, revision)) {
                tried.push(Move::superseded(&group.name, group.node.as_deref().unwrap_or_default()));
            } else if let Some(trial) = plan(&status, group, wait)? {
                tried.extend(prove(path, group, trial, &mut signals, json).await?);
            }
        }
    }
    let passed = is_sound(&status) && tried.iter().all(|tried| tried.error.is_none());
    if json {
        let nodes = status
            .nodes
            .iter()
            .map(|node| json!({ "name": node.name, "state": node.state, "problems": node.problems }));
        let groups = status
            .groups
            .iter()
            .map(|group| json!({ "name": group.name, "node": group.node, "failover": group.failover }));
        output::json(&json!({
            "cluster": status.cluster,
            "passed": passed,
            "quorate": status.quorate,
            "nodes": nodes.collect::<Vec<_>>(),
            "groups": groups.collect::<Vec<_>>(),
            "notes": status.notes,
            "moves": tried,
        }));
    }
    match (passed, status.quorate) {
        (true, _) => Ok(()),
        (false, true) => Err(Failure::local(format!("{} has failed the check", status.cluster))),
        (false, false) => {
            let remedy = "start the other nodes, or let their UDP heartbeats through the network";
            Err(Failure::local(format!("{} has no quorum; {remedy}", status.node)))
        }
    }
}

fn is_sound(status: &Status) -> bool {
    let is_ready =
        |group: &GroupStatus| matches!(group.failover.state, Readiness::Ready | Readiness::Stopped);
    status.quorate
        && status.groups.iter().all(is_ready)
        && status.nodes.iter().all(|node| node.problems.is_empty())
}

/// Prints each group's readiness with its reasons, then the nodes' other problems, and then the notes.
pub(super) fn show_findings(status: &Status) {
    for GroupStatus { name, failover, .. } in &status.groups {
        output::line(format_args!("{name}: {failover}"));
        failover.reasons.iter().for_each(|reason| output::line(format_args!("  {reason}")));
    }
    let is_shown = |problem| status.groups.iter().any(|group| group.failover.reasons.contains(problem));
    for problem in status.nodes.iter().flat_map(|node| &node.problems).filter(|problem| !is_shown(problem)) {
        output::line(format_args!("warning: {problem}"));
    }
    for note in &status.notes {
        output::line(format_args!("note: {note}"));
    }
}

/// Decides whether to move a group, which was in the state `before` when the check began.
fn plan(status: &Status, before: &GroupStatus, wait: u64) -> Result<Option<Trial>, Failure> {
    let name = &before.name;
    let Some(group) = status.group(name) else { return Ok(None) };
    let Some(revision) = group.revision.and(before.revision) else {
        return Err(Failure::local(format!(
            "another check is moving {name}, or the node daemon is older than this program; \
             if neither is the case, run `cluster start {name}`"
        )));
    };
    match group.holders().collect::<Vec<_>>()[..] {
        [home] if group.state == "online" && !status.is_drained(home) => {
            let moved_to = group.moved_to.clone();
            Ok(Some(Trial { group: name.clone(), home: home.to_owned(), moved_to, revision, wait }))
        }
        _ => {
            output::note(format_args!(
                "note: {name} is not moved, because it is not online on exactly one undrained node"
            ));
            Ok(None)
        }
    }
}

fn is_superseded(status: &Status, group: &str, revision: u32) -> bool {
    status.group(group).is_some_and(|group| group.is_placed_since(revision))
}

/// Runs a trial, and waits until the daemon has put the group back.
async fn prove(
    path: &Path,
    group: &GroupStatus,
    trial: Trial,
    signals: &mut Signals,
    json: bool,
) -> Result<Vec<Move>, Failure> {
    let name = &group.name;
    let mut daemon = ask(path, &Request::Trial(trial.clone())).await?;
    daemon.prompt::<Reply>().await?.ok_or_else(|| silent(path))?;
    let interrupted = || Failure::local("the check was interrupted");
    let moves = tokio::select! {
        moves = move_around(path, group, &trial, json) => moves,
        () = signals.next() => {
            output::note(format_args!("note: putting {name} back on {}", trial.home));
            Err(interrupted())
        }
    };
    drop(daemon.lines.get_mut().shutdown().await);
    let reply = tokio::select! {
        reply = daemon.answer() => reply?.ok_or_else(|| silent(path))?,
        () = signals.next() => return Err(interrupted()),
    };
    if let Reply::Refused(reason) = reply
        && !is_superseded(&current(path).await?, name, trial.revision)
    {
        return Err(Failure::local(format!("{reason}; run `cluster start {name}` to end the trial")));
    }
    moves
}

/// Moves a running group to each of its other nodes that is not drained, and then home.
async fn move_around(
    path: &Path,
    group: &GroupStatus,
    trial: &Trial,
    json: bool,
) -> Result<Vec<Move>, Failure> {
    let &Trial { group: ref name, ref home, revision, wait, .. } = trial;
    let others = group.nodes.iter().map(|share| &share.name).filter(|node| *node != home);
    let mut moves = Vec::new();
    for node in others.chain([home]) {
        let order = AdminCommand::Try { group: name.clone(), node: node.clone(), revision };
        let mut error = submit(path, &order, wait).await.err().map(|failure| failure.message);
        let stays = error.is_none() && node != home;
        if stays {
            sleep(STAY).await;
        }
        let status = current(path).await?;
        if is_superseded(&status, name, revision) {
            moves.push(Move::superseded(name, node));
            break;
        }
        if stays {
            let share =
                status.group(name).and_then(|group| group.nodes.iter().find(|share| share.name == *node));
            error = share.and_then(|share| {
                share
                    .trouble
                    .clone()
                    .or_else(|| (share.state != "online").then(|| "it did not stay online".to_owned()))
            });
        }
        match &error {
            Some(_) if status.is_drained(node) => {
                output::note(format_args!("note: {name} is not moved to {node}, which is drained"));
                continue;
            }
            _ if json => {}
            None => output::line(format_args!("{name}: came online on {node}")),
            Some(error) => output::line(format_args!("{name}: FAILED to move to {node}: {error}")),
        }
        moves.push(Move { group: name.clone(), node: node.clone(), error });
    }
    Ok(moves)
}
