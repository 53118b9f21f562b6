//! `lunkeep-initiator claim URL URL`.

use std::thread::sleep;
use std::time::Duration;

use lunkeep_initiator::block::{BlockDevice as _, Io};
use lunkeep_initiator::nbd::Remote;
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT, send_signal};
use rustix::process::Signal;
use serde_json::Value;

use crate::library::pair::{Pair, reversed};
use crate::library::{PROGRAMS, run_claim};

fn run(pair: &Pair, node: u16, urls: &[String], arguments: &[&str]) -> Outcome {
    process::run(pair.command(PROGRAMS.initiator, node).arg("claim").args(urls).args(arguments), TIMEOUT)
}

fn standby(pair: &Pair, node: u16, urls: &[String]) -> Daemon {
    let mut command = pair.command(PROGRAMS.initiator, node);
    Daemon::start(
        command
            .arg("claim")
            .args(urls)
            .args(["--standby", "--patience", "600", "--json"])
            .args(["--", "sleep", "600"]),
    )
}

fn event(daemon: &Daemon, name: &str) -> Value {
    daemon.wait_for_output(|lines| {
        lines
            .iter()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .find(|event| event["event"] == name)
    })
}

#[test]
fn command_gets_the_variables_of_each_disk() {
    let pair = Pair::start();
    let [first, second] = pair.urls();
    let sockets = ["a", "b"].map(|name| pair.targets[0].folder.name(name));
    let script = "echo $LUNKEEP_LUNS $LUNKEEP_EPOCH $NBD_SOCKET $NBD_SOCKET_MY_LOG $NBD_SOCKET_1 $NBD_URI_1";
    let arguments = ["--socket", &sockets[0], "--socket", &sockets[1], "--", "sh", "-c", script];
    let output = run(&pair, 1, &[format!("my-log={second}"), first], &arguments).expect_success();
    assert_eq!(output, format!("MY_LOG 1 1 {0} {0} {1} nbd+unix:///?socket={1}\n", sockets[0], sockets[1]));
    assert_eq!(pair.states(), ["parked"; 2]);

    let status = run(&pair, 1, &pair.urls(), &["--status"]).expect_success();
    assert!(
        status.starts_with("disk 0:\nnobody uses") && status.contains("disk 1:\nnobody uses"),
        "{status}"
    );
    run(&pair, 1, &pair.urls(), &["--release"]).expect_success();
    assert_eq!(pair.states(), ["free"; 2]);
}

