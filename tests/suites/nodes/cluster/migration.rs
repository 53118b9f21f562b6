//! Planned moves migrate a resource whose OCF agent can do that. The resource is a stand-in for a guest, which
//! `migration/hypervisor.py` describes.

mod faults;
mod mishaps;
mod rig;

use lunkeep_tests::process::TIMEOUT;
use rustix::process::Signal;

use self::rig::{Rig, Setup};
use super::fixture::is_alive;

const A_TO_B: [&str; 2] = ["migrate_to a", "migrate_from b"];

fn move_to(rig: &Rig, node: &str, options: &[&str]) {
    let outcome = rig.trio.cluster("c", &[&["move", "data", node], options].concat());
    assert!(outcome.success(), "{outcome}\n{}", rig.diagnostics());
}

/// Asserts that a move to b exits with 1, and prints each of `texts`.
#[track_caller]
fn expect_failed_move(rig: &Rig, texts: &[&str]) {
    let outcome = rig.trio.cluster("c", &["move", "data", "b"]);
    let is_explained = texts.iter().all(|text| outcome.stderr.contains(text));
    assert!(outcome.code() == Some(1) && is_explained, "{outcome}\n{}", rig.diagnostics());
}

#[test]
#[ignore = "system tier"]
fn move_migrates_guest_with_two_luns() {
    let rig = Rig::start(Setup { has_two_luns: true, ..Setup::default() });
    for node in ["b", "c", "a"] {
        move_to(&rig, node, &[]);
        rig.expect(node, &["a"]);
    }
    assert_eq!(rig.actions()[..2], A_TO_B);
    assert!(rig.trio.starts().is_sorted_by(|earlier, later| earlier.epoch < later.epoch));
}

#[test]
#[ignore = "system tier"]
fn drain_migrates_guest() {
    let rig = Rig::start(Setup::default());
    rig.trio.cluster("c", &["drain", "a"]).expect_success();
    assert_eq!(rig.actions(), A_TO_B);
    rig.expect("b", &["a"]);
}

#[test]
#[ignore = "system tier"]
fn shutdown_and_failback_migrate_guest() {
    let mut rig = Rig::start(Setup { group: "failback = \"immediate\"", ..Setup::default() });
    rig.trio.node("a").signal(Signal::TERM);
    let status = rig.trio.node("a").wait(TIMEOUT);
    assert!(status.is_some_and(|status| status.success()), "{}", rig.diagnostics());
    rig.expect("b", &["a"]);
    assert_eq!(rig.actions(), A_TO_B);
    rig.trio.boot("a");
    rig.expect("a", &["a"]);
}

#[test]
#[ignore = "system tier"]
fn cold_move_boots_guest_and_next_move_migrates_it() {
    let rig = Rig::start(Setup::default());
    move_to(&rig, "b", &["--cold"]);
    rig.expect("b", &["a", "b"]);
    assert!(rig.actions().is_empty());
    for node in ["a", "b"] {
        move_to(&rig, node, &[]);
        rig.expect(node, &["a", "b"]);
    }
}

#[test]
#[ignore = "system tier"]
fn guest_with_migrate_false_is_stopped_and_started() {
    let rig = Rig::start(Setup { guest: "migrate = false", ..Setup::default() });
    move_to(&rig, "b", &[]);
    rig.expect("b", &["a", "b"]);
    assert!(rig.actions().is_empty());
}

#[test]
#[ignore = "system tier"]
fn failed_migrate_to_leaves_guest_running() {
    let rig = Rig::start(Setup::default());
    // At `sent`, the destination has a copy, which is outdated as soon as the source resumes.
    for hook in ["sending", "sent"] {
        rig.fail(hook);
        expect_failed_move(&rig, &["`migrate_to`", &format!("the test has broken {hook}")]);
        rig.expect("a", &["a"]);
        assert_eq!(rig.trio.settle(), "a");
        rig.release(hook);
    }
    move_to(&rig, "b", &[]);
    rig.expect("b", &["a"]);
}

#[test]
#[ignore = "system tier"]
fn timed_out_migrate_to_leaves_guest_running() {
    let rig = Rig::start(Setup { guest: "migrate_timeout = \"2s\"", ..Setup::default() });
    rig.hold("sent");
    expect_failed_move(&rig, &["`migrate_timeout`", "2 s"]);
    rig.expect("a", &["a"]);
}

#[test]
#[ignore = "system tier"]
fn failed_migrate_from_is_reported_and_guest_boots() {
    let rig = Rig::start(Setup::default());
    rig.fail("resuming");
    expect_failed_move(&rig, &["`migrate_from`", "the test has broken resuming"]);
    rig.trio.wait_for("the guest boots", |_| rig.boots().len() > 1);
    rig.expect("b", &["a", "b"]);
}

#[test]
#[ignore = "system tier"]
fn other_resource_stops_before_migration_and_starts_after_it() {
    let rig = Rig::start(Setup::default());
    let program = rig.trio.wait_for_start(0);
    rig.hold("sending");
    rig.hold("resuming");
    move_to(&rig, "b", &["--wait", "0"]);
    rig.wait_for_hook("sending");
    assert!(!is_alive(program.pid));
    rig.release("sending");
    rig.wait_for_hook("resuming");
    rig.wait_for_writes(|writer| writer == "b");
    assert_eq!(rig.trio.starts(), [program]);
    rig.release("resuming");
    assert_eq!(rig.trio.wait_for_start(1).node, "b");
    rig.expect("b", &["a"]);
}

#[test]
#[ignore = "system tier"]
fn guest_that_comes_after_another_resource_is_not_moved() {
    let rig = Rig::start(Setup { guest: "after = [\"program\"]", ..Setup::default() });
    expect_failed_move(&rig, &["guest comes after program", "remove that from `after`", "--cold"]);
    rig.expect("a", &["a"]);
    assert_eq!(rig.trio.starts().len(), 1);
}

#[test]
#[ignore = "system tier"]
fn io_of_migrated_guest_is_redirected() {
    let rig = Rig::start(Setup { group: "path_wait = \"200ms\"", is_relayed: true, ..Setup::default() });
    move_to(&rig, "b", &[]);
    move_to(&rig, "a", &[]);
    rig.wait_for_guest_on("a");
    rig.trio.relay.cut();
    rig.trio.wait_for("a reaches the LUN through another node", |trio| trio.group("a").through.is_some());
    rig.expect("a", &["a"]);
}
