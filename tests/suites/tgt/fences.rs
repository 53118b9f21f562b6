//! Reservations, and the detection of swapped disks, when backing stores overlap or are renamed, copied or
//! replaced.

use std::fs;

use lunkeep_tests::report::skip;
use lunkeep_tests::wire::Peer;

use super::front_end::{Loop, advice, fill, is_fenced, node, reserve};
use super::rig::{Rig, TARGET};

const DELETE: &str = "-m lu -o delete -t 1 -l 1";

fn add(path: &str) -> String {
    format!("-m lu -o new -t 1 -l 1 -b {path}")
}

fn rename(rig: &Rig, from: &str, to: &str) {
    fs::rename(rig.folder.file(from), rig.folder.file(to)).unwrap();
}

/// Serves `lab/disk`, which holds data.
fn lab() -> Rig {
    let rig = Rig::ours();
    fs::create_dir(rig.folder.file("lab")).unwrap();
    fill(&rig.disk("lab/disk"));
    rig.serve("lab/disk");
    rig
}

/// Kills `tgtd`, so that it cannot save any state on exit, and restarts it with a target that has no LUNs.
fn restart(rig: &mut Rig) {
    rig.start();
    rig.ok(&format!("-m target -o new -t 1 -T {TARGET}"));
    rig.ok("-m target -o bind -t 1 -I ALL");
}

#[test]
fn copy_of_reserved_disk_is_refused_even_after_directory_rename() {
    let mut rig = lab();
    reserve(&rig);
    restart(&mut rig);
    rename(&rig, "lab", "old");
    fs::create_dir(rig.folder.file("lab")).unwrap();
    for copy in ["old/copy", "lab/disk"] {
        fs::copy(rig.folder.file("old/disk"), rig.folder.file(copy)).unwrap();
        rig.refused(&add(copy), "persistent reservations");
    }
    rig.run_suggested(&advice(&rig, &add("old/copy")).command.replace("THAT-DIRECTORY", "old/disk.lunkeep"));
    fs::remove_file(rig.folder.file("lab/disk")).unwrap();
    rig.ok(&add("old/copy"));
    assert!(is_fenced(&rig));
}

/// One LUN number is used for a reserved disk, then for a blank disk, and then for a copy of the reserved
/// disk. `tgtd` must still remember the reservations, and refuse the copy until they are moved to it.
#[test]
fn copy_of_reserved_disk_is_refused_after_lun_number_reuse() {
    for blank in ["blank", "lab/disk"] {
        let rig = lab();
        reserve(&rig);
        rig.ok(DELETE);
        fs::copy(rig.folder.file("lab/disk"), rig.folder.file("copy")).unwrap();
        let blank_file = rig.disk(blank);
        rig.ok(&add(blank));
        assert!(!is_fenced(&rig));
        // Fill the blank disk with data and add it again. `tgtd` must not mistake it for a copy of the
        // reserved disk.
        fill(&blank_file);
        rig.ok(DELETE);
        rig.ok(&add(blank));
        rig.ok(DELETE);
        rename(&rig, "copy", blank);
        rig.run_suggested(&advice(&rig, &add(blank)).command);
        rig.ok(&add(blank));
        assert!(is_fenced(&rig));
    }
}

#[test]
fn path_of_deleted_disk_is_reusable_if_no_keys_were_registered() {
    let mut rig = lab();
    let again = |rig: &mut Rig| {
        restart(rig);
        fs::remove_dir_all(rig.folder.file("lab")).unwrap();
        fs::create_dir(rig.folder.file("lab")).unwrap();
        fill(&rig.disk("lab/disk"));
    };
    again(&mut rig);
    rig.ok(&add("lab/disk"));

    reserve(&rig);
    let mut keys = [0; 24];
    keys[7] = 0xa;
    let clear = [0x5f, 3, 0, 0, 0, 0, 0, 0, 24, 0];
    let mut peer = node(&rig, "a");
    assert_eq!(peer.command_out(1, &clear, &keys).status, 0);
    peer.logout();
    again(&mut rig);
    rig.ok(&add("lab/disk"));

    reserve(&rig);
    again(&mut rig);
    fs::remove_dir_all(advice(&rig, &add("lab/disk")).record).unwrap();
    rig.ok(&add("lab/disk"));
    assert!(!is_fenced(&rig));
}

