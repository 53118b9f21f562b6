//! `cluster check --move` beside other commands, and when it is interrupted.

use std::process::Command;

use lunkeep_tests::process::{Daemon, TIMEOUT};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::PROGRAMS;
use super::pair::Pair;

/// Starts a check, and returns while `data` is starting on b. That lasts until [`finish_start`].
fn check_in_progress(pair: &mut Pair, before: &[&[&str]]) -> Daemon {
    let slow = "run = [\"./run\"]\n[[group.resource]]\nname = \"slow\"\n\
                start = \"while test -e slow; do touch waiting; sleep 0.05; done\"";
    pair.edit(&["a", "b"], r#"run = ["./run"]"#, slow);
    pair.folder.shell("touch b/slow");
    pair.start();
    before.iter().for_each(|words| drop(pair.cluster("a", words).expect_success()));
    let socket = pair.folder.name("state/pair/a/control.sock");
    let check = Daemon::start(
        Command::new(PROGRAMS.initiator).args(["cluster", "--socket", &socket, "check", "--move"]),
    );
    pair.wait_for("the group starts on b", |pair| pair.folder.file("b/waiting").exists());
    check
}

fn finish_start(pair: &Pair) {
    pair.folder.shell("rm b/slow");
}

/// The group's state, node and pin, once no trial is in force.
fn placement(pair: &Pair, name: &str) -> Option<Value> {
    let group = pair.group("a", name);
    group["revision"].is_u64().then(|| json!([group["state"], group["node"], group["moved_to"]]))
}

#[test]
fn commands_during_a_check_stay_in_force() {
    let mut pair = Pair::new();
    let second = format!(
        "[[group]]\nname = \"second\"\nnodes = [\"a\", \"b\"]\nlun = [{{ url = \"{}\" }}]\n\
         resource = [{{ name = \"program\", run = ['./run'] }}]\n",
        pair.target.url(2)
    );
    for node in ["a", "b"] {
        let text = std::fs::read_to_string(pair.file(node)).unwrap();
        std::fs::write(pair.file(node), text + &second).unwrap();
    }
    let mut check = check_in_progress(&mut pair, &[&["start", "second"]]);
    let rival = pair.cluster("b", &["check", "--move"]);
    assert!(rival.stderr.contains("another check is moving data"), "{rival}");
    pair.cluster("b", &["stop", "second"]).expect_success();
    pair.cluster("b", &["stop", "data", "--wait", "0"]).expect_success();
    finish_start(&pair);
    assert_eq!(check.wait(TIMEOUT).and_then(|status| status.code()), Some(1), "{check}");
    assert_eq!(check.log().matches("is left alone").count(), 2, "{check}");
    for group in ["data", "second"] {
        pair.wait_for("the group is down", |pair| {
            placement(pair, group) == Some(json!(["down", null, null]))
        });
    }
    let starts = pair.starts();
    assert_eq!(starts.iter().filter(|start| start.starts_with("a ")).count(), 2, "{starts:?}");
    assert!(!starts.contains(&"b second/program".to_owned()), "{starts:?}");
}

#[test]
fn program_that_exits_soon_after_its_start_fails_the_check() {
    let mut pair = Pair::new();
    pair.folder.shell("sed -i 's/exec sleep 1000/sleep 0.1; exit 1/' b/run");
    pair.start();
    let check = pair.cluster("a", &["check", "--move"]);
    assert!(check.code() == Some(1) && check.stdout.contains("FAILED to move to b"), "{check}");
    assert_eq!(placement(&pair, "data"), Some(json!(["online", "a", null])));
}

#[test]
fn interrupted_check_puts_the_group_back_before_it_exits() {
    let mut pair = Pair::new();
    let mut check = check_in_progress(&mut pair, &[]);
    check.signal(Signal::INT);
    check.wait_for_log("putting data back on a");
    finish_start(&pair);
    assert_eq!(check.wait(TIMEOUT).and_then(|status| status.code()), Some(1), "{check}");
    assert_eq!(placement(&pair, "data"), Some(json!(["online", "a", null])));
}

#[test]
fn group_returns_with_its_pin_after_the_check_is_killed() {
    let mut pair = Pair::new();
    check_in_progress(&mut pair, &[&["move", "data", "a"]]).kill();
    finish_start(&pair);
    pair.wait_for("the group is back", |pair| placement(pair, "data") == Some(json!(["online", "a", "a"])));
}
