//! Real node daemons under kills, freezes, operator commands and resource failures.

use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::report::{skip, table};
use lunkeep_tests::target::{Folder, Target};
use rustix::process::Signal;

use super::fixture::{HangingLog, NAMES, PROGRAMS, ThreeNodes, is_alive, now, online};
use super::redirect::Client;

fn signal(pid: u32, signal: Signal) {
    lunkeep_tests::process::send_signal(pid, signal).unwrap();
}

#[test]
fn resource_group_fails_over_if_its_daemon_is_killed() {
    let mut trio = ThreeNodes::start("");
    let first = trio.starts()[0].clone();
    assert_eq!((first.node.as_str(), trio.starts().len()), ("a", 1));
    let from = now();
    trio.node("a").kill();
    let second = trio.wait_for_start(1);
    assert_eq!(second.node, "b");
    assert!(second.epoch > first.epoch && !is_alive(first.pid));
    table(
        "outage after kill -9 of a node",
        &format!("node killed, resource runs elsewhere: {:?}", second.at - from),
    );
    assert!(first.socket.exists(), "the killed node's socket was unexpectedly removed");
    // When the node returns, the group does not fail back.
    trio.boot("a");
    trio.wait_for("all nodes report the same status", |trio| {
        let told =
            NAMES.map(|name| trio.status(name).map(|status| (online(&status), status.view, status.groups)));
        let [Some(a), Some(b), Some(c)] = told else { return false };
        a == b && b == c && a.0.as_deref() == Some("b")
    });
    assert_eq!(trio.starts().len(), 2);
    assert!(!first.socket.exists(), "the restarted daemon removes the old socket");
}

#[test]
fn secret_mismatch_is_logged() {
    let folder = Folder::new();
    let ports = [own_address(), own_address()];
    let nodes = ["a", "b"].map(|name| {
        let config = format!(
            "cluster = \"test\"\nstate = \"state\"\nsecret_file = \"secret-{name}\"\n\
             node = [{{ name = \"a\", addresses = [\"{}\"] }}, {{ name = \"b\", addresses = [\"{}\"] }}]\n",
            ports[0], ports[1]
        );
        folder.write(&format!("secret-{name}"), format!("what {name} takes for the secret"));
        let config = folder.write(&format!("{name}.toml"), config);
        Daemon::start(Command::new(PROGRAMS.initiator).arg("node").arg(config).args(["--name", name]))
    });
    for (node, other) in nodes.iter().zip(ports.iter().rev()) {
        node.wait_for_log(&format!("ignoring the node at {other}: authentication failed"));
    }
}

#[test]
fn resource_group_fails_over_if_its_daemon_is_frozen() {
    let mut trio = ThreeNodes::start("");
    let first = trio.starts()[0].clone();
    let from = now();
    trio.node("a").signal(Signal::STOP);
    let second = trio.wait_for_start(1);
    assert_eq!(second.node, "b");
    table(
        "outage after SIGSTOP of a node",
        &format!("node stopped, resource runs elsewhere: {:?}", second.at - from),
    );
    trio.wait_for("the watchdog kills the frozen daemon's resource", |_| !is_alive(first.pid));
    trio.node("a").signal(Signal::CONT);
    trio.wait_for("a sees that b has the group", |trio| {
        trio.status("a").is_some_and(|status| status.quorate && online(&status).as_deref() == Some("b"))
    });
    assert!(is_alive(second.pid) && trio.starts().len() == 2, "{}", trio.diagnostics());
}

#[test]
fn fenced_node_does_not_report_missing_data() {
    let mut trio = ThreeNodes::start("");
    let client = Client::new(&trio.starts()[0].socket);
    let url = trio.target.url(0);
    let state = trio.folder.name("other");
    let takeover = ["claim", &url, "--state", &state, "--force", "--", "sleep", "600"];
    let _other = Daemon::start(Command::new(PROGRAMS.initiator).args(takeover));
    // A write that the fence refuses is what the node could mistake for missing data.
    client.write_until_refused();
    let released = trio.node("a").wait_for_log("released");
    assert!(!released.contains("missing"), "{released}");
}

