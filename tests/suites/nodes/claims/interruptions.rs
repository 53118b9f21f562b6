//! One signal ends each wait that precedes COMMAND. The waits are given ten minutes, so a process that ignores
//! the signal outlasts the harness's timeout.

use std::process::Command;
use std::time::Duration;

use lunkeep_initiator::block::Io;
use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, wait_until};
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::signals::wait_until_listening;
use super::standby_rig::{PROGRAMS, Rig, connect, exit_code};
use super::supervision::{check_in_parallel, command, start, start_behind_relay, value};

/// Starts `words` on a second node, which reaches the target through `relay`.
fn start_waiter(rig: &Rig, relay: &ValveRelay, words: &str) -> Daemon {
    let url = rig.target.url(0).replace(&rig.target.portal().to_string(), &relay.portal().to_string());
    let mut words = words.split(' ');
    let mut command = Command::new(PROGRAMS.initiator);
    command.args(words.next()).args([&url, "--state", "next", "--timeout", "600"]).args(words);
    Daemon::start(command.current_dir(rig.folder.path()))
}

fn start_holder(rig: &Rig, words: &str) -> Daemon {
    let holder = start(rig, words, "echo ready; exec sleep 600");
    value(&holder, "ready");
    holder
}

/// The number of a lock's holders and waiters.
fn lock_entries(rig: &Rig) -> usize {
    let state = rig.folder.name("looker");
    let listed = PROGRAMS.initiator(["lock", &rig.target.url(0), "--list", "--json", "--state", &state]);
    serde_json::from_str::<Vec<Value>>(&listed.expect_success()).unwrap().len()
}

#[test]
fn signal_ends_a_login_that_hangs() {
    let cases = [
        ("claim -- true", 3),
        ("claim --standby --wait-for-target -- true", 3),
        ("claim --release", 3),
        ("lock name -- true", 130),
        ("attach -- true", 130),
    ];
    check_in_parallel(cases, |rig, (words, code)| {
        let relay = ValveRelay::to(rig.target.portal());
        relay.set(Valve::Silent);
        let mut waiter = start_waiter(rig, &relay, words);
        wait_until_listening(&waiter);
        waiter.signal(Signal::INT);
        assert_eq!(exit_code(&mut waiter), Some(code), "{waiter}");
        assert!(code == 130 || waiter.log().contains("interrupted"), "{waiter}");
    });
}

#[test]
fn signal_ends_the_wait_for_a_lock_whatever_the_target_does() {
    check_in_parallel([Valve::Open, Valve::Closed, Valve::Silent], |rig, valve| {
        let _holder = start_holder(rig, "lock name");
        let relay = ValveRelay::to(rig.target.portal());
        let mut waiter = start_waiter(rig, &relay, "lock name --path-timeout 600 -- true");
        wait_until("the waiter is in the queue", || lock_entries(rig) == 2);
        relay.set(valve);
        waiter.signal(Signal::TERM);
        assert_eq!(exit_code(&mut waiter), Some(130), "{waiter}");
        if matches!(valve, Valve::Open) {
            assert_eq!(lock_entries(rig), 1, "{waiter}");
        } else {
            assert!(waiter.log().contains("the target has not answered"), "{waiter}");
        }
    });
}

#[test]
fn signal_ends_the_wait_for_an_owner_whatever_the_target_does() {
    for valve in [Valve::Open, Valve::Closed, Valve::Silent] {
        let cases = [
            ("--standby -- true", Signal::QUIT, "standing by"),
            ("--wait -- true", Signal::INT, "waiting for"),
            ("--wait --release", Signal::TERM, "waiting for"),
        ];
        check_in_parallel(cases, |rig, (flags, signal, note)| {
            let _owner = start_holder(rig, "claim --standby");
            let relay = ValveRelay::to(rig.target.portal());
            let mut waiter = start_waiter(rig, &relay, &format!("claim --patience 600 {flags}"));
            waiter.wait_for_log(note);
            relay.set(valve);
            waiter.signal(signal);
            // The code is 6 if the target has left an attempt unanswered.
            assert!(matches!(exit_code(&mut waiter), Some(6 | 7)), "{waiter}");
            assert!(waiter.log().contains("interrupted"), "{waiter}");
        });
    }
}

