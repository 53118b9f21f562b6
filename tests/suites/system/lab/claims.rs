//! QEMU guests whose disk is a claimed LUN, through the claim's NBD socket: host failure and live migration.

use std::process::Command;

use lunkeep_tests::lab::{Guest, Lab};
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::Target;

/// The number of the last test record that the guest has written and synced, according to its console.
fn acknowledged(guest: &Guest) -> u32 {
    let console = guest.console();
    let numbers = console.lines().filter_map(|line| line.strip_prefix("record ")?.parse().ok());
    numbers.max().unwrap_or(0)
}

/// A target with the root disk of a guest.
fn serve(lab: &Lab) -> (String, Target) {
    let disk = lab.root_disk();
    let disk = disk.to_str().unwrap().to_owned();
    let target = lab.serve(["--disk", &disk]);
    (disk, target)
}

/// Boots the guest on host `number` with a forced claim, counts the test records on its disk, and shuts it
/// down cleanly.
fn count(lab: &Lab, number: u32, disk: &str, target: Target) -> u32 {
    let mut guest = lab.claim_for_guest(number, &["--force"], "").ready();
    assert!(guest.run("dmesg").contains("EXT4-fs (vda): recovery complete"), "{}", guest.run("dmesg"));
    let there = guest.run("append /records count").trim().parse().unwrap();
    guest.run_within("mount -o remount,ro /", TIMEOUT);
    guest.kill();
    target.stop();
    run(Command::new("/sbin/fsck.ext4").args(["-f", "-n", disk]), TIMEOUT).expect_success();
    there
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn synced_files_survive_host_failure() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        if !lab.has_qemu() {
            return;
        }
        let (disk, target) = serve(&lab);
        let mut owner = lab.claim_for_guest(1, &[], "").ready();
        let last = 8;
        let mut promised = 0;
        for number in 2..=last {
            owner.run("append /records >/dev/null 2>&1 &");
            owner.wait_for_console(&format!("record {}", promised + 10));
            owner.kill();
            promised = acknowledged(&owner);
            if number < last {
                owner = lab.claim_for_guest(number, &["--force"], "").ready();
            }
        }
        let there = count(&lab, last, &disk, target);
        assert!(there >= promised, "found only {there} of {promised} acknowledged records");
    }

    /// Follows the standby procedure in docs/operating/qemu.md.
    #[test]
    #[ignore = "long tier"]
    fn guest_survives_target_restart_and_moves_to_standby() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
        if !lab.has_qemu() {
            return;
        }
        let (disk, target) = serve(&lab);
        let flags = ["--standby", "--patience", "60"];
        let mut owner = lab.claim_for_guest(1, &flags, "").ready();
        let standby = lab.claim_for_guest(2, &flags, "");
        owner.run("append /records >/dev/null 2>&1 &");
        owner.wait_for_console("record 5");
        target.kill();
        let _target = lab.serve(["--disk", &disk]);
        owner.wait_for_console(&format!("record {}", acknowledged(&owner) + 10));
        assert!(!owner.console().contains("failed"), "{}", owner.console());

        owner.kill();
        let (promised, mut standby) = (acknowledged(&owner), standby.ready());
        let there: u32 = standby.run("append /records count").trim().parse().unwrap();
        assert!(there >= promised, "found only {there} of {promised} acknowledged records");
    }

    #[test]
    #[ignore = "long tier"]
    fn live_migration_causes_no_io_errors() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
        if !lab.has_qemu() {
            return;
        }
        let (disk, target) = serve(&lab);
        let monitor = |port: u32| format!("-monitor tcp:127.0.0.1:{port},server=on,wait=off");
        let mut first = lab.claim_for_guest(1, &[], &monitor(5601)).ready();
        first.run("append /records >/dev/null 2>&1 &");
        first.wait_for_console("record 5");

        let incoming = format!("{} -incoming tcp:127.0.0.1:5700", monitor(5602));
        let second = lab.claim_for_guest(2, &["--wait", "--early"], &incoming);
        lab.order(5602, "info status");
        // `migrate` returns when the migration is complete. The disk changes hands at the destination's first write,
        // and the source's `claim` then ends its QEMU.
        lab.order(5601, "migrate tcp:127.0.0.1:5700");
        first.wait_for_console("handed over to node 2");
        let moved = acknowledged(&first);
        second.wait_for_console(&format!("record {}", moved + 5));
        assert!(
            !first.console().contains("failed") && !second.console().contains("failed"),
            "{}",
            second.console()
        );
        let promised = acknowledged(&second);
        drop((first, second));
        let there = count(&lab, 3, &disk, target);
        assert!(there >= promised, "found only {there} of {promised} acknowledged records");
    }
}
