//! A restarted node can reacquire its own claims, but other processes on that node cannot write under them.

use std::process::Command;

use lunkeep_initiator::{ErrorKind, Mode, Options};
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Target};
use rustix::process::Signal;

use super::standby_rig::{PROGRAMS, Rig, exit_code, wait_for};

/// Selects the initiator port that releases 0.1.0 and 0.1.1 used for a node's first claim.
const LEGACY: [&str; 2] = ["--slot", "0"];

fn two_luns() -> Rig {
    let folder = Folder::new();
    let disks =
        ["a", "b"].map(|name| ["--disk".into(), format!("{},size=4M", folder.name(&format!("{name}.raw")))]);
    Rig { target: Target::serve(PROGRAMS, disks.concat()), folder }
}

/// Starts `claim` as node 1, and waits until it has the LUN.
fn hold(rig: &Rig, lun: usize, more: &[&str]) -> Daemon {
    let socket = tempfile::Builder::new().tempdir_in(rig.folder.path()).unwrap().keep().join("nbd");
    let flags = [&["--json", "--socket", socket.to_str().unwrap()], more].concat();
    let claim = Daemon::start(&mut rig.command(&rig.target.url(lun), 1, &flags));
    wait_for(&claim, "claimed");
    claim
}

/// Builds a command that uses node 1's state directory.
fn command(rig: &Rig, words: &[&str], more: &[&str]) -> Command {
    let mut command = Command::new(PROGRAMS.initiator);
    command.args(words).args(["--state", &rig.folder.name("node1")]).args(more);
    command
}

fn run(rig: &Rig, words: &[&str], more: &[&str]) -> Outcome {
    lunkeep_tests::process::run(&mut command(rig, words, more), TIMEOUT)
}

fn write(rig: &Rig, more: &[&str]) -> Option<i32> {
    let data = rig.folder.write("data", [7; 512]);
    run(rig, &["write", &rig.target.url(0), "-i", data.to_str().unwrap()], more).code()
}

fn attach(rig: &Rig, lun: usize) -> Daemon {
    let flags = ["--json", "--socket", &rig.folder.name("attach.sock")];
    let attach = Daemon::start(&mut command(rig, &["attach", &rig.target.url(lun)], &flags));
    attach.wait_for_output(|lines| lines.first().map(drop));
    attach
}

fn library(rig: &Rig) -> Options {
    Options::new(&rig.target.url(0)).state_dir(rig.folder.file("node1")).node(1)
}

#[test]
fn killed_node_can_reclaim_its_two_luns_in_a_different_order() {
    let rig = two_luns();
    for mut claim in [0, 1].map(|lun| hold(&rig, lun, &[])) {
        claim.kill();
    }
    let other = rig.folder.name("other-host");
    let namesake =
        PROGRAMS.initiator(["claim", &rig.target.url(0), "--node", "1", "--state", &other, "--", "true"]);
    assert_eq!(
        namesake.code(),
        Some(7),
        "another host with the same node number was not refused: {namesake}"
    );
    for claim in [1, 0].map(|lun| hold(&rig, lun, &[])) {
        assert_eq!(wait_for(&claim, "claimed")["epoch"], 2);
    }
}

/// The node must reacquire its killed process's claim, even though another process now uses the initiator
/// port from which that claim was made.
#[test]
fn node_recovers_claim_made_from_legacy_initiator_port() {
    let rig = two_luns();
    let mut old = hold(&rig, 0, &LEGACY);
    assert_eq!(rig.run(1, &["--", "true"]).code(), Some(7), "expected a conflict with the running holder");
    old.kill();
    let _attach = attach(&rig, 1);
    assert!(run(&rig, &["info", &rig.target.url(1)], &LEGACY).stderr.contains("slot 0"));
    assert_eq!(wait_for(&hold(&rig, 0, &[]), "claimed")["epoch"], 2);
    assert_eq!(rig.status()["registrations"].as_array().unwrap().len(), 1);
}