#[test]
fn group_survives_hanging_event_log() {
    let mut trio = ThreeNodes::start("");
    trio.node("b").kill();
    let log = trio.file("b", "events.jsonl");
    std::fs::remove_file(&log).unwrap();
    let mut hanging = HangingLog::at(&log);
    trio.boot("b");
    let end = Instant::now() + TIMEOUT;
    while !hanging.take() {
        assert!(Instant::now() < end, "b wrote nothing to its event log");
        std::thread::sleep(Duration::from_millis(20));
    }
    // Unlink the FIFO, or `ThreeNodes::diagnostics` would block on it.
    std::fs::remove_file(&log).unwrap();
    trio.wait_for("b is eligible to run the group", b_is_eligible);
    trio.cluster("c", &["move", "data", "b"]).expect_success();
    // Wait until the resource's script has logged its start. The daemon reports the resource as started
    // before that.
    trio.wait_for("b runs the group", |trio| trio.starts().pop().is_some_and(|start| start.node == "b"));
    let starts = trio.starts();
    hanging.hang();
    signal(starts.last().unwrap().pid, Signal::KILL);
    assert_eq!(trio.wait_for_start(starts.len()).node, "b", "{}", trio.diagnostics());
    trio.wait_for("b reports that it has the group", |trio| {
        trio.status("b").is_some_and(|status| status.quorate && online(&status).as_deref() == Some("b"))
    });
    drop(hanging);
}

#[test]
fn failing_resource_restarts_then_moves() {
    let trio = ThreeNodes::start("restarts = 2\nretry_after = \"1h\"");
    for (count, node, epoch) in [(1, "a", 1), (2, "a", 1), (3, "b", 2)] {
        signal(trio.starts()[count - 1].pid, Signal::KILL);
        let next = trio.wait_for_start(count);
        assert_eq!((next.node.as_str(), next.epoch), (node, epoch), "{}", trio.diagnostics());
    }
    trio.wait_for("b runs the group", |trio| online(&trio.status("c").unwrap()).as_deref() == Some("b"));
    let group = trio.group("b");
    assert_eq!(group.nodes[0].fitness, "failed");
    assert!(group.nodes[0].trouble.as_ref().unwrap().contains("signal 9"), "{group:?}");
    let refused = trio.cluster("c", &["move", "data", "a"]).expect_failure();
    assert!(refused.contains("a cannot run data: program:"), "{refused}");
    trio.cluster("c", &["start", "data"]).expect_success();
    trio.wait_for("a is eligible again", |trio| trio.group("c").nodes[0].fitness == "able");
    trio.cluster("c", &["move", "data", "a"]).expect_success();
}

#[test]
fn move_drain_and_failback_relocate_the_group() {
    let mut trio = ThreeNodes::start("failback = \"immediate\"");
    // Send the command to a node that is not involved in the move.
    trio.cluster("c", &["move", "data", "b"]).expect_success();
    assert_eq!(online(&trio.status("c").unwrap()).as_deref(), Some("b"));
    let drained = trio.cluster("a", &["--json", "drain", "b"]).expect_success();
    let status = serde_json::from_str(&drained).unwrap();
    assert_eq!(online(&status).as_deref(), Some("a"), "{}", trio.diagnostics());
    trio.cluster("a", &["stop", "data"]).expect_success();
    let last = trio.starts().last().unwrap().clone();
    assert!(!is_alive(last.pid));
    let before = trio.starts().len();
    trio.cluster("b", &["start", "data"]).expect_success();
    trio.wait_for_start(before);
    trio.cluster("b", &["undrain", "b"]).expect_success();
    let missing = trio.cluster("b", &["move", "dat", "b"]).expect_failure();
    assert!(missing.contains("there is no group \"dat\"; did you mean \"data\"?"), "{missing}");

    // On a clean shutdown the node hands over its group first. The group fails back when the node returns.
    trio.settle();
    let count = trio.starts().len();
    trio.node("a").signal(Signal::TERM);
    let status = trio.node("a").wait(TIMEOUT).unwrap();
    assert!(status.success(), "{}", trio.diagnostics());
    assert_eq!(trio.wait_for_start(count).node, "b");
    trio.boot("a");
    assert_eq!(trio.wait_for_start(count + 1).node, "a");
    trio.wait_for("a runs the group", |trio| online(&trio.status("c").unwrap()).as_deref() == Some("a"));
}

