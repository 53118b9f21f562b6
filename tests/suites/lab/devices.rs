//! Tests LUNs attached through the kernel's NBD driver, with the same checks that the `attach` suite runs on
//! loop devices. Also tests the OCF resource agent under Pacemaker.

use std::fs;

use lunkeep_tests::lab::{Guest, IQN, Lab};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::{full, full_only, skip};
use lunkeep_tests::target::Programs;
use lunkeep_tests::{foreign, programs};

use crate::restarts::progress;

const PROGRAMS: Programs = programs!();

/// Boots a guest whose `/host` has both Lunkeep programs, the OCF resource agent and the `device.sh` test
/// script.
fn boot(lab: &Lab, number: u32) -> Guest {
    let shared = lab.folder.file(&format!("node{number}/jail"));
    fs::create_dir_all(&shared).unwrap();
    for (name, file) in [
        ("lunkeep-target", PROGRAMS.target.into()),
        ("lunkeep-initiator", PROGRAMS.initiator.into()),
        ("claim", foreign::root().join("packaging/ocf/claim")),
        ("device.sh", foreign::root().join("tests/suites/attach/device.sh")),
    ] {
        let copy = shared.join(name);
        fs::hard_link(&file, &copy).or_else(|_| fs::copy(&file, &copy).map(drop)).unwrap();
    }
    let mut guest = lab.boot_with(number, &[("MEMORY", "512M")]);
    guest.run("mkdir /host; mount -t hostfs -o ro none /host");
    guest
}

#[test]
fn kernel_nbd_passes_device_checks() {
    if !full_only() {
        return;
    }
    let Some(lab) = Lab::new(PROGRAMS, 2) else { return };
    let mut guest = boot(&lab, 1);
    let more: &[&str] = if full() { &["failback", "signals", "paths", "takeover", "group"] } else { &[] };
    for check in ["flushes"].iter().chain(more) {
        let script = format!(
            "cd $(mktemp -d)
            TARGET=/host/lunkeep-target INITIATOR=/host/lunkeep-initiator AGENT=/host/claim DRIVER=nbd SILENCE=10 /host/device.sh {check}"
        );
        guest.run_within(&script, TIMEOUT * 3);
    }
}

#[test]
fn pacemaker_fails_over_without_stonith() {
    if !full() {
        return skip("", "only with --full: a cluster takes its time");
    }
    let Some(lab) = Lab::new(PROGRAMS, 3) else { return };
    let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=64M")]);
    let url = format!("iscsi://10.30.1.1/{IQN}/0");
    let [mut first, mut second] = [1, 2].map(|number| boot(&lab, number));
    for guest in [&mut first, &mut second] {
        guest.run(
            "install -D /host/claim /usr/lib/ocf/resource.d/lunkeep/claim
            ln -s /host/lunkeep-initiator /usr/bin/
            cluster none start",
        );
    }
    first.run(&format!("lunkeep-initiator claim {url} --device /dev/new -- mkfs.ext4 -q /dev/new"));
    let wait = |condition: &str| {
        format!(
            "condition() {{ {condition}; }}
            eventually 170 condition || {{ crm_mon -1; tail -n 40 /run/pacemaker.log; false; }}"
        )
    };
    first.run_within(&wait("crm_mon -1 | grep -q 'Online: \\[ node1 node2 \\]'"), TIMEOUT * 3);
    first.run(&format!("cluster {url} claim"));
    first.run_within(&wait("mountpoint /mnt/lab"), TIMEOUT * 3);
    first.run("records write /mnt/lab 2 >/run/log 2>&1 & eventually 20 test -s /run/acknowledged");
    progress(&mut first, 100);
    let acknowledged: u64 = first.run("cat /run/acknowledged").trim().parse().unwrap();
    first.kill();

    second.run_within(&wait("mountpoint /mnt/lab"), TIMEOUT * 3);
    let there: u64 = second.run("records count /mnt/lab").trim().parse().unwrap();
    assert!(
        there >= acknowledged && acknowledged > 0,
        "found {there} of {acknowledged} acknowledged records"
    );
    second.run(&format!("lunkeep-initiator claim {url} --status | grep 'node 2,'"));
    second.run("crm_resource -r storage --meta -p target-role -v Stopped");
    second.run_within(&wait("! test -L /dev/lunkeep/disk"), TIMEOUT * 3);
    second
        .run(&format!("lunkeep-initiator claim {url} --wait --device /dev/new -- fsck.ext4 -f -n /dev/new"));
    target.stop();
}
