//! The Rust examples of the last release, compiled against the current libraries.

use std::path::Path;
use std::process::Command;

use lunkeep_tests::process::{self, Daemon, TIMEOUT};
use lunkeep_tests::target::Folder;
use rustix::process::Signal;

use super::tools::{TODAY, serve};

#[test]
fn released_examples_run() {
    run_all(Path::new(env!("CARGO_BIN_EXE_released-examples")));
}

/// Runs each example of `program`, which was built from `fixtures/compat/0.2.0/examples`.
pub(super) fn run_all(program: &Path) {
    let folder = Folder::new();
    let disks: Vec<_> = (0..8).map(|lun| format!("--disk {lun}.img,size=8M")).collect();
    let target = serve(TODAY, &folder, &disks.join(" "));
    let example = |name: &str| {
        let mut command = Command::new(program);
        command.env("EXAMPLE", name).env("LUNKEEP_INITIATOR_STATE", folder.file(name));
        command
    };
    let run = |name, url: &str| process::run(example(name).arg(url), TIMEOUT).expect_success();

    let (mut embedded, input) = Daemon::with_input(&mut example("embedded"));
    let url = embedded.wait_for_output(|lines| lines.first().cloned());
    assert_eq!(run("read_write", &url), "67108864 bytes in blocks of 512\nhello, disk\n");
    drop(input);
    assert!(embedded.wait(TIMEOUT).is_some_and(|status| status.success()), "{embedded}");

    let fencing = run("fencing", &target.url(0));
    assert!(fencing.ends_with("the disk has the data of node 2\n"), "{fencing}");

    for (name, luns) in [("failover", &[1][..]), ("two_disks", &[2, 3])] {
        let mut owner = Daemon::start(example(name).args(luns.iter().map(|lun| target.url(*lun))));
        owner.wait_for_output(|lines| lines.iter().any(|line| line == "epoch 1 count 2").then_some(()));
        owner.signal(Signal::INT);
        assert!(owner.wait(TIMEOUT).is_some_and(|status| status.success()), "{owner}");
    }

    run("manual_disk", &target.url(4));
    process::run(example("manual_daemon").args([target.url(5), target.url(6)]), TIMEOUT).expect_success();
    run("manual_locks", &target.url(7));
    for image in ["4.img", "6.img", "7.img"] {
        assert_eq!(std::fs::read(folder.file(image)).unwrap()[..4096], [7; 4096], "{image}");
    }
}