#[test]
fn signal_ends_the_wait_for_a_long_lease() {
    let rig = Rig::new();
    let _owner = start_holder(&rig, "claim");
    let words = "claim --force --standby-timeout 600 --patience 600";
    let mut successor = Daemon::start(&mut command(&rig, &rig.target.url(0), "next", words, "echo ran"));
    wait_until("the owner is fenced", || rig.status()["holder"]["epoch"] == 2);
    successor.signal(Signal::INT);
    assert_eq!(exit_code(&mut successor), Some(6), "{successor}");
    assert!(successor.log().contains("the LUN stays reserved for this node"), "{successor}");
    assert_eq!(successor.output(), "");
    // The next step that the message names.
    let _again = Daemon::start(&mut command(&rig, &rig.target.url(0), "next", words, "true"));
    wait_until("the claim is resumed", || rig.status()["holder"]["epoch"] == 3);
}

#[test]
fn interrupted_release_says_that_the_lun_stays_reserved() {
    let rig = Rig::new();
    let _owner = start_holder(&rig, "claim");
    let relay = ValveRelay::to(rig.target.portal());
    let mut release =
        start_waiter(&rig, &relay, "claim --release --force --standby-timeout 600 --patience 600");
    wait_until("the owner is fenced", || rig.status()["holder"]["epoch"] == 2);
    release.signal(Signal::INT);
    assert_eq!(exit_code(&mut release), Some(6), "{release}");
    assert!(release.log().contains("reserved for this node"), "{release}");
}

#[test]
fn signal_ends_an_early_command_whose_requests_wait_for_the_grant() {
    let rig = Rig::new();
    let script = "echo socket $NBD_SOCKET; exec sleep 600";
    let owner = start(&rig, "claim", script);
    let owned = json!({ "socket": value(&owner, "socket") });
    let words = "claim --wait --early --patience 600";
    let mut early = Daemon::start(&mut command(&rig, &rig.target.url(0), "next", words, script));
    let export = json!({ "socket": value(&early, "socket") });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _disks = runtime.block_on(async {
        let write = || Io::Write { offset: 0, data: vec![7; 512].into(), force_unit_access: false };
        // An owner with unflushed writes keeps the LUN.
        let owned = connect(&owned).await.unwrap();
        owned.submit(write()).await.unwrap();
        let disk = connect(&export).await.unwrap();
        let written = timeout(Duration::from_millis(500), disk.submit(write())).await;
        assert!(written.is_err(), "the write was answered without a claim");
        (owned, disk)
    });
    early.signal(Signal::TERM);
    assert_eq!(exit_code(&mut early), Some(143), "{early}");
}

#[test]
#[ignore = "system tier"]
fn signal_ends_a_device_setup_that_hangs() {
    if !foreign::available(&["nbdfuse"]) {
        return;
    }
    if !rustix::process::geteuid().is_root() || std::path::Path::new("/sys/module/nbd").exists() {
        return lunkeep_tests::report::skip("", "needs root, and a kernel without NBD");
    }
    let rig = Rig::new();
    rig.folder.write_program("nbdfuse", "#!/bin/sh\ntouch \"$0.started\"; exec sleep 600\n");
    let words = format!("claim --patience 600 --device {}", rig.folder.name("device"));
    let mut claim = command(&rig, &rig.target.url(0), "first", &words, "echo ran");
    claim.env("PATH", format!("{}:{}", rig.folder.path().display(), std::env::var("PATH").unwrap()));
    let mut claim = Daemon::start(&mut claim);
    wait_until("the setup has begun", || rig.folder.file("nbdfuse.started").exists());
    claim.signal(Signal::TERM);
    assert_eq!(exit_code(&mut claim), Some(7), "{claim}");
    assert_eq!(claim.output(), "");
    assert_eq!(rig.status()["state"], "parked");
}

#[test]
fn signal_ends_a_logout_that_hangs() {
    let rig = Rig::new();
    // A shared lock has nothing to flush.
    let words = "lock name --shared --allow-overlap --timeout 600 --path-timeout 600";
    let (mut holder, relay) = start_behind_relay(&rig, words, "echo ready; exec sleep 600");
    value(&holder, "ready");
    relay.set(Valve::Silent);
    holder.signal(Signal::TERM);
    assert_eq!(exit_code(&mut holder), Some(143), "{holder}");
}
