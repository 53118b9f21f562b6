//! A group runs once while the nodes have different files. `simulation` combines such changes with partitions.

use lunkeep_tests::process::TIMEOUT;
use rustix::process::Signal;

use super::fixture::{PROGRAMS, ThreeNodes, is_alive, is_suspended};

const OTHER_TIMERS: (&str, &str) = ("misses = 10", "misses = 11");

fn stop(trio: &mut ThreeNodes, node: &str) {
    trio.node(node).signal(Signal::TERM);
    trio.node(node).wait(TIMEOUT).expect("the daemon ends");
}

fn has_logged(trio: &ThreeNodes, node: &str, text: &str) -> bool {
    std::fs::read_to_string(trio.file(node, "events.jsonl")).unwrap().contains(text)
}

fn cut_path(trio: &ThreeNodes, node: &str) {
    PROGRAMS.ctl(&trio.target, &["fault", "isolate", &trio.initiator_name(node)]);
    trio.wait_for("the node misses its path", |trio| has_logged(trio, node, "the target does not respond"));
}

/// Node c has left, and the owner a loses its path. Returns whether its program is suspended.
fn is_suspended_without_c(c_has_run_another_file: bool) -> bool {
    let mut trio = ThreeNodes::start("path_wait = \"1m\"");
    let program = trio.wait_for_start(0).pid;
    stop(&mut trio, "c");
    if c_has_run_another_file {
        trio.edit("c", OTHER_TIMERS.0, OTHER_TIMERS.1);
        trio.boot("c");
        trio.wait_for("a hears c", |trio| trio.status("a").unwrap().nodes[2].is_excluded());
        stop(&mut trio, "c");
    }
    trio.wait_for("c is absent", |trio| {
        let c = &trio.status("a").unwrap().nodes[2];
        c.state == "absent" && !c.is_excluded()
    });
    // The lease has run out by the time that the session is given up.
    cut_path(&trio, "a");
    assert!(trio.status("a").unwrap().quorate && is_alive(program), "{}", trio.diagnostics());
    is_suspended(program)
}

#[test]
fn quorum_does_not_renew_the_lease_while_an_absent_node_has_another_file() {
    assert!(is_suspended_without_c(true));
}

#[test]
fn quorum_renews_the_lease_while_an_absent_node_has_the_same_file() {
    assert!(!is_suspended_without_c(false));
}

/// Restarts b and c with a change in their file, while the owner a is silent. They must leave the group alone
/// until the command that they advise has been run.
fn check_that_operator_decides(mut trio: ThreeNodes, from: &str, to: &str) {
    trio.settle();
    let first = trio.wait_for_start(0);
    for node in ["b", "c"] {
        trio.node(node).kill();
        trio.edit(node, from, to);
    }
    trio.node("a").signal(Signal::STOP);
    for node in ["b", "c"] {
        trio.edit(node, "join_wait = \"20s\"", "join_wait = \"0s\"");
        trio.boot(node);
    }
    trio.wait_for("b has quorum and advises to unblock", |trio| {
        trio.status("b").is_some_and(|status| status.quorate)
            && trio.cluster("b", &["status"]).stdout.contains("`cluster unblock data a`")
    });
    assert_eq!(trio.starts().len(), 1, "{}", trio.diagnostics());
    trio.cluster("b", &["unblock", "data", "a"]).expect_success();
    assert!(trio.wait_for_start(1).epoch > first.epoch);
}

#[test]
fn silent_owner_with_other_timers_is_replaced_only_when_declared_off() {
    check_that_operator_decides(ThreeNodes::start(""), OTHER_TIMERS.0, OTHER_TIMERS.1);
}

#[test]
fn silent_owner_with_other_luns_is_replaced_only_when_declared_off() {
    let trio = ThreeNodes::start("");
    let (old, new) = add_lun(&trio);
    check_that_operator_decides(trio, &old, &new);
}

