//! A group that runs on three nodes at once.

use lunkeep_tests::process::{self, Daemon, TIMEOUT};
use rustix::process::Signal;

use super::fixture::{NAMES, ThreeNodes};
use super::redirect::Client;

#[track_caller]
fn runs_on(trio: &ThreeNodes, nodes: &[&str]) {
    trio.wait_for(&format!("data online on {nodes:?}"), |trio| {
        let group = trio.group("a");
        let online = group.nodes.iter().filter(|share| share.state == "online");
        online.map(|share| share.name.as_str()).eq(nodes.iter().copied())
    });
}

#[test]
fn frozen_node_is_fenced_and_rejoins() {
    let mut trio = ThreeNodes::start("nodes_at_once = 3");
    runs_on(&trio, &NAMES);
    trio.wait_for_start(2);
    let starts = trio.starts();
    assert_eq!(starts.len(), 3, "{}", trio.diagnostics());
    // Each node sees the others' writes.
    let clients: Vec<Client> = starts.iter().map(|start| Client::new(&start.socket)).collect();
    for (place, client) in (0..).zip(&clients) {
        client.write(place, 7 + place);
    }
    clients.iter().for_each(|client| client.check(&[(0, 7), (1, 8), (2, 9)].into()));
    let shown = trio.cluster("a", &["status"]).expect_success();
    assert!(shown.contains("a, b, c"), "{shown}");
    let refused = trio.cluster("a", &["move", "data", "b"]).expect_failure();
    assert!(refused.contains("several nodes at once"), "{refused}");

    let mut holder =
        Daemon::start(&mut trio.lock("b", &["table", "--", "sh", "-c", "echo held; exec sleep 600"]));
    holder.wait_for_output(|lines| lines.iter().any(|line| line == "held").then_some(()));
    trio.node("b").signal(Signal::STOP);
    holder.signal(Signal::STOP);
    runs_on(&trio, &["a", "c"]);
    // The cluster has already fenced node b, the lock's holder. Node a must therefore get the lock without
    // fencing b itself.
    let mut next = trio.lock("a", &["table", "--wait", "60", "--holder-timeout", "0", "--", "true"]);
    process::run(&mut next, TIMEOUT * 2).expect_success();
    holder.signal(Signal::CONT);
    assert_eq!(holder.wait(TIMEOUT).and_then(|status| status.code()), Some(10), "{holder}");
    trio.node("b").signal(Signal::CONT);
    let again = trio.wait_for_start(3);
    assert_eq!(again.node, "b");
    // A new claim epoch proves that node b was fenced at the target. If b's watchdog had merely killed the
    // resource group, the epoch would be unchanged.
    let before = starts.iter().find(|start| start.node == "b").unwrap();
    assert_ne!(again.epoch, before.epoch, "{}", trio.diagnostics());
    runs_on(&trio, &NAMES);
    Client::new(&again.socket).check(&[(0, 7), (1, 8), (2, 9)].into());

    trio.cluster("a", &["drain", "c"]).expect_success();
    runs_on(&trio, &["a", "b"]);
    trio.node("a").signal(Signal::TERM);
    assert!(trio.node("a").wait(TIMEOUT).unwrap().success(), "{}", trio.diagnostics());
}