fn b_is_eligible(trio: &ThreeNodes) -> bool {
    trio.status("b").is_some_and(|status| status.quorate && trio.group("b").nodes[1].fitness == "able")
}

#[test]
#[ignore = "system tier"]
fn failover_skips_node_that_cannot_start_watchdog() {
    let no_proc = ["unshare", "--mount", "sh", "-c", "mount -t tmpfs none /proc && exec \"$0\" \"$@\""];
    if !Command::new(no_proc[0]).args(["--mount", "true"]).status().is_ok_and(|status| status.success()) {
        return skip("", "needs `unshare --mount`, and so root");
    }
    let mut trio = ThreeNodes::start("restarts = 1");
    trio.node("b").kill();
    // Hide /proc from node b, so that its daemon cannot start the watchdog.
    trio.boot_as("b", &[&no_proc[..], &[PROGRAMS.initiator]].concat());
    trio.wait_for("b is eligible to run the group", b_is_eligible);
    trio.node("a").kill();
    assert_eq!(trio.wait_for_start(1).node, "c");
    assert!(trio.diagnostics().contains("cannot start the watchdog"), "{}", trio.diagnostics());
    trio.node("b").signal(Signal::TERM);
    assert!(trio.node("b").wait(TIMEOUT).unwrap().success());
}

#[test]
fn daemon_survives_binary_upgrade() {
    let mut trio = ThreeNodes::start("");
    let program = trio.install();
    trio.node("b").kill();
    trio.boot_as("b", &[&program]);
    trio.wait_for("b is eligible to run the group", b_is_eligible);
    trio.install();
    // Move the group to node b twice, so that b has to start a new watchdog after its binary was replaced.
    for node in ["b", "a", "b"] {
        trio.cluster("b", &["move", "data", node]).expect_success();
    }
    trio.wait_for("b runs the group", |trio| trio.starts().pop().is_some_and(|start| start.node == "b"));
}

#[test]
fn node_does_not_use_replaced_disk_until_daemon_restarts() {
    let folder = Folder::new();
    let address = own_address().to_string();
    let serve = |disk: &str| {
        let disk = format!("{},size=64M", folder.name(disk));
        let mut command = Command::new(PROGRAMS.target);
        command.args(["serve", "--json", "--listen", &address, "--iqn", "iqn.2026-11.org.example:one"]);
        command.args(["--disk", &disk]);
        Target::start(command)
    };
    let target = serve("first.raw");
    let config = format!(
        "cluster = \"one\"\nstate = \"state\"\nself_fence = \"1500ms\"\n[[node]]\nname = \"a\"\naddresses = [\"{}\"]\n[[group]]\nname = \"data\"\n\
         lun = [{{ url = \"{}\" }}]\n[[group.resource]]\nname = \"program\"\nrun = \"echo $$ >> {}; exec sleep 1000\"\n",
        own_address(),
        target.url(0),
        folder.name("trace"),
    );
    let file = folder.write_cluster("one.toml", config);
    let boot =
        || Daemon::start(Command::new(PROGRAMS.initiator).arg("node").arg(&file).args(["--name", "a"]));
    let node = boot();
    let wait_for_start = |times: usize| {
        let end = Instant::now() + TIMEOUT;
        loop {
            let trace = std::fs::read_to_string(folder.file("trace")).unwrap_or_default();
            if let Some(line) = trace.lines().nth(times - 1) {
                return line.parse::<u32>().unwrap();
            }
            assert!(Instant::now() < end, "no program");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    let first = wait_for_start(1);
    target.kill();
    let target = serve("restored.raw");
    let socket = folder.name("state/one/a/control.sock");
    let end = Instant::now() + TIMEOUT;
    // The node's status must tell the operator to restart the daemons. The node must not use the new disk,
    // which could belong to another resource group.
    while !PROGRAMS
        .initiator(["cluster", "--socket", &socket, "status"])
        .stdout
        .contains("restart the node daemons")
    {
        assert!(Instant::now() < end, "{node}");
    }
    assert!(!is_alive(first));
    assert_eq!(std::fs::read_to_string(folder.file("trace")).unwrap().lines().count(), 1);
    drop(node);
    let node = boot();
    wait_for_start(2);
    drop(node);
    target.stop();
}
