//! A disk can be fenced or replaced after a command has checked it, and before the command locks it.

use std::time::{Duration, Instant};
use std::{fs, thread};

use lunkeep_tests::process::{Outcome, TIMEOUT};
use lunkeep_tests::{inject, traced_folder};

use super::{Rig, ctl, fenced, is_fenced, lun, node, outdated_lab, serving, serving_drive};

const SYNCHRONIZE_CACHE: [u8; 10] = [0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Runs `ctl lun` with `line`, and runs `script` while the server is paused in the system call `call` on `file`.
fn race(rig: &Rig, line: &str, (call, file): (&str, &str), script: &str) -> Outcome {
    let status: serde_json::Value = ctl(rig, "status --json").expect_success().parse().unwrap();
    let (pid, file, trace) =
        (status["pid"].as_u64().unwrap(), rig.folder.file(file), rig.folder.file("trace"));
    thread::scope(|scope| {
        let command = inject::delayed(pid, call, Some(&file), TIMEOUT, &trace, || {
            let (command, deadline) = (scope.spawn(|| lun(rig, line)), Instant::now() + TIMEOUT);
            while !fs::read_to_string(&trace).unwrap().contains(call) {
                assert!(!command.is_finished() && Instant::now() < deadline, "{line} did not call {call}");
                thread::sleep(Duration::from_millis(10));
            }
            rig.run_suggested(script);
            command
        });
        command.join().unwrap()
    })
}

fn run_all(rig: &Rig, lines: &[&str]) {
    for line in lines {
        lun(rig, line).expect_success();
    }
}

/// Replaces the configured LUN with one that `lun update` may change.
const UNCONFIGURE: [&str; 2] = ["remove 1", "add lab/disk,format=raw --number 1 --force"];

/// After the commands in `setup`, the file records another server's fence just before `line` locks it.
fn assert_late_fence_is_seen(setup: &[&str], line: &str) {
    if !traced_folder::available() {
        return;
    }
    serving(&mut outdated_lab(), |rig| {
        run_all(rig, &[&UNCONFIGURE, setup].concat());
        let script = "cp --attributes-only --preserve=xattr newer/disk lab/disk";
        let error = race(rig, line, ("statfs", "lab/disk"), script).expect_failure();
        assert!(error.contains("outdated copy"), "{error}");
    });
}

#[test]
fn add_sees_a_late_fence() {
    assert_late_fence_is_seen(&["remove 1"], UNCONFIGURE[1]);
}

#[test]
fn update_sees_a_late_fence() {
    assert_late_fence_is_seen(&["update 1 ro"], "update 1 ro=false");
}

#[test]
fn reopen_sees_a_late_fence() {
    assert_late_fence_is_seen(&[], "reopen 1 --force");
}

#[test]
fn replacement_file_is_checked_again_once_locked() {
    let Some((mut rig, _device)) = fenced("disk").filter(|_| traced_folder::available()) else { return };
    serving_drive(&mut rig, "", "drive", |rig| {
        rig.run_suggested("mv drive old && cp old drive");
        let error = race(rig, "reopen 1 --force", ("statfs", "drive"), "mv disk drive").expect_failure();
        assert!(error.contains("persistent reservations"), "{error}");
        rig.run_suggested("mv old drive");
    });
}

#[test]
fn add_sees_a_late_fence_on_a_loop_device() {
    let Some((mut rig, _device)) = fenced("volume").filter(|_| traced_folder::available()) else { return };
    rig.run_suggested("mv state/serve index");
    serving_drive(&mut rig, "", "drive", |rig| {
        let error =
            race(rig, "add disk,format=raw", ("statfs", "disk"), "mv index state/serve").expect_failure();
        assert!(error.contains("its blocks were served"), "{error}");
    });
}

/// Replaces the image while `line` is in `call`. The LUN must not return the new file's data. `is_kept` says
/// whether it must still read the old file.
fn assert_late_replacement_is_refused(line: &str, call: &str, is_kept: bool) {
    if !traced_folder::available() {
        return;
    }
    let mut rig = Rig::new();
    rig.run_suggested("mkdir lab && truncate -s 8M lab/disk other");
    serving_drive(&mut rig, "", "lab/disk", |rig| {
        run_all(rig, &UNCONFIGURE);
        let mut peer = node(rig, "a");
        assert_eq!(peer.write_blocks(1, 0, &[7; 512], 512).status, 0);
        // Otherwise the background flush could be paused in place of the command.
        assert_eq!(peer.command_in(1, &SYNCHRONIZE_CACHE, 0).status, 0);
        let outcome = race(rig, line, (call, "lab/disk"), "mv lab/disk old && mv other lab/disk");
        peer.is_ready(1);
        assert_eq!(peer.read_blocks(1, 0, 1, 512).data.first(), is_kept.then_some(&7));
        let error = outcome.expect_failure();
        assert_eq!(error.matches("Move it back").count(), 1, "{error}");
        rig.run_suggested("mv old lab/disk");
        // The health monitor may or may not have failed a LUN that kept its file.
        run_all(rig, &[if is_kept { "reopen 1 --force" } else { "reopen 1" }]);
        assert!(peer.is_ready(1) && !is_fenced(rig));
        assert_eq!(peer.read_blocks(1, 0, 1, 512).data, [7; 512]);
    });
}

#[test]
fn insert_keeps_an_open_file_that_is_replaced() {
    if !traced_folder::available() {
        return;
    }
    let mut rig = Rig::new();
    rig.run_suggested("truncate -s 8M disk other");
    serving_drive(&mut rig, "", "disk", |rig| {
        run_all(rig, &["eject 1"]);
        let script = "mv disk old && mv other disk";
        let error = race(rig, "insert 1 disk --read-only", ("fdatasync", "disk"), script).expect_failure();
        assert!(error.contains("nothing was changed"), "{error}");
        rig.run_suggested("mv old disk");
        run_all(rig, &["insert 1"]);
    });
}

#[test]
fn update_refuses_a_file_that_replaces_the_closed_one() {
    assert_late_replacement_is_refused("update 1 ro", "statfs", false);
}

#[test]
fn reopen_keeps_an_open_file_that_is_replaced() {
    assert_late_replacement_is_refused("reopen 1 --force", "lseek", true);
    assert_late_replacement_is_refused("reopen 1 --force", "fdatasync", true);
}

#[test]
fn reopen_refuses_a_file_that_replaces_the_closed_one() {
    assert_late_replacement_is_refused("reopen 1 --force", "statfs", false);
}