#[test]
fn tgtadm_explains_how_to_discard_persisted_reservations() {
    let mut rig = lab();
    reserve(&rig);
    rig.start();
    let note = rig.serve("lab/disk");
    rig.ok(DELETE);
    let (_, advice) = note.split_once("To discard them").unwrap();
    let paths = Vec::from_iter(advice.split([' ', ',', '\n']).filter(|word| word.starts_with('/')));
    fs::remove_dir_all(paths[0]).unwrap();
    // Deleting the state directory is not enough, because `tgtd` cannot distinguish a deleted directory from
    // a moved one. The second path in the message must be deleted too.
    rig.refused(&add("lab/disk"), paths[1]);
    fs::remove_file(paths[1]).unwrap();
    rig.ok(&add("lab/disk"));
    assert!(!is_fenced(&rig));
}

#[test]
fn reconnected_initiator_cannot_write_replaced_file_until_rescan() {
    let rig = lab();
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
        rig.serve("lab/disk");
    };
    let _first = returns();
    recreate(&|| ());
    let (sense, _second) = returns();
    assert_eq!(sense, None, "the same file");
    let changes: [&dyn Fn(); 2] = [&|| drop(rig.disk("lab/disk")), &|| fill(&rig.disk("lab/disk"))];
    let mut sessions = Vec::new();
    for change in changes {
        recreate(change);
        let (sense, mut peer) = returns();
        assert_eq!(sense, Some((5, 0x25, 0)));
        assert_eq!(fs::read(rig.folder.file("lab/disk")).unwrap()[0], 0);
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
fn overlapping_loop_devices_cannot_bypass_reservation() {
    let rig = Rig::ours();
    let disk = rig.disk("disk");
    fill(&disk);
    let parts = ["-o 4M --sizelimit 4M", "-o 6M", "-o 8M"].map(|options| Loop::with(&disk, options));
    let [Some(first), Some(across), Some(beside)] = parts else {
        return skip("", "cannot attach loop devices");
    };
    let Some(nested) = Loop::with(first.0.as_ref(), "-o 1M") else { return };
    let second = |path: &str| format!("-m lu -o new -t 1 -l 2 -b {path}");
    rig.serve(&first.0);
    for other in ["disk", &across.0, &nested.0] {
        rig.refused(&second(other), "cannot both be LUNs");
    }
    reserve(&rig);
    rig.ok(DELETE);
    for other in ["disk", &across.0, &nested.0] {
        advice(&rig, &second(other));
    }
    rig.ok(&second(&beside.0));
    rig.ok(&add(&first.0));
    assert!(is_fenced(&rig));
}

#[test]
fn renamed_file_can_be_served_beside_new_file_at_old_path() {
    let mut rig = lab();
    restart(&mut rig);
    rename(&rig, "lab/disk", "lab/earlier");
    fill(&rig.disk("lab/disk"));
    rig.ok(&add("lab/disk"));
    rig.ok("-m lu -o new -t 1 -l 2 -b lab/earlier");
}

#[test]
fn outdated_copy_of_state_directory_is_refused() {
    let mut rig = lab();
    assert!(
        rig.command("cp")
            .arg("-a")
            .args(["lab", "copy"].map(|it| rig.folder.file(it)))
            .status()
            .unwrap()
            .success()
    );
    reserve(&rig);
    restart(&mut rig);
    fs::remove_dir_all(rig.folder.file("lab")).unwrap();
    rename(&rig, "copy", "lab");
    let error = rig.adm(&add("lab/disk")).expect_failure();
    assert!(error.contains("older copy"), "{error}");
    fs::remove_file(error.split_whitespace().last().unwrap()).unwrap();
    rig.ok(&add("lab/disk"));
    assert!(!is_fenced(&rig));
}

#[test]
fn copies_beside_the_current_state_are_ignored() {
    let mut rig = lab();
    reserve(&rig);
    restart(&mut rig);
    // Make several, so that the directory lists one before the current state.
    for number in 0..16 {
        let paths = ["lab/disk.lunkeep", &format!("lab/old-{number}.lunkeep")].map(|it| rig.folder.file(it));
        assert!(rig.command("cp").arg("-a").args(paths).status().unwrap().success());
    }
    rig.ok(&add("lab/disk"));
    assert!(is_fenced(&rig));
}

#[test]
fn serving_loop_device_or_its_backing_file_locks_both() {
    let rig = Rig::ours();
    let file = rig.disk("disk");
    let Some(device) = Loop::with(&file, "--offset 4096") else { return };
    let resize = |path: &str| {
        lunkeep_tests::programs!().target(["image", "resize", "-f", "raw", "--size", "32M", path])
    };
    rig.serve("disk");
    assert!(resize(&device.0).expect_failure().contains("is in use"));
    rig.ok(DELETE);
    rig.ok(&add(&device.0));
    assert!(resize(&rig.folder.name("disk")).expect_failure().contains("is in use"));
    rig.ok(DELETE);
    fs::remove_file(file).unwrap();
    rig.refused(&add(&device.0), "was deleted");
}
