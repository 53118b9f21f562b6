//! `cluster check`: judges the findings that all nodes publish, and optionally proves them by moving groups.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::super::failure::Failure;
use super::super::output;
use super::{current, submit};
use crate::node_daemon::control::AdminCommand;
use crate::node_daemon::status::{GroupStatus, Readiness, Status};

/// How long a problem must last to fail the check. Nodes repeat their checks within this time, so it covers
/// a repair, a start or a move that has just happened.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// One move of `--move`.
#[derive(Serialize)]
struct Move {
    group: String,
    node: String,
    error: Option<String>,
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
        for group in &status.groups {
            tried.extend(prove(path, &status, group, wait, json).await?);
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
            "moves": tried,
        }));
    }
    match (passed, status.quorate) {
        (true, _) => Ok(()),
        (false, true) => Err(Failure::local(format!("{} has failed the check", status.cluster))),
        (false, false) => {
            Err(Failure::local(format!("{} has no quorum; start the other nodes", status.node)))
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

/// Prints each group's readiness with its reasons, and then the nodes' other problems.
pub(super) fn show_findings(status: &Status) {
    for GroupStatus { name, failover, .. } in &status.groups {
        output::line(format_args!("{name}: {failover}"));
        failover.reasons.iter().for_each(|reason| output::line(format_args!("  {reason}")));
    }
    let is_shown = |problem| status.groups.iter().any(|group| group.failover.reasons.contains(problem));
    for problem in status.nodes.iter().flat_map(|node| &node.problems).filter(|problem| !is_shown(problem)) {
        output::line(format_args!("warning: {problem}"));
    }
}

/// Moves a running group to each of its other nodes that is not drained, and then back.
async fn prove(
    path: &Path,
    status: &Status,
    group: &GroupStatus,
    wait: u64,
    json: bool,
) -> Result<Vec<Move>, Failure> {
    let name = &group.name;
    let holders: Vec<_> = group.holders().collect();
    let home = match holders[..] {
        [home] if group.state == "online" && !status.is_drained(home) => home,
        _ => {
            output::note(format_args!(
                "note: {name} is not moved, because it is not online on exactly one undrained node"
            ));
            return Ok(Vec::new());
        }
    };
    let others = group
        .nodes
        .iter()
        .map(|share| share.name.as_str())
        .filter(|node| *node != home && !status.is_drained(node));
    let mut moves = Vec::new();
    for node in others.chain([home]) {
        let order = AdminCommand::Move { group: name.clone(), node: node.to_owned() };
        let error = submit(path, &order, wait).await.err().map(|failure| failure.message);
        match &error {
            _ if json => {}
            None => output::line(format_args!("{name}: came online on {node}")),
            Some(error) => output::line(format_args!("{name}: FAILED to move to {node}: {error}")),
        }
        moves.push(Move { group: name.clone(), node: node.to_owned(), error });
    }
    // The last move has pinned the group, which would disable its failback.
    if group.moved_to.is_none() {
        submit(path, &AdminCommand::Start { group: name.clone() }, 0).await?;
    }
    Ok(moves)
}
