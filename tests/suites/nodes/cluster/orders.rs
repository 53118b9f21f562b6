//! Operator commands survive a power loss, and are forgotten when their group is removed.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator_node::node_daemon::policy::DesiredState;
use lunkeep_initiator_node::node_daemon::status::Status;
use lunkeep_target::image::BlockFile as _;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::target::Folder;
use lunkeep_tests::traced_folder::{self, Cut, Recording};
use rustix::process::Signal;

use super::fixture::{HangingLog, NAMES, PROGRAMS, ThreeNodes};

const FILE: &str = "wishes.json";

/// Whether the state left by a simulated power loss records the node as drained.
fn is_drained(cut: &Cut) -> bool {
    let Some(file) = cut.names.get(FILE) else { return false };
    let mut content = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
    file.read_exact_at(&mut content, 0).unwrap();
    serde_json::from_slice(&content).is_ok_and(|wishes: DesiredState| wishes.drained(NodeId::new(1).unwrap()))
}

/// Writes a cluster configuration. Returns its path and node a's state directory.
fn cluster(folder: &Folder, names: &[&str]) -> (PathBuf, PathBuf) {
    let nodes = names
        .iter()
        .map(|name| format!("[[node]]\nname = \"{name}\"\naddresses = [\"{}\"]\n", own_address()));
    let config = format!("cluster = \"one\"\nstate = \"state\"\n{}", nodes.collect::<String>());
    let (config, state) = (folder.write_cluster("one.toml", config), folder.file("state/one/a"));
    std::fs::create_dir_all(&state).unwrap();
    (config, state)
}

#[test]
#[ignore = "system tier"]
fn acknowledged_drain_command_survives_power_loss() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let (config, state) = cluster(&folder, &["a"]);
    let recording = Recording::of(&state, &folder.file("trace"));
    let mut command = recording.command(PROGRAMS.initiator);
    let mut node = Daemon::start(command.arg("node").arg(config).args(["--name", "a"]));
    wait_for(&state.join("events.jsonl"), "\"view\"");
    let socket = folder.name("state/one/a/control.sock");
    PROGRAMS.initiator(["cluster", "--socket", &socket, "drain", "a"]).expect_success();
    let confirmed = recording.now();
    node.signal(Signal::TERM);
    assert!(node.wait(TIMEOUT).unwrap().success(), "{node}");
    let seed = seed("orders");
    let judge = |cut: Cut| match cut.moments.end > confirmed && !is_drained(&cut) {
        true => ControlFlow::Break(cut.story),
        false => ControlFlow::Continue(()),
    };
    let cuts = recording.finish(node.id()).cuts(|_| true, 8, &mut Random::new(seed), judge);
    assert!(matches!(cuts, ControlFlow::Continue(1..)), "seed {seed}: {cuts:?}");
}

#[test]
fn admin_commands_succeed_while_event_log_hangs() {
    let folder = Folder::new();
    let (config, state) = cluster(&folder, &["a", "b"]);
    let mut log = HangingLog::at(&state.join("events.jsonl"));
    let mut nodes = ["a", "b"].map(|name| {
        Daemon::start(Command::new(PROGRAMS.initiator).arg("node").arg(&config).args(["--name", name]))
    });
    let ask = |node: &str, arguments: &[&str]| {
        let socket = folder.name(&format!("state/one/{node}/control.sock"));
        PROGRAMS.initiator([&["cluster", "--socket", &socket], arguments].concat())
    };
    let wait_for = |what: &str, node: &str, is: fn(&Status) -> bool| {
        let end = Instant::now() + TIMEOUT;
        while !serde_json::from_str(&ask(node, &["--json", "status"]).stdout).is_ok_and(|status| is(&status))
        {
            assert!(Instant::now() < end, "timed out waiting for: {what}");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    wait_for("a has quorum", "a", |status| status.quorate);
    log.hang();
    ask("a", &["drain", "a", "--wait", "0"]).expect_success();
    // Wait until b has seen the `drain` command, so that all nodes treat `undrain` as the later command.
    wait_for("b sees that a is drained", "b", |status| status.nodes[0].drained);
    ask("a", &["undrain", "a"]).expect_success();
    wait_for("b sees that a is no longer drained", "b", |status| !status.nodes[0].drained);
    for node in &mut nodes {
        node.signal(Signal::TERM);
        assert!(node.wait(TIMEOUT).unwrap().success(), "{node}");
    }
}

#[test]
fn commands_are_refused_without_quorum() {
    let folder = Folder::new();
    let (config, state) = cluster(&folder, &["a", "b", "c"]);
    let mut node =
        Daemon::start(Command::new(PROGRAMS.initiator).arg("node").arg(config).args(["--name", "a"]));
    wait_for(&state.join("events.jsonl"), "node_started");
    let socket = folder.name("state/one/a/control.sock");
    let refusal = PROGRAMS.initiator(["cluster", "--socket", &socket, "drain", "b"]).expect_failure();
    assert!(refusal.contains("no quorum"), "{refusal}");
    // The refused command must not be stored, or it could later override a command that the majority accepted
    // in the meantime.
    node.signal(Signal::TERM);
    assert!(node.wait(TIMEOUT).unwrap().success(), "{node}");
    let stored: DesiredState = serde_json::from_slice(&std::fs::read(state.join(FILE)).unwrap()).unwrap();
    assert!(!stored.drained(NodeId::new(2).unwrap()));
}

#[track_caller]
fn wait_for(file: &Path, text: &str) {
    let end = Instant::now() + TIMEOUT;
    while !std::fs::read_to_string(file).is_ok_and(|content| content.contains(text)) {
        assert!(Instant::now() < end, "no {text} in {}", file.display());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn state_of_group_removed_from_config_is_discarded() {
    let mut trio = ThreeNodes::start("");
    trio.node("a").kill();
    // State left by an earlier configuration that had the group `removed`.
    let old = r#"{"p":{"removed":{"v":1,"b":1,"t":"n"}},"r":{"removed":1}}"#;
    std::fs::write(trio.file("a", FILE), old).unwrap();
    trio.boot("a");
    trio.wait_for("a is back", |trio| trio.status("a").is_some_and(|status| status.quorate));
    trio.cluster("a", &["stop", "data"]).expect_success();
    for name in NAMES {
        wait_for(&trio.file(name, FILE), "data");
        let kept = std::fs::read_to_string(trio.file(name, FILE)).unwrap();
        assert!(!kept.contains("removed"), "{name}: {kept}");
    }
}
