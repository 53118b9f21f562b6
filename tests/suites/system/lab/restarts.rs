//! The target is killed under load and restarted: the file system sees no error, and nothing that fsync
//! acknowledged is lost.

use lunkeep_tests::lab::{Guest, Lab};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::long_tier;

/// Waits until the guest's workload has written and synced `more` additional test records.
pub(crate) fn progress(guest: &mut Guest, more: u32) {
    guest.run_within(
        &format!(
            "acknowledged() {{ cat /run/acknowledged 2>/dev/null || echo 0; }}
            goal=$(($(acknowledged) + {more}))
            beyond() {{ (($(acknowledged) >= goal)); }}
            eventually 110 beyond"
        ),
        TIMEOUT * 2,
    );
}

#[test]
#[ignore = "system tier"]
fn target_restart_loses_no_data() {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
    let image = lab.folder.name("disk.vhdx");
    let disk = format!("{image},size=512M");
    let mut target = lab.serve(["--disk", &disk]);
    let mut guest = lab.boot(1);
    guest.run(
        "login
        mkfs.ext4 -q $(disk 0)
        mkdir /mnt/lab
        mount $(disk 0) /mnt/lab
        records write /mnt/lab 4 >/run/log 2>&1 &
        echo $! >/run/workload",
    );
    for _ in 0..if long_tier() { 20 } else { 1 } {
        progress(&mut guest, 100);
        target.kill();
        target = lab.serve(["--disk", &disk]);
    }
    progress(&mut guest, 100);
    guest.run(
        "touch /run/stop
        ended() { [[ -e /run/records ]]; }
        eventually 50 ended
        grep 'records acknowledged' /run/log
        [[ $(wc -l </run/log) == 1 ]] || { cat /run/log; false; }
        umount /mnt/lab
        logout
        login
        fsck.ext4 -f -n $(disk 0)
        mount $(disk 0) /mnt/lab
        records check /mnt/lab
        umount /mnt/lab
        logout
        quiet_kernel 'conn error|session recovery'",
    );
    target.stop();
    lab.target(["image", "check", &image]);
}

/// The target restarts with another image at the same LUN. The guest's existing block device must keep
/// failing writes, even after a rescan.
#[test]
#[ignore = "system tier"]
fn linux_cannot_write_to_swapped_disk_until_new_login() {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
    let serve = |name| {
        let disk = format!("{},size=8M", lab.folder.name(name));
        lab.serve(["--state", &lab.folder.name("state"), "--disk", &disk])
    };
    let is_blank = || std::fs::read(lab.folder.file("b.raw")).unwrap().iter().all(|byte| *byte == 0);
    let target = serve("a.raw");
    let mut guest = lab.boot(1);
    guest.run("login; realpath $(disk 0) >/run/device; udevadm settle");
    target.kill();
    let _target = serve("b.raw");
    let write = "dd if=/dev/urandom bs=4k count=1 oflag=direct conv=nocreat";
    guest.run(&format!(
        "for round in 1 2 3; do
            if {write} of=$(cat /run/device); then false; fi
            iscsiadm -m session --rescan
            udevadm settle
        done"
    ));
    assert!(is_blank());
    guest.run(&format!("logout; login; {write} of=$(disk 0); logout"));
    assert!(!is_blank());
}
