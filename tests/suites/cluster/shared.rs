//! A group that runs on three nodes at once.

use lunkeep_tests::process::{self, Daemon, TIMEOUT};
use rustix::process::Signal;

use super::lab::{Lab, NAMES};
use super::redirect::Client;

#[track_caller]
fn runs_on(lab: &Lab, nodes: &[&str]) {
    lab.wait_for(&format!("data online on {nodes:?}"), |lab| {
        let group = lab.group("a");
        let online = group.nodes.iter().filter(|share| share.state == "online");
        online.map(|share| share.name.as_str()).eq(nodes.iter().copied())
    });
}

#[test]
fn frozen_node_is_fenced_and_rejoins() {
    let mut lab = Lab::start("nodes_at_once = 3");
    runs_on(&lab, &NAMES);
    let starts = lab.starts();
    assert_eq!(starts.len(), 3, "{}", lab.diagnostics());
    // Each node sees the others' writes.
    let clients: Vec<Client> = starts.iter().map(|start| Client::new(&start.socket)).collect();
    for (place, client) in (0..).zip(&clients) {
        client.write(place, 7 + place);
    }
    clients.iter().for_each(|client| client.check(&[(0, 7), (1, 8), (2, 9)].into()));
    let shown = lab.cluster("a", &["status"]).expect_success();
    assert!(shown.contains("a, b, c"), "{shown}");
    let refused = lab.cluster("a", &["move", "data", "b"]).expect_failure();
    assert!(refused.contains("several nodes at once"), "{refused}");

    let mut holder =
        Daemon::start(&mut lab.lock("b", &["table", "--", "sh", "-c", "echo held; exec sleep 600"]));
    holder.wait_for_output(|lines| lines.iter().any(|line| line == "held").then_some(()));
    lab.node("b").signal(Signal::STOP);
    holder.signal(Signal::STOP);
    runs_on(&lab, &["a", "c"]);
    // The cluster has already fenced node b, the lock's holder. Node a must therefore get the lock without
    // fencing b itself.
    let mut next = lab.lock("a", &["table", "--wait", "60", "--patience", "0", "--", "true"]);
    process::run(&mut next, TIMEOUT * 2).expect_success();
    holder.signal(Signal::CONT);
    assert_eq!(holder.wait(TIMEOUT).and_then(|status| status.code()), Some(10), "{holder}");
    lab.node("b").signal(Signal::CONT);
    let again = lab.wait_for_start(3);
    assert_eq!(again.node, "b");
    // A new claim epoch proves that node b was fenced at the target. If b's watchdog had merely killed the
    // resource group, the epoch would be unchanged.
    let before = starts.iter().find(|start| start.node == "b").unwrap();
    assert_ne!(again.epoch, before.epoch, "{}", lab.diagnostics());
    runs_on(&lab, &NAMES);
    Client::new(&again.socket).check(&[(0, 7), (1, 8), (2, 9)].into());

    lab.cluster("a", &["drain", "c"]).expect_success();
    runs_on(&lab, &["a", "b"]);
    lab.node("a").signal(Signal::TERM);
    assert!(lab.node("a").wait(TIMEOUT).unwrap().success(), "{}", lab.diagnostics());
}
