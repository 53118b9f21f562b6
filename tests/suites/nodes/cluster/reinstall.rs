//! Nodes whose state directory was lost, restored or copied.

use std::path::Path;
use std::process::Command;

use lunkeep_initiator_node::node_daemon::policy::DesiredState;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{self, Daemon, TIMEOUT};
use rustix::process::Signal;

use super::fixture::{NAMES, PROGRAMS, ThreeNodes, is_alive, online};

fn copy(from: &Path, to: &Path) {
    process::run(Command::new("cp").arg("-a").args([from, to]), TIMEOUT).expect_success();
}

/// Removes the state of a node that has been killed.
fn erase(trio: &mut ThreeNodes, node: &str) {
    // This also waits for the node's guard. Its farewell names an incarnation that a node without state uses again.
    trio.node(node).wait(TIMEOUT).unwrap();
    std::fs::remove_dir_all(trio.file(node, "")).unwrap();
}

fn wait_for_members(trio: &ThreeNodes) {
    trio.wait_for("all nodes are members", |trio| {
        let complete = |name| {
            let nodes = trio.status(name).map(|status| status.nodes);
            nodes.is_some_and(|nodes| nodes.iter().all(|node| node.state == "member"))
        };
        NAMES.into_iter().all(complete)
    });
}

/// Moves the group, and waits until it runs on `node` and all nodes report that.
fn move_to(trio: &ThreeNodes, node: &str) {
    trio.wait_until_able(node);
    trio.cluster("c", &["move", "data", node]).expect_success();
    trio.wait_for("all nodes report the group on its new node", |trio| {
        let shown = |name| trio.status(name).as_ref().and_then(online).as_deref() == Some(node);
        let last_start = trio.starts().pop().unwrap();
        last_start.node == node && is_alive(last_start.pid) && NAMES.into_iter().all(shown)
    });
}

/// Kills node a twice while it owns the LUN. Checks that it rejoins, first with its state directory restored
/// from a backup, and then with no state.
#[test]
fn restored_and_reinstalled_nodes_rejoin() {
    let mut trio = ThreeNodes::start("");
    let backup = trio.file("backup", "");
    copy(&trio.file("a", ""), &backup);
    trio.node("a").kill();
    trio.boot("a");
    for restores in [true, false] {
        wait_for_members(&trio);
        move_to(&trio, "a");
        let starts = trio.starts().len();
        trio.node("a").kill();
        assert_eq!(trio.wait_for_start(starts).node, "b", "{}", trio.diagnostics());
        erase(&mut trio, "a");
        if restores {
            copy(&backup, &trio.file("a", ""));
        }
        trio.boot("a");
        wait_for_members(&trio);
        move_to(&trio, "c");
    }
    move_to(&trio, "a");
}

#[test]
fn reinstalled_node_recovers_its_claim() {
    let mut trio = ThreeNodes::start("");
    NAMES.iter().rev().for_each(|name| trio.node(name).kill());
    erase(&mut trio, "a");
    NAMES.iter().for_each(|name| trio.boot(name));
    trio.wait_for_start(1);

    // Stop the group on node b, which leaves the LUN reserved (parked) by b. Then reinstall b and restart all
    // nodes. They must recognize b's old initiator ports as part of this cluster, although only `wishes.json`
    // still records those ports.
    move_to(&trio, "b");
    trio.cluster("c", &["stop", "data"]).expect_success();
    let starts = trio.starts().len();
    trio.node("b").kill();
    erase(&mut trio, "b");
    trio.boot("b");
    trio.wait_for("b's former initiator ports are stored", |trio| {
        let wishes = std::fs::read(trio.file("c", "wishes.json")).unwrap();
        let wishes: serde_json::Value = serde_json::from_slice(&wishes).unwrap();
        wishes["f"].as_object().is_some_and(|former| former.len() == 2)
    });
    NAMES.iter().for_each(|name| trio.node(name).kill());
    NAMES.iter().for_each(|name| trio.boot(name));
    wait_for_members(&trio);
    assert_eq!(trio.starts().len(), starts, "the group was stopped: {}", trio.diagnostics());
    trio.cluster("c", &["start", "data"]).expect_success();
    trio.wait_for_start(starts);
}

#[test]
fn stored_initiator_port_history_round_trips_through_json() {
    let text = include_str!("../../../../fixtures/wishes-former-origins.json");
    let (stored, mut merged): (DesiredState, _) =
        (serde_json::from_str(text).unwrap(), DesiredState::default());
    assert!(merged.merge(&stored) && !merged.merge(&stored));
    assert_eq!(serde_json::to_string(&merged).unwrap(), text.trim_end());
}

#[test]
fn cloned_node_is_refused() {
    let mut trio = ThreeNodes::start("");
    let state = trio.file("clone", "");
    copy(&trio.file("a", ""), &state);
    let (original, address) = (trio.spec("a"), own_address().to_string());
    let old_address = original.nodes[&original.node("a").unwrap()].addresses[0].to_string();
    let top = original.secret_file.as_ref().unwrap().with_file_name("a.toml");
    let config = top.with_file_name("clone.toml");
    std::fs::write(&config, std::fs::read_to_string(&top).unwrap().replace(&old_address, &address)).unwrap();
    let clone = |config: &Path, name: &str| {
        let mut command = Command::new(PROGRAMS.initiator);
        command.arg("node").arg(config).args(["--name", name, "--state"]).arg(&state);
        command
    };

    // Try twice: the clone must be refused even though each start raises its incarnation number.
    for _ in 0..2 {
        let outcome = process::run(&mut clone(&config, "a"), TIMEOUT);
        assert_eq!(outcome.status.and_then(|status| status.code()), Some(2), "{}", outcome.stderr);
        assert!(outcome.stderr.contains("another machine is running as this node"), "{}", outcome.stderr);
    }
    assert!(!trio.diagnostics().contains("\"suspended\""), "{}", trio.diagnostics());
    assert_eq!(trio.starts().len(), 1, "{}", trio.diagnostics());

    // Follow the error message: "To replace it, stop it and start this one again."
    trio.node("a").signal(Signal::TERM);
    trio.node("a").wait(TIMEOUT).unwrap();
    let mut replacement = Daemon::start(&mut clone(&top, "a"));
    let move_to = |trio: &ThreeNodes, node: &str| {
        let starts = trio.starts().len();
        trio.wait_for("the clone can run the group", |trio| {
            let group = trio.status("c").and_then(|status| status.group("data").cloned());
            group.is_some_and(|group| group.nodes.iter().any(|on| on.name == node && on.fitness == "able"))
                && trio.cluster("c", &["move", "data", node, "--wait", "5"]).success()
        });
        trio.wait_for("the group moves", |trio| {
            trio.starts()[starts..].iter().any(|start| start.node == node)
        });
    };
    trio.wait_for_start(1);
    move_to(&trio, "a");
    replacement.signal(Signal::TERM);
    replacement.wait(TIMEOUT).unwrap();

    // Follow the error message: "To add this machine as a new node, give it its own [[node]] and an empty
    // state directory."
    for name in NAMES {
        trio.edit(
            name,
            "[[group]]",
            &format!("[[node]]\nname = \"d\"\naddresses = [\"{address}\"]\n[[group]]"),
        );
        trio.edit(name, "\"c\"]", "\"c\", \"d\"]");
    }
    ["b", "c"].iter().for_each(|name| trio.node(name).kill());
    NAMES.iter().for_each(|name| trio.boot(name));
    std::fs::remove_dir_all(&state).unwrap();
    let _added = Daemon::start(&mut clone(&top, "d"));
    move_to(&trio, "d");
}