#[test]
fn processes_on_same_host_do_not_inherit_claim_of_killed_process() {
    for (slot, flags) in
        [(&[][..], &[][..]), (&LEGACY, &[]), (&LEGACY, &["--mode", "shared", "--cluster", "beef"])]
    {
        let rig = two_luns();
        hold(&rig, 0, &[slot, flags].concat()).kill();
        assert_eq!(write(&rig, &[]), Some(7), "{slot:?} {flags:?}");
        assert_eq!(write(&rig, &["--path", &rig.target.url(0)]), Some(7), "{slot:?} {flags:?}");
        let beside = run(&rig, &["copy", &rig.target.url(1), "--to", "0"], &[]);
        assert_eq!(beside.code(), Some(7), "{beside}");
        let other = run(&rig, &["claim", &rig.target.url(0), "--node", "2"], &["--", "true"]);
        assert_eq!(other.code(), Some(7), "{other}");
        // Control case: a write with `--slot 0` succeeds if the claim also used `--slot 0`, and thus the same
        // initiator port.
        assert_eq!(write(&rig, &LEGACY), Some(if slot.is_empty() { 7 } else { 0 }));
    }
}

#[test]
fn write_and_pr_commands_use_same_initiator_port_by_default() {
    let rig = Rig::new();
    let (url, key) = (rig.target.url(0), "1234000100000001");
    run(&rig, &["pr", "register", &url, "--key", key, "--aptpl"], &[]).expect_success();
    run(&rig, &["pr", "reserve", &url, "--key", key, "--type", "3"], &[]).expect_success();
    assert_eq!((write(&rig, &[]), write(&rig, &["--slot", "1"])), (Some(0), Some(7)));
}

#[test]
fn second_claim_on_same_node_waits_until_first_process_dies() {
    let rig = Rig::new();
    let mut first = hold(&rig, 0, &[]);
    assert_eq!(rig.run(1, &["--", "true"]).code(), Some(7));
    let mut second = rig.start(1, &["--wait"]);
    wait_for(&second, "waiting");
    assert_eq!(rig.status()["holder"]["epoch"], 1);
    first.kill();
    assert_eq!(wait_for(&second, "claimed")["epoch"], 2);
    // A third process must be refused, even though it reuses the initiator port of the killed first process.
    assert_eq!(rig.run(1, &["--", "true"]).code(), Some(7));
    second.kill();
    assert_eq!(wait_for(&hold(&rig, 0, &[]), "claimed")["epoch"], 3);
}

#[test]
fn lock_holder_on_same_host_is_fenced_only_if_dead() {
    let rig = Rig::new();
    let url = rig.target.url(0);
    let lock = |name| {
        let script = ["--", "sh", "-c", "echo ready; exec sleep 60"];
        let holder = Daemon::start(&mut command(&rig, &["lock", &url, name], &script));
        holder.wait_for_output(|lines| lines.iter().any(|line| line == "ready").then_some(()));
        holder
    };
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(lock);
    a.kill();
    b.kill();
    assert_eq!(write(&rig, &[]), Some(7));
    let take = |name, wait| run(&rig, &["lock", &url, name, "--holder-timeout", "0"], &[wait, "--", "true"]);
    take("b", "--no-wait").expect_success();
    assert_eq!(take("c", "--wait=3").code(), Some(11));
    c.signal(Signal::TERM);
    assert_eq!(exit_code(&mut c), Some(143), "{c}");
}

#[tokio::test]
async fn node_can_claim_lun_again_after_dropping_claim_handle() {
    for slot in [None, Some(3)] {
        let rig = Rig::new();
        let options = slot.map_or_else(|| library(&rig), |slot| library(&rig).slot(slot));
        for epoch in 1..=5 {
            let claim = options.acquire().await.unwrap();
            assert_eq!(claim.epoch(), epoch);
            assert_eq!(library(&rig).acquire().await.unwrap_err().kind(), ErrorKind::Busy);
            claim.write(0, vec![7; 512]).await.unwrap();
        }
    }
}

#[tokio::test]
async fn dropped_shared_claim_leaves_no_stale_registration() {
    let rig = Rig::new();
    let options = library(&rig).mode(Mode::Shared);
    let running = options.acquire().await.unwrap();
    drop([options.acquire().await.unwrap(), options.acquire().await.unwrap()]);
    assert_eq!(options.acquire().await.unwrap().peers().await.unwrap().len(), 1);
    running.write(0, vec![7; 512]).await.unwrap();
}