#[test]
fn unusable_lists_are_usage_errors() {
    let pair = Pair::start();
    let [first, second] = pair.urls();
    for (urls, flags, text) in [
        (vec![first.clone(), first.clone()], &[][..], "same disk"),
        (vec![format!("a-b={first}"), format!("A.b={second}")], &[], "the name A_B"),
        (vec![first.clone(), second.clone()], &["--socket", "a"], "--socket once for each URL"),
        (vec![first.clone(), second], &["--device", "a", "--device", "a"], "--device once for each URL"),
        (vec![first.clone(); 17], &[], "at most 16"),
        (vec![first, "log=iscsi://me%hunter2@127.0.0.1/disk/x".into()], &[], "invalid value"),
    ] {
        let outcome = run(&pair, 1, &urls, &[flags, &["--", "true"]].concat());
        assert!(outcome.code() == Some(2) && outcome.stderr.contains(text), "{text}: {outcome}");
        assert!(!outcome.stderr.contains("hunter2"), "{outcome}");
    }
    assert_eq!(pair.states(), ["free"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_disk_is_named_and_can_be_awaited_or_forced() {
    let pair = Pair::start();
    let holder = pair.single(7, 1).acquire().await.unwrap();
    let refused = run(&pair, 1, &pair.urls(), &["--", "true"]);
    assert!(
        refused.code() == Some(7) && refused.stderr.contains("disk 1: the LUN is held by iqn."),
        "{refused}"
    );
    assert_eq!(pair.states(), ["parked", "held"]);

    let mut command = pair.command(PROGRAMS.initiator, 1);
    let mut waiting =
        Daemon::start(command.arg("claim").args(pair.urls()).args(["--wait", "--json", "--", "true"]));
    assert_eq!(event(&waiting, "waiting")["disk"], "1");
    holder.park().await.unwrap();
    assert!(waiting.wait(TIMEOUT).unwrap().success(), "{waiting}");
    assert_eq!(waiting.output().matches(r#""left""#).count(), 1, "{waiting}");

    let _holder = pair.options(7, &pair.urls()).acquire().await.unwrap();
    run(&pair, 1, &pair.urls(), &["--force", "--", "true"]).expect_success();
    assert_eq!(pair.states(), ["parked"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn standbys_with_opposite_lists_take_over_in_turn() {
    let pair = Pair::start();
    let geometry = pair.single(9, 0).open().await.unwrap().geometry();
    let export = async |claimed: &Value, disk: usize| {
        let stream =
            tokio::net::UnixStream::connect(claimed["disks"][disk]["socket"].as_str().unwrap()).await;
        Remote::connect(stream.unwrap(), geometry.clone()).await.unwrap()
    };
    let mut a = standby(&pair, 1, &pair.urls());
    let claimed = event(&a, "claimed");
    assert_eq!(claimed["socket"], claimed["disks"][0]["socket"]);
    for byte in [0, 1] {
        let write = Io::Write { offset: 0, data: vec![byte + 1; 512].into(), force_unit_access: true };
        export(&claimed, byte.into()).await.submit(write).await.unwrap();
    }

    let mut b = standby(&pair, 2, &reversed(pair.urls()));
    event(&b, "waiting");
    a.signal(Signal::STOP);
    let claimed = event(&b, "claimed");
    assert_eq!(claimed["epoch"], 2);
    for (disk, byte) in [(0, 2), (1, 1)] {
        let read = export(&claimed, disk).await.submit(Io::Read { offset: 0, len: 512 }).await;
        assert_eq!(read.unwrap(), vec![byte; 512]);
    }
    a.signal(Signal::CONT);
    assert_eq!(a.wait(TIMEOUT).unwrap().code(), Some(10), "{a}");

    // The loss of one disk stops the command, and then frees the other.
    run_claim(&pair.targets[1], 3, &["--force", "--", "true"]).expect_success();
    assert_eq!(b.wait(TIMEOUT).unwrap().code(), Some(10), "{b}");
    assert!(event(&b, "lost")["reason"].as_str().unwrap().starts_with("disk 0: "), "{b}");
    assert_eq!(pair.states(), ["parked"; 2]);
}

/// The owner's patience outlasts the test, so only its standby can end its claim.
#[test]
fn owner_that_loses_one_target_is_replaced() {
    for disk in [0, 1] {
        let pair = Pair::start();
        let (relays, urls) = pair.relays();
        let mut owner = standby(&pair, 1, &urls);
        event(&owner, "claimed");
        let successor = standby(&pair, 2, &pair.urls());
        event(&successor, "waiting");
        relays[disk].silence();
        assert_eq!(event(&successor, "claimed")["epoch"], 2);
        assert_eq!(owner.wait(TIMEOUT).unwrap().code(), Some(10), "{owner}");
    }
}

/// The owner's heartbeats stop on both disks, and the standby sees that on the one whose target answers.
#[test]
fn target_that_hangs_for_all_nodes_is_a_pause() {
    for disk in [0, 1] {
        let mut pair = Pair::start();
        let mut nodes = Vec::new();
        for (node, first_event) in [(1, "claimed"), (2, "waiting")] {
            let mut command = pair.command(PROGRAMS.initiator, node);
            command.arg("claim").args(pair.urls()).args([
                "--standby",
                "--standby-timeout",
                "1",
                "--patience",
                "600",
            ]);
            nodes.push(Daemon::start(command.args(["--json", "--", "sleep", "600"])));
            event(nodes.last().unwrap(), first_event);
        }
        sleep(Duration::from_secs(1));
        let target = pair.targets[disk].target.daemon().id();
        send_signal(target, Signal::STOP).unwrap();
        sleep(Duration::from_secs(5));
        send_signal(target, Signal::CONT).unwrap();
        sleep(Duration::from_secs(4));
        for disk in [0, 1] {
            let holder = pair.probe(disk).holder().unwrap();
            assert_eq!(holder.epoch, 1, "{}\n{}", nodes[0], nodes[1]);
        }
    }
}

#[test]
fn epoch_keeps_increasing_when_a_disk_leaves_the_list() {
    let pair = Pair::start();
    let epoch =
        |urls: &[String]| run(&pair, 1, urls, &["--", "sh", "-c", "echo $LUNKEEP_EPOCH"]).expect_success();
    let urls = pair.urls();
    for _ in 0..3 {
        epoch(&urls[1..]);
    }
    assert_eq!(epoch(&urls), "4\n");
    assert_eq!(epoch(&urls[..1]), "5\n");
}
