//! A cluster of two guests loses a node: fence_scsi fences it, and the other takes over with all data that
//! fsync had acknowledged. The nodes use the disk in turn (corosync and pacemaker), or share it (GFS2 and the
//! kernel's lock manager).

use lunkeep_tests::lab::{IQN, Lab};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::{full, skip};

use crate::restarts::progress;

#[test]
fn pacemaker_fences_and_fails_over() {
    if !full() {
        skip("", "only with --full: a cluster takes its time");
        return;
    }
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 3) else { return };
    let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=256M")]);
    let [mut first, mut second] = [1, 2].map(|number| lab.boot_with(number, &[("MEMORY", "512M")]));
    let disk = format!("/dev/disk/by-path/ip-10.30.1.1:3260-iscsi-{IQN}-lun-0");
    first.run("login; mkfs.ext4 -q $(disk 0)");
    second.run("login; disk 0");
    for guest in [&mut first, &mut second] {
        guest.run(&format!("cluster {disk} start"));
    }
    // On a timeout, print the cluster's status and logs.
    let wait = |condition: &str| {
        format!(
            "condition() {{ {condition}; }}
            eventually 170 condition || {{ crm_mon -1; tail -n 40 /run/corosync.log /run/pacemaker.log; false; }}"
        )
    };
    first.run_within(&wait("crm_mon -1 | grep -q 'Online: \\[ node1 node2 \\]'"), TIMEOUT * 3);
    first.run(&format!("cluster {disk} configure"));
    first.run_within(&wait("mountpoint /mnt/lab"), TIMEOUT * 3);
    let keys = first.run("sg_persist --in --read-keys $(disk 0)");
    assert!(keys.contains("2 registered reservation keys"), "{keys}");
    first.run("records write /mnt/lab 2 >/run/log 2>&1 & eventually 20 test -s /run/acknowledged");
    progress(&mut first, 100);
    let acknowledged: u64 = first.run("cat /run/acknowledged").trim().parse().unwrap();
    first.kill();

    second.run_within(&wait("mountpoint /mnt/lab"), TIMEOUT * 3);
    let keys = second.run("sg_persist --in --read-keys $(disk 0)");
    assert!(keys.contains("1 registered reservation key"), "the dead node is still registered: {keys}");
    let there: u64 = second.run("records count /mnt/lab").trim().parse().unwrap();
    assert!(
        there >= acknowledged && acknowledged > 0,
        "found {there} of {acknowledged} acknowledged records"
    );
    second.run_within("pkill -KILL pacemakerd; umount /mnt/lab; fsck.ext4 -f -n $(disk 0)", TIMEOUT);
    target.stop();
}

#[test]
fn gfs2_survives_node_failure() {
    if !full() {
        skip("", "only with --full: a cluster takes its time");
        return;
    }
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 3) else { return };
    let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=256M")]);
    let [mut first, mut second] = [1, 2].map(|number| lab.boot_with(number, &[("MEMORY", "512M")]));
    let disk = format!("/dev/disk/by-path/ip-10.30.1.1:3260-iscsi-{IQN}-lun-0");
    first.run("login; mkfs.gfs2 -q -O -p lock_dlm -t lab:data -j 2 -J 8 $(disk 0)");
    second.run("login; disk 0");
    for guest in [&mut first, &mut second] {
        guest.run(&format!("cluster {disk} share"));
    }
    for guest in [&mut first, &mut second] {
        guest.run_within(
            &format!("mount -t gfs2 {disk} /mnt/lab || {{ tail -n 20 /run/corosync.log /var/log/dlm_controld/*; false; }}"),
            TIMEOUT * 3,
        );
        guest.run(
            "mkdir /mnt/lab/$NAME
            records write /mnt/lab/$NAME 2 >/run/log 2>&1 & eventually 50 test -s /run/acknowledged",
        );
    }
    progress(&mut first, 100);
    progress(&mut second, 100);
    // The second node must see the first node's writes.
    second.run("[[ $(records count /mnt/lab/node1) -gt 0 ]]");
    let acknowledged: u64 = first.run("cat /run/acknowledged").trim().parse().unwrap();
    first.kill();

    // This read needs a lock that the dead node holds, so it waits until the node is fenced and its journal
    // is replayed.
    let there = second.run_within("records count /mnt/lab/node1", TIMEOUT * 3);
    assert!(
        there.trim().parse::<u64>().unwrap() >= acknowledged,
        "found only {there} of {acknowledged} acknowledged records"
    );
    let keys = second.run("sg_persist --in --read-keys $(disk 0)");
    assert!(keys.contains("1 registered reservation key"), "the dead node is still registered: {keys}");
    progress(&mut second, 100);
    second.run(
        "touch /run/stop
        eventually 50 test -e /run/records
        [[ $(wc -l </run/log) == 1 ]] || { cat /run/log; false; }
        records check /mnt/lab/node2
        umount /mnt/lab
        fsck.gfs2 -n $(disk 0)",
    );
    target.stop();
}
