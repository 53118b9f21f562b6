//! A QEMU guest whose root disk is a LUN, through QEMU's iSCSI driver. Its host hangs, and another host
//! restarts the guest.

use std::process::Command;

use lunkeep_tests::lab::{A, Guest, IQN, Lab, host};
use lunkeep_tests::process::{TIMEOUT, run};

/// The number of the last test record that the guest has written and synced, according to its console.
fn acknowledged(guest: &Guest) -> u32 {
    let console = guest.console();
    let numbers = console.lines().filter_map(|line| line.strip_prefix("record ")?.parse().ok());
    numbers.max().unwrap_or(0)
}

/// Registers key `number` for QEMU's initiator on host `number`. Then preempts host `victim` if given, and
/// otherwise reserves the disk.
fn acquire_disk(lab: &Lab, number: u32, victim: Option<u32>) {
    let (state, key, url) =
        (lab.folder.name(&format!("state{number}")), number.to_string(), format!("iscsi://{A}/{IQN}/0"));
    let pr = |action: &str, arguments: &[&str]| {
        lab.initiator([&["pr", action, "--state", &state, "--key", &key], arguments, &[&url]].concat());
    };
    pr("register", &["--also-port", &host(number)]);
    match victim.map(|victim| victim.to_string()) {
        None => pr("reserve", &["--type", "wero"]),
        Some(victim) => pr("preempt", &["--type", "wero", "--abort", "--victim", &victim]),
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn root_disk_takeover_fences_old_host() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
        if !lab.has_qemu() {
            return;
        }
        let image = lab.folder.name("root.vhdx");
        lab.target(["image", "convert", lab.root_disk().to_str().unwrap(), &image]);
        let target = lab.serve(["--disk", &image]);
        let mut owner = lab.boot_from_lun(1, || acquire_disk(&lab, 1, None));
        let mut there = 0;
        for number in 2..7 {
            owner.run("append /records >/dev/null 2>&1 &");
            owner.wait_for_console(&format!("record {}", there + 10));
            owner.freeze();
            let acknowledged = acknowledged(&owner);
            let mut next = lab.boot_from_lun(number, || acquire_disk(&lab, number, Some(number - 1)));
            assert!(next.run("dmesg").contains("EXT4-fs (vda): recovery complete"), "{}", next.run("dmesg"));
            let count = "append /records count";
            there = next.run(count).trim().parse().unwrap();
            assert!(there >= acknowledged, "found only {there} of {acknowledged} acknowledged records");
            owner.thaw();
            owner.wait_for_console(" failed: ");
            // The old host's cached writes must not have reached the disk.
            next.run("echo 3 >/proc/sys/vm/drop_caches");
            assert_eq!(next.run(count).trim(), there.to_string());
            owner = next;
        }
        owner.run_within("mount -o remount,ro /", TIMEOUT);
        owner.kill();
        target.stop();
        let raw = lab.folder.name("back.img");
        lab.target(["image", "convert", &image, &raw]);
        run(Command::new("/sbin/fsck.ext4").args(["-f", "-n", &raw]), TIMEOUT).expect_success();
    }
}
