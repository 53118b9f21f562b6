//! Concurrent commands on one image: one of them is refused, and nothing is lost.
//!
//! strace stops the first command after a chosen system call while the second one runs.

use std::path::Path;
use std::time::Duration;

use lunkeep_tests::process::{Daemon, Outcome};
use lunkeep_tests::{foreign, report};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};

fn target(args: &[&str], path: &Path) -> Outcome {
    let args = ["image"].iter().copied().chain(args.iter().copied()).chain([path.to_str().unwrap()]);
    lunkeep_tests::programs!().target(args)
}

/// Starts the command and waits until it is stopped after its first `call` on the path `named`. Returns
/// `None` if tracing is not permitted.
fn stopped_after(call: &str, named: &Path, args: &[&str], path: &Path) -> Option<Daemon> {
    let mut command = foreign::command("strace");
    // With -D the command is our child, and strace is not.
    command.args(["-D", "-f", "-o", "/dev/null", "-e", &format!("trace={call}"), "-P"]).arg(named);
    command.args(["-e", &format!("inject={call}:signal=STOP:when=1")]);
    let process =
        Daemon::start(command.arg(lunkeep_tests::programs!().target).arg("image").args(args).arg(path));
    let id = Pid::from_raw(i32::try_from(process.id()).unwrap()).unwrap();
    let either = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    let seen = waitid(WaitId::Pid(id), either).unwrap().unwrap();
    if process.log().contains("ptrace") {
        report::skip("", "strace may not trace here");
        return None;
    }
    assert!(seen.stopped(), "{args:?} ended before {call}: {}", process.log());
    Some(process)
}

/// Resumes the process, and returns whether it succeeded and its log.
fn resume(mut process: Daemon) -> (bool, String) {
    process.signal(Signal::CONT);
    let status = process.wait(Duration::from_secs(60)).expect("the command did not exit");
    (status.success(), process.log())
}

#[test]
#[ignore = "system tier"]
fn concurrent_snapshot_is_refused() {
    if !foreign::available(&["strace"]) {
        return;
    }
    for extension in ["vhd", "vhdx"] {
        let folder = lunkeep_tests::scratch::folder();
        let path = |name: &str| folder.path().join(format!("{name}.{extension}"));
        target(&["create", "--size=10M"], &path("disk")).expect_success();
        let disk = path("disk");
        let Some(first) = stopped_after("linkat", &disk, &["snapshot", "--name=first"], &disk) else {
            return;
        };
        let refused = target(&["snapshot", "--name=second"], &path("disk")).expect_failure();
        assert!(refused.contains("is in use"), "{refused}");
        assert!(!path("disk.second").exists());
        let (done, log) = resume(first);
        assert!(done, "{log}");
        target(&["check"], &path("disk")).expect_success();
        target(&["snapshot", "--name=second"], &path("disk")).expect_success();
    }
}

#[test]
#[ignore = "system tier"]
fn resize_fails_if_image_is_replaced_before_it_is_locked() {
    if !foreign::available(&["strace"]) {
        return;
    }
    for change in [&["snapshot"][..], &["reset"]] {
        let folder = lunkeep_tests::scratch::folder();
        let disk = folder.path().join("disk.vhdx");
        target(&["create", "--size=10M"], &disk).expect_success();
        target(&["snapshot"], &disk).expect_success();
        // Stop the resize after it has opened the file, but before it takes the lock.
        let Some(late) = stopped_after("openat", &disk, &["resize", "--size=20M"], &disk) else { return };
        target(change, &disk).expect_success();
        let (done, log) = resume(late);
        assert!(!done && log.contains("replaced"), "{change:?}: {log}");
        target(&["check"], &disk).expect_success();
    }
}

#[test]
#[ignore = "system tier"]
fn convert_does_not_overwrite_concurrently_created_file() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = lunkeep_tests::scratch::folder();
    let (from, to) = (folder.path().join("from.raw"), folder.path().join("to.vhd"));
    target(&["create", "--size=10M"], &from).expect_success();
    // Stop the conversion after it has checked that the name is free, as it creates its temporary file.
    let args = ["convert", "--force", from.to_str().unwrap()];
    let Some(late) = stopped_after("openat", folder.path(), &args, &to) else { return };
    target(&["create", "--size=20M"], &to).expect_success();
    let before = std::fs::read(&to).unwrap();
    let (done, log) = resume(late);
    assert!(!done && log.contains("to.vhd"), "{log}");
    assert!(std::fs::read(&to).unwrap() == before);
}
