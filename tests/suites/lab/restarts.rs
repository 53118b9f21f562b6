//! The target is killed under load and restarted: the file system sees no error, and nothing that fsync
//! acknowledged is lost.

use lunkeep_tests::lab::{Guest, Lab};
use lunkeep_tests::process::PATIENCE;
use lunkeep_tests::report::full;

/// Waits until `more` further records have been acknowledged.
pub(crate) fn progress(guest: &mut Guest, more: u32) {
    guest.run_within(
        &format!(
            "acknowledged() {{ cat /run/acknowledged 2>/dev/null || echo 0; }}
            goal=$(($(acknowledged) + {more}))
            beyond() {{ (($(acknowledged) >= goal)); }}
            eventually 110 beyond"
        ),
        PATIENCE * 2,
    );
}

#[test]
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
    for _ in 0..if full() { 20 } else { 2 } {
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
