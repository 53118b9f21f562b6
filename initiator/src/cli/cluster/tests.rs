//! Exit codes of `cluster` against a scripted node daemon.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;

use super::*;
use crate::node_daemon::status::{Failover, Readiness, ShareStatus};

/// Builds a cluster status with one resource group, which is in `state` on its only node.
fn status_with_group(quorate: bool, state: &str) -> Status {
    let share = ShareStatus {
        name: "a".into(),
        state: if state == "down" { "away" } else { state }.into(),
        fitness: "able".into(),
        trouble: None,
    };
    let group = GroupStatus {
        name: "data".into(),
        state: state.into(),
        node: None,
        through: None,
        epoch: None,
        moved_to: None,
        revision: None,
        is_agreed: false,
        migration: None,
        migration_failure: None,
        resources: Vec::new(),
        nodes: vec![share],
        failover: Failover { state: Readiness::Unknown, successors: Vec::new(), reasons: Vec::new() },
    };
    Status { node: "b".into(), quorate, groups: vec![group], ..Status::default() }
}

/// Runs `command` against a fake daemon that sends each client the next of `answers`. The daemon then closes
/// the connections if `ends` is set, and hangs otherwise.
async fn ask_node(command: Command, answers: Vec<String>, ends: bool) -> Result<(), Failure> {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("control.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let node = async move {
        let mut clients = Vec::new();
        for answer in answers {
            let mut client = BufReader::new(listener.accept().await.unwrap().0);
            client.read_line(&mut String::new()).await.unwrap();
            client.write_all(answer.as_bytes()).await.unwrap();
            clients.push(client);
        }
        if !ends {
            let left = clients.last_mut().unwrap().read_to_end(&mut Vec::new()).await;
            drop(left);
        }
    };
    let node = tokio::spawn(node);
    let arguments = Arguments { socket: Some(socket), config: None, json: false, command };
    // A timeout, so that a bug cannot hang the test.
    let result = timeout(4 * CONTROL_LIMIT, run(&arguments)).await.expect("an end");
    node.abort();
    result
}

/// Only the status from a node that has quorum counts as confirmation.
#[tokio::test]
async fn stop_command_succeeds_only_once_the_group_is_confirmed_down() {
    let table = [
        ("down", true, false, None),
        ("online", true, false, Some(Exit::Failure)),
        ("blocked", true, true, Some(Exit::Failure)),
        ("unknown", true, false, Some(Exit::Lost)),
        ("down", false, false, Some(Exit::Lost)),
        ("stopping", true, true, Some(Exit::Lost)),
    ];
    for (state, quorate, ends, exit) in table {
        let command = Command::Stop { group: "data".into(), wait: Wait { seconds: 1 } };
        let line = |answer: serde_json::Result<String>| answer.unwrap() + "\n";
        let status = line(serde_json::to_string(&status_with_group(quorate, state)));
        let answers = vec![line(serde_json::to_string(&Reply::Done)), status];
        let result = ask_node(command, answers, ends).await;
        assert_eq!(result.as_ref().err().map(|failure| failure.exit), exit, "{state}: {result:?}");
    }
}

#[tokio::test]
async fn unanswered_admin_command_reports_an_unknown_outcome() {
    for ends in [true, false] {
        let command = Command::Stop { group: "data".into(), wait: Wait { seconds: 0 } };
        let failure = ask_node(command, vec![String::new()], ends).await.unwrap_err();
        assert_eq!(failure.exit, Exit::Lost, "{failure}");
    }
}

#[tokio::test]
async fn query_times_out_if_the_node_daemon_hangs() {
    let status = ask_node(Command::Status { watch: true }, vec![String::new()], false);
    let events = ask_node(Command::Events { watch: false }, vec![String::new()], false);
    let (status, events) = tokio::join!(status, events);
    assert_eq!(status.unwrap_err().exit, Exit::Unreachable);
    assert_eq!(events.unwrap_err().exit, Exit::Unreachable);
}
