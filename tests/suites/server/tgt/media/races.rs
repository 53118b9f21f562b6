//! A disk can be replaced after a command has checked it, and before the command locks it.

use std::time::{Duration, Instant};
use std::{fs, thread};

use lunkeep_tests::process::{Outcome, TIMEOUT};
use lunkeep_tests::{inject, traced_folder};

use super::{Rig, ctl, is_fenced, lun, node, serving_drive};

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
        assert_eq!(error.matches("move it back").count(), 1, "{error}");
        rig.run_suggested("mv old lab/disk");
        // The health monitor may or may not have failed a LUN that kept its file.
        run_all(rig, &[if is_kept { "reopen 1 --force" } else { "reopen 1" }]);
        assert!(peer.is_ready(1) && !is_fenced(rig));
        assert_eq!(peer.read_blocks(1, 0, 1, 512).data, [7; 512]);
    });
}

#[test]
#[ignore = "system tier"]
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
#[ignore = "system tier"]
fn update_refuses_a_file_that_replaces_the_closed_one() {
    assert_late_replacement_is_refused("update 1 ro --force", "statfs", false);
}

#[test]
#[ignore = "system tier"]
fn reopen_keeps_an_open_file_that_is_replaced() {
    assert_late_replacement_is_refused("reopen 1 --force", "lseek", true);
    assert_late_replacement_is_refused("reopen 1 --force", "fdatasync", true);
}

#[test]
#[ignore = "system tier"]
fn reopen_refuses_a_file_that_replaces_the_closed_one() {
    assert_late_replacement_is_refused("reopen 1 --force", "statfs", false);
}
