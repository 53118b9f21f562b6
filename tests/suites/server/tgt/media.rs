//! Backing stores that are replaced, inserted or renumbered.

mod races;

use std::fs;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{Outcome, TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::wire::Peer;

use super::front_end::{Loop, fill, is_fenced, node, reserve};
use super::rig::{Rig, TARGET};
use super::switching::{NAAS, STATES, configure, refusal, serving};

const READ_CAPACITY: [u8; 10] = [0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Serves `path` as a removable LUN while `work` runs.
fn serving_drive(rig: &mut Rig, state: &str, path: &str, work: impl FnOnce(&Rig)) {
    configure(rig, &format!("{state}\ncontrol = 'sock'"), path, NAAS[1]);
    rig.run_suggested("sed -i 's/number = 1/&, removable = true/' lab.toml");
    serving(rig, work);
}

fn ctl(rig: &Rig, line: &str) -> Outcome {
    let mut command = rig.command(programs!().target);
    run(command.args(["ctl", "--socket", "sock"]).args(line.split(' ')), TIMEOUT)
}

fn lun(rig: &Rig, line: &str) -> Outcome {
    ctl(rig, &format!("lun {line}"))
}

fn insert_in_turn(rig: &Rig, paths: [&str; 2]) {
    for path in paths {
        lun(rig, "eject 1").expect_success();
        lun(rig, &format!("insert 1 {path} --format raw")).expect_success();
    }
}

#[test]
fn inserted_disk_keeps_its_block_size() {
    let mut rig = Rig::new();
    rig.disk("disk");
    rig.disk("drive");
    configure(&rig, "", "disk", NAAS[0]);
    rig.run_suggested("sed -i 's/number = 1/&, block_size = 4096/' lab.toml");
    serving(&mut rig, |_| ());
    for own in ["disk", "drive"] {
        serving_drive(&mut rig, "", own, |rig| {
            insert_in_turn(rig, ["drive", "disk"]);
            let capacity = node(rig, "a").command_in(1, &READ_CAPACITY, 8).data;
            assert_eq!(capacity[4..], 4096_u32.to_be_bytes());
        });
    }
}

#[test]
#[ignore = "system tier"]
fn frozen_file_system_of_the_ejected_file_does_not_block_its_lun() {
    let mut rig = Rig::new();
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    rig.run_suggested("truncate -s 8M ext4/disk drive");
    serving_drive(&mut rig, STATES[1], "drive", |rig| {
        insert_in_turn(rig, ["ext4/disk", "drive"]);
        let _frozen = mount.freeze();
        reserve(rig);
        assert!(is_fenced(rig));
        for line in ["remove 1", "add drive,format=raw"] {
            lun(rig, line).expect_success();
        }
    });
}

#[test]
#[ignore = "system tier"]
fn file_system_of_the_ejected_file_can_be_unmounted() {
    let mut rig = Rig::new();
    let Some(_mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    rig.run_suggested("truncate -s 8M ext4/disk drive");
    serving_drive(&mut rig, STATES[1], "drive", |rig| {
        insert_in_turn(rig, ["ext4/disk", "drive"]);
        rig.run_suggested("umount ext4");
        reserve(rig);
        assert!(is_fenced(rig));
    });
}

#[test]
fn reconnected_initiator_cannot_write_replaced_file_until_rescan() {
    let rig = Rig::ours();
    fill(&rig.disk("disk"));
    rig.serve("disk");
    let mut isids = 1..;
    // Reconnect and write as QEMU does: with a new ISID, and without rescanning the LUN.
    let mut returns = || {
        let mut peer = Peer::login(rig.portal, TARGET, isids.next().unwrap());
        peer.is_ready(1);
        (peer.write_blocks(1, 0, &[7; 512], 512).sense_code(), peer)
    };
    let recreate = |change: &dyn Fn()| {
        rig.ok("-m target -o delete -t 1 --force");
        change();
        rig.serve("disk");
    };
    let _first = returns();
    recreate(&|| ());
    let (sense, _second) = returns();
    assert_eq!(sense, None, "the same file");
    let changes: [&dyn Fn(); 2] = [&|| drop(rig.disk("disk")), &|| fill(&rig.disk("disk"))];
    let mut sessions = Vec::new();
    for change in changes {
        recreate(change);
        let (sense, mut peer) = returns();
        assert_eq!(sense, Some((5, 0x25, 0)));
        assert_eq!(fs::read(rig.folder.file("disk")).unwrap()[0], 0);
        assert_eq!(peer.command_in(1, &[0x12, 0, 0, 0, 36, 0], 36).status, 0);
        assert_eq!(peer.write_blocks(1, 0, &[7; 512], 512).status, 0);
        // Log out after the scan and continue in a new session, as iscsi-test-cu does.
        peer.logout();
        let (sense, peer) = returns();
        assert_eq!(sense, None, "the next session need not scan");
        sessions.push(peer);
    }
}

#[test]
#[ignore = "system tier"]
fn serving_loop_device_or_its_backing_file_locks_both() {
    let rig = Rig::ours();
    let file = rig.disk("disk");
    let Some(device) = Loop::with(&file, "--offset 4096") else { return };
    let resize = |path: &str| {
        lunkeep_tests::programs!().target(["image", "resize", "-f", "raw", "--size", "32M", path])
    };
    rig.serve("disk");
    assert!(resize(&device.0).expect_failure().contains("is in use"));
    rig.ok("-m lu -o delete -t 1 -l 1");
    rig.ok(&format!("-m lu -o new -t 1 -l 1 -b {}", device.0));
    assert!(resize(&rig.folder.name("disk")).expect_failure().contains("is in use"));
}

#[test]
#[ignore = "system tier"]
fn renumbered_raw_device_never_takes_its_format_from_its_data() {
    let mut rig = Rig::new();
    let disk = rig.disk("disk");
    let [Some(first), Some(second)] = [Loop::attach(&disk), Loop::attach(&disk)] else {
        return skip("", "cannot attach loop devices");
    };
    rig.run_suggested("lunkeep-target image create a.vhdx --size 64M");
    rig.run_suggested(&format!("ln -s {} volume", first.0));
    configure(&rig, STATES[1], "volume", NAAS[0]);
    serving(&mut rig, reserve);
    rig.run_suggested(&format!("sed -i \"s/, format = 'raw'//\" lab.toml && ln -sf {} volume", second.0));
    assert!(serving(&mut rig, is_fenced));
    rig.run_suggested(&format!("ln -sf {} volume && dd if=a.vhdx of=volume bs=1M conv=fsync", first.0));
    let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
    assert!(error.contains("a guest can write that"), "{error}");
}