/// Returns the URLs of the group's LUN and of a new one.
fn add_lun(trio: &ThreeNodes) -> (String, String) {
    PROGRAMS.ctl(&trio.target, &["lun", "add", &trio.folder.name("new.raw,size=8M")]);
    let old = trio.target.url(0);
    let new = format!("{}1", old.trim_suffix('0'));
    (old, new)
}

/// The nodes with the new file know only of a claim that has ended. The silent node has claimed the old LUN since.
#[test]
fn group_does_not_move_to_other_luns_while_a_node_with_the_old_file_is_silent() {
    let mut trio = ThreeNodes::start("");
    trio.settle();
    let (old, new) = add_lun(&trio);
    trio.wait_for_start(0);
    trio.cluster("a", &["stop", "data"]).expect_success();
    trio.cluster("a", &["start", "data"]).expect_success();
    trio.wait_for_start(1);
    // Node c stands for a node that is added, and so knows nothing of what b does next.
    let wishes = std::fs::read(trio.file("c", "wishes.json")).unwrap();
    trio.node("a").kill();
    let unseen = trio.wait_for_start(2);
    trio.node("b").signal(Signal::STOP);
    trio.node("c").kill();
    std::fs::write(trio.file("c", "wishes.json"), wishes).unwrap();
    for node in ["a", "c"] {
        trio.edit(node, OTHER_TIMERS.0, OTHER_TIMERS.1);
        trio.edit(node, &old, &new);
        trio.edit(node, "join_wait = \"20s\"", "join_wait = \"0s\"");
        trio.boot(node);
    }
    trio.wait_for("a has quorum and advises to unblock", |trio| {
        trio.status("a").is_some_and(|status| status.quorate)
            && trio.cluster("a", &["status"]).stdout.contains("`cluster unblock data b`")
    });
    assert_eq!(trio.starts().len(), 3, "{}", trio.diagnostics());
    trio.cluster("a", &["unblock", "data", "b"]).expect_success();
    assert!(trio.wait_for_start(3).epoch > unseen.epoch);
}

#[test]
fn owner_that_was_fenced_does_not_keep_the_group_from_getting_other_luns() {
    let mut trio = ThreeNodes::start("");
    trio.settle();
    let (old, new) = add_lun(&trio);
    trio.wait_for_start(0);
    trio.node("a").kill();
    let second = trio.wait_for_start(1);
    for node in ["c", "b"] {
        trio.edit(node, &old, &new);
        trio.cluster(node, &["reload"]).expect_success();
    }
    assert!(trio.wait_for_start(2).epoch > second.epoch);
}

/// Release 0.2.0 leaves no record of a group's epoch but the parked key.
#[test]
fn epoch_of_a_stopped_group_survives_an_upgrade_and_other_luns() {
    let mut trio = ThreeNodes::start("");
    trio.settle();
    let (old, new) = add_lun(&trio);
    let first = trio.wait_for_start(0);
    trio.cluster("a", &["stop", "data"]).expect_success();
    let stored = |trio: &ThreeNodes, node| -> serde_json::Value {
        serde_json::from_slice(&std::fs::read(trio.file(node, "wishes.json")).unwrap()).unwrap()
    };
    for node in ["a", "b", "c"] {
        stop(&mut trio, node);
        let mut wishes = stored(&trio, node);
        wishes.as_object_mut().unwrap().remove("e").unwrap();
        std::fs::write(trio.file(node, "wishes.json"), wishes.to_string()).unwrap();
    }
    ["a", "b", "c"].into_iter().for_each(|node| trio.boot(node));
    trio.wait_for("a has quorum and has read the key", |trio| {
        trio.status("a").is_some_and(|status| status.quorate) && stored(trio, "a").get("e").is_some()
    });
    for node in ["a", "b", "c"] {
        trio.wait_for("the node answers", |trio| trio.status(node).is_some());
        trio.edit(node, &old, &new);
        trio.cluster(node, &["reload"]).expect_success();
    }
    trio.cluster("a", &["start", "data"]).expect_success();
    assert!(trio.wait_for_start(1).epoch > first.epoch);
}
